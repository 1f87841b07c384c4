# One image for every role: docker build -f deploy/packages/docker/Dockerfile -t magnetar .
# The build needs only the sources. The image contains the binary and runs it as a non-root user.
FROM rust:1.95-bookworm AS build
WORKDIR /src
COPY . .
# The history is not copied, so `--build-arg MAGNETAR_BUILD_COMMIT=...` supplies the commit for `--version`.
ARG MAGNETAR_BUILD_COMMIT
RUN cargo build --profile dist --locked -p magnetar && strip target/dist/magnetar

FROM debian:bookworm-slim
RUN useradd --system --user-group --uid 10000 --home-dir /data magnetar && install --directory --owner magnetar --group magnetar /data
# The public certificate authorities are needed to fetch token keys from an identity provider.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY --from=build /src/target/dist/magnetar /usr/local/bin/magnetar
# Kubernetes can verify runAsNonRoot only for a numeric user.
USER 10000
WORKDIR /data
VOLUME /data
# Broker: Pulsar protocol (6650, TLS 6651), REST API and metrics (8080, TLS 8443). Bookie: BookKeeper protocol (3181), HTTP (8000).
EXPOSE 6650 6651 8080 8443 3181 8000
# SIGTERM shuts down gracefully: brokers hand over their bundles, and bookies flush their journals.
STOPSIGNAL SIGTERM
ENTRYPOINT ["magnetar"]
# The first start generates the certificates and the user admin into the volume.
CMD ["standalone", "--data-dir", "/data", "--bind", "0.0.0.0", "--credentials", "/data/credentials"]
