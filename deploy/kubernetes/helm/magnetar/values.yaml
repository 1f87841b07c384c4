# Default values of the Magnetar chart. docs/operate/kubernetes.md explains how they work together.

# "cluster" runs brokers, bookies and etcd. "standalone" runs the whole system in one pod with one volume.
mode: cluster

# Prefix of all object names. The default is the release name, followed by "-magnetar" unless it contains that word.
fullnameOverride: ""
# DNS domain of the Kubernetes cluster. It is part of each bookie's permanent id, so never change it after installation.
clusterDomain: cluster.local

# The defaults find the image that `docker build -f deploy/packages/docker/Dockerfile -t magnetar .` builds, if the nodes have it.
image:
  repository: magnetar
  tag: latest
  pullPolicy: IfNotPresent
  # Names of the Secrets with registry credentials.
  pullSecrets: []

# IP address that brokers, bookies and a standalone listen on. Use "::" if pods have IPv6 addresses.
bind: 0.0.0.0
# Log filter in the format of RUST_LOG, for example "warn,audit=info".
logLevel: ""
# Set this to "json" to log one JSON object per line.
logFormat: ""
tracing:
  # URL of an OpenTelemetry collector's OTLP/HTTP port, to which brokers send traces. Tracing is off while this is empty.
  otlpEndpoint: ""

# With true, the chart generates no credentials and leaves the bookies without a network policy. Every client then has full
# access, unless you enable tls and auth below. Use it only for a test cluster.
insecure: false

# A Job generates a certificate authority, the servers' certificates and the user admin into Secrets, once.
credentials:
  # Roles that get a client certificate, each in the Secret PREFIX-ROLE-credentials.
  clients: []
  # Roles whose certificates are revoked. Removing a role from the list above only ends its renewals.
  revoked: []
  # When the CronJob renews all certificates. The servers load the new ones without a restart.
  renewalSchedule: "0 9 1 * *"
  # Lets an upgrade close a release that is open. Follow "Secure an open release" in docs/operate/kubernetes.md.
  secureOpenRelease: false

# The Pulsar protocol and HTTP are always on: with TLS on the ports 6651 and 8443, and without it on 6650 and 8080.
listeners:
  # Serves the Pulsar protocol over QUIC on UDP port 6651. This requires TLS.
  quic: false
  # Serves the Kafka protocol on port 9092, and with TLS on port 9093.
  kafka: false
  # Serves AMQP 0-9-1 on port 5672, and with TLS on port 5671.
  amqp: false
  # Serves RocketMQ's clients on port 9876, and with TLS on port 9877.
  rocketmq: false
  # Serves ActiveMQ's clients on port 61616, and with TLS on port 61617.
  openwire: false

tls:
  # Replaces the generated credentials of brokers and bookies with your own certificate. This requires auth.enabled.
  enabled: false
  # Rejects requests without TLS, except health probes. The Services then offer only the TLS ports.
  required: true
  # Name of a Secret with tls.crt, tls.key and ca.crt. Set either this or issuerRef.
  secretName: ""
  # A cert-manager issuer, for example {kind: Issuer, name: magnetar-ca}. The chart then requests the certificate.
  issuerRef: {}
  # Additional DNS names for the certificate that the chart generates or requests.
  extraDnsNames: []

# The roles and methods in this section add to the generated credentials, or replace them if auth.enabled is true.
auth:
  # In a cluster this requires tls.enabled, because brokers and bookies authenticate to each other with their certificate.
  enabled: false
  superusers: [admin]
  # Common name of your own certificate of brokers and bookies. In a cluster, the chart makes it a superuser.
  memberRole: member
  metricsRoles: []
  proxyRoles: []
  anonymousRole: ""
  # Makes a standalone accept client certificates that ca.crt verifies. A cluster always accepts them.
  clientCertificates: false
  # Name of the Secret that contains the files which the next three values name.
  secretName: ""
  # Key in that Secret with the public keys that verify tokens, for example public.key.
  tokenPublicKeyFile: ""
  # Key in that Secret with the secret that verifies tokens.
  tokenSecretFile: ""
  # Key in that Secret with an htpasswd file.
  passwordsFile: ""
  # Issuer and audience that tokens must have. Without a key file, keys are fetched from the issuer's URL (OpenID Connect).
  tokenIssuer: ""
  tokenAudience: ""

# Access from outside Kubernetes. Each broker gets its own Service, because clients are redirected to a topic's broker.
external:
  enabled: false
  # LoadBalancer or NodePort.
  type: LoadBalancer
  # Host name or IP address under which clients reach a broker. {index} stands for the broker's number, counted from 0.
  host: ""
  # false: Pulsar clients outside select the listener name "external", and traffic inside Kubernetes stays there.
  # true: the external host is the broker's only address, for all protocols and for other brokers. A standalone always works so.
  advertiseToAll: false
  # Listeners to expose besides Pulsar's and Kafka's: http, amqp, rocketmq and openwire. advertiseToAll and a standalone expose all.
  extraListeners: []
  # With NodePort, broker N gets the port firstNodePort + 2N for Pulsar and the following port for Kafka.
  # Its ports for http, amqp, rocketmq and openwire are firstNodePort + N plus 100, 200, 300 and 400.
  firstNodePort: 30650
  # Annotations of each Service. {index} and {host} in a value are replaced.
  annotations: {}
  # Address ranges that may connect to the load balancers.
  sourceRanges: []
  # Permits external access without TLS or without authentication.
  allowInsecure: false

# An Ingress for the console, the REST API and the WebSocket API.
ingress:
  enabled: false
  # An empty name selects the default class.
  className: ""
  host: ""
  # Name of a Secret with the certificate that the ingress controller presents for the host.
  tlsSecretName: ""
  # With TLS, the backend speaks HTTPS. Most controllers need an annotation for that.
  annotations: {}
  # Permits an Ingress without TLS or without authentication.
  allowInsecure: false

# The service account of the brokers or the standalone, through which a cloud grants access to an object store.
serviceAccount:
  create: false
  # The default is the prefix of all object names if the chart creates the account, and otherwise the namespace's default.
  name: ""
  annotations: {}

# In a cluster, the controller sizes the brokers and the bookies, grows volumes, and restarts pods safely after a change.
rollout:
  # With false, there is no controller. Kubernetes then restarts pods even while others are down, and nothing drains a bookie.
  enabled: true
  # The default is the image of the brokers. Name a newer image here if theirs is older than this chart.
  image: ""
  # How long every pod must have been ready before the next one is stopped. A restarted pod has a new address, so this must
  # exceed the time for which your DNS caches keep the old one. That is 30 s with CoreDNS's usual settings.
  minReadySeconds: 35
  resources:
    requests: {cpu: 10m, memory: 64Mi}
    limits: {memory: 1Gi}
  # This section also accepts podAnnotations, podLabels, nodeSelector, tolerations, affinity and priorityClassName.
  # The defaults of nodeSelector and tolerations are those of the brokers.

# Creates ServiceMonitors for the Prometheus Operator.
serviceMonitor:
  enabled: false
  # Labels by which your Prometheus selects ServiceMonitors.
  labels: {}
  interval: 30s
  # /metrics/summary is small. /metrics/ has up to 5,000 topics and subscriptions of each broker.
  brokerPath: /metrics/summary
  # With auth.enabled, set one of these two, for a role in auth.metricsRoles. Otherwise Prometheus gets a generated certificate.
  # Name of a Secret with a token under the key "token". `helm test` uses it too, for a standalone with authentication.
  tokenSecretName: ""
  # Name of a Secret with a client certificate in tls.crt and tls.key.
  certificateSecretName: ""

# The defaults of these two values satisfy the "restricted" Pod Security Standard. They apply to every pod.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10000
  runAsGroup: 10000
  fsGroup: 10000
  # Without this, Kubernetes changes the owner of every stored file at each start.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
containerSecurityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

broker:
  # This is ignored while autoscaling is enabled.
  replicas: 2
  autoscaling:
    enabled: false
    minReplicas: 2
    maxReplicas: 6
    # Target CPU use, in percent of resources.requests.cpu. It becomes a target load, with 50 for each core.
    cpuPercent: 70
    # Target mean of magnetar_broker_load, which then replaces cpuPercent.
    load: 0
    # How long a shortage must last before brokers are added, and a surplus before one is removed.
    growAfterSeconds: 60
    shrinkAfterSeconds: 600
  # Any other flag of `magnetar broker`, without its dashes. For example: {lease: 5, kafka-partitions: 3}
  settings: {}
  # A process sizes its buffers and caches from the memory limit.
  resources:
    requests: {cpu: "1", memory: 512Mi}
    limits: {memory: 2Gi}
  # "required" puts each pod on its own node. "preferred" does so if there are enough nodes.
  antiAffinity: preferred
  # The sections bookie, etcd and standalone accept the following values too.
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  tolerations: []
  # A pod's affinity. The rule for antiAffinity is added to it.
  affinity: {}
  # Fields that replace those of the liveness probe, such as {failureThreshold: 12}. {enabled: false} removes the probe.
  livenessProbe: {}
  priorityClassName: ""
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []

bookie:
  # Each entry has three replicas. The fourth bookie lets new topics accept messages while one bookie is down.
  # If you lower this number, the controller drains each bookie before it stops it. It is ignored while autoscaling is enabled.
  replicas: 4
  autoscaling:
    enabled: false
    minReplicas: 4
    maxReplicas: 8
    # Bookies are added if their ledger disks will be fuller than this within forecastSeconds.
    diskPercent: 70
    forecastSeconds: 1800
    # A bookie is added if the median write latency is higher than this.
    latencyMs: 100
    growAfterSeconds: 60
    shrinkAfterSeconds: 600
  # Without the controller, lowering replicas requires the names of the removed pods here, to confirm that you have drained them.
  drained: []
  # Spreads the bookies evenly over the zones, and uses the zone of each bookie and broker as its rack.
  zonesAsRacks: false
  # Confirms that pods get their node's label topology.kubernetes.io/zone although Kubernetes is older than 1.35.
  podsHaveZoneLabel: false
  # An empty storageClass selects the default class. If you raise a size, the controller grows the volumes.
  # With a tool that uses `helm template`, also set initialSize to the size at installation. Every volume accepts it.
  journal: {size: 10Gi, storageClass: ""}
  # With sizeMax, the controller grows full ledger volumes up to that size once the number of bookies is at its maximum.
  ledgers: {size: 100Gi, sizeMax: "", storageClass: ""}
  # Lets only the pods of this release connect to the bookies' main port.
  networkPolicy: true
  # Any other flag of `magnetar bookie`, without its dashes.
  settings: {}
  resources:
    requests: {cpu: "1", memory: 1Gi}
    limits: {memory: 2Gi}
  antiAffinity: required

# Further pools of brokers, bookies or both. Their sections override `broker` and `bookie`, which define the pool "default".
# For example: {gold: {broker: {replicas: 2}, bookie: {replicas: 3, nodeSelector: {disks: nvme}}}}
pools: {}

etcd:
  # The host:port of every member of an existing etcd. While this list is empty, the chart runs its own etcd.
  # An existing etcd must be 3.5.7 or later, or 3.4.23 or later within 3.4.
  endpoints: []
  # Name of a Secret with ca.crt, tls.crt and tls.key. It enables mutual TLS for an existing etcd, and replaces the generated
  # certificate of the chart's own.
  tlsSecretName: ""
  # Set this to false if an existing etcd needs no client certificate. The Secret then needs only ca.crt.
  clientCertificate: true
  # User of an existing etcd, and the name of a Secret with its password under the key "password".
  user: ""
  passwordSecretName: ""

  # The remaining values configure the chart's own etcd. The number of members cannot be changed after installation.
  replicas: 3
  # Use etcd 3.5.7 or later. Earlier versions of 3.5 can crash under load, and the liveness probe needs 3.5.
  image: gcr.io/etcd-development/etcd:v3.5.21
  storage: {size: 8Gi, storageClass: ""}
  snapshots:
    # A storage class may bind the volume only at the first snapshot, and `helm --wait` would wait for that.
    enabled: false
    # Each schedule keeps its latest snapshot. These run every hour, every day and every week.
    schedules: ["10 * * * *", "25 3 * * *", "40 3 * * 0"]
    # The volume must hold one snapshot more than there are schedules. A snapshot can be as large as etcd's quota.
    storage: {size: 20Gi, storageClass: ""}
  # Lets only the pods of this release connect to etcd.
  networkPolicy: true
  # Other pods that may read etcd's metrics on port 2381, which has no login. Each item is a peer of a NetworkPolicy.
  metricsFrom: []
  # Flags of etcd, without their dashes.
  settings:
    auto-compaction-mode: periodic
    # etcd holds up to twice this much history, which is 1.2 GB at 7,000 writes of 1 KB per second.
    auto-compaction-retention: 1m
    # The quota is half of the volume; the rest holds the log and snapshots. At the quota, etcd rejects all writes.
    quota-backend-bytes: 4294967296
    # etcd keeps this many requests in memory. Brokers combine their writes into large ones, so the default can take gigabytes.
    snapshot-count: 10000
  resources:
    requests: {cpu: 250m, memory: 512Mi}
  antiAffinity: preferred

standalone:
  storage: {size: 20Gi, storageClass: ""}
  # Any other flag of `magnetar standalone`, without its dashes.
  settings: {}
  resources:
    requests: {cpu: 500m, memory: 512Mi}
    limits: {memory: 2Gi}
