# Three etcd members, four bookies, two brokers: docker compose -f deploy/packages/docker/compose.yaml up --build
# Clients inside the network use pulsar+ssl://broker-1:6651,broker-2:6651; clients on the host select the listener `host`.
# This file needs Docker 26 and Compose 2.26, which can mount one folder of a volume.
name: magnetar

# Each server mounts only its own folder of the credentials, so none has the authority's key.
x-credentials: &credentials {type: volume, source: credentials, target: /credentials, read_only: true}

x-etcd-settings: &etcd-settings
  ETCD_DATA_DIR: /data
  ETCD_LISTEN_CLIENT_URLS: https://0.0.0.0:2379
  ETCD_LISTEN_PEER_URLS: https://0.0.0.0:2380
  ETCD_INITIAL_CLUSTER: etcd-1=https://etcd-1:2380,etcd-2=https://etcd-2:2380,etcd-3=https://etcd-3:2380
  # Auto-compaction is required: otherwise etcd keeps every revision and rejects writes once its quota is used up.
  ETCD_AUTO_COMPACTION_MODE: periodic
  ETCD_AUTO_COMPACTION_RETENTION: 1m
  ETCD_QUOTA_BACKEND_BYTES: "4294967296"
  # etcd keeps this many requests in memory. Brokers combine their writes into large ones, so the default can take gigabytes.
  ETCD_SNAPSHOT_COUNT: "10000"
  ETCD_CERT_FILE: /credentials/tls.crt
  ETCD_KEY_FILE: /credentials/tls.key
  ETCD_TRUSTED_CA_FILE: /credentials/ca.crt
  ETCD_CLIENT_CERT_AUTH: "true"
  ETCD_CLIENT_CRL_FILE: /credentials/revoked.crl
  ETCD_PEER_CERT_FILE: /credentials/tls.crt
  ETCD_PEER_KEY_FILE: /credentials/tls.key
  ETCD_PEER_TRUSTED_CA_FILE: /credentials/ca.crt
  ETCD_PEER_CLIENT_CERT_AUTH: "true"
  ETCD_PEER_CRL_FILE: /credentials/revoked.crl
  ETCDCTL_ENDPOINTS: https://localhost:2379
  ETCDCTL_CACERT: /credentials/ca.crt
  ETCDCTL_CERT: /credentials/tls.crt
  ETCDCTL_KEY: /credentials/tls.key

x-etcd: &etcd
  image: gcr.io/etcd-development/etcd:v3.5.21
  restart: unless-stopped
  environment: *etcd-settings
  depends_on:
    credentials: {condition: service_completed_successfully}
  healthcheck:
    test: ["CMD", "etcdctl", "endpoint", "health"]
    interval: 2s
    timeout: 5s
    retries: 30

x-image: &image
  image: magnetar
  build:
    context: ../../..
    dockerfile: deploy/packages/docker/Dockerfile

x-role: &role
  <<: *image
  restart: unless-stopped
  # Each connection and each open storage file uses one file descriptor.
  ulimits: {nofile: 65536}
  # This is longer than the graceful shutdown of a broker or bookie.
  stop_grace_period: 60s
  depends_on:
    etcd-1: {condition: service_healthy}
    etcd-2: {condition: service_healthy}
    etcd-3: {condition: service_healthy}

x-metadata: &metadata "etcd://etcd-1:2379,etcd-2:2379,etcd-3:2379"

# A server advertises the name in its credentials. The variables let `docker compose exec` run the tools without flags.
x-bookie: &bookie
  <<: *role
  command: bookie --credentials /credentials --journal-dir /data/journal --ledger-dir /data/ledgers
  environment: {MAGNETAR_BOOKIE_METADATA: *metadata, MAGNETAR_BOOKIE_CREDENTIALS: /credentials}

x-broker: &broker
  <<: *role
  environment: {MAGNETAR_BROKER_METADATA: *metadata, MAGNETAR_CREDENTIALS: /credentials}

services:
  # Runs before the servers. It keeps the credentials that exist, and adds those of a server that is new in this list.
  credentials:
    <<: *image
    command: credentials create /data/credentials broker-1 broker-2 bookie-1 bookie-2 bookie-3 bookie-4 etcd-1 etcd-2 etcd-3
    network_mode: none
    volumes: ["credentials:/data"]

  etcd-1:
    <<: *etcd
    command: etcd --name etcd-1 --advertise-client-urls https://etcd-1:2379 --initial-advertise-peer-urls https://etcd-1:2380
    volumes:
      - etcd-1:/data
      - {<<: *credentials, volume: {subpath: credentials/etcd-1, nocopy: true}}
  etcd-2:
    <<: *etcd
    command: etcd --name etcd-2 --advertise-client-urls https://etcd-2:2379 --initial-advertise-peer-urls https://etcd-2:2380
    volumes:
      - etcd-2:/data
      - {<<: *credentials, volume: {subpath: credentials/etcd-2, nocopy: true}}
  etcd-3:
    <<: *etcd
    command: etcd --name etcd-3 --advertise-client-urls https://etcd-3:2379 --initial-advertise-peer-urls https://etcd-3:2380
    volumes:
      - etcd-3:/data
      - {<<: *credentials, volume: {subpath: credentials/etcd-3, nocopy: true}}

  # Each entry has three replicas. The fourth bookie lets new topics accept messages while one bookie is down.
  bookie-1:
    <<: *bookie
    volumes:
      - bookie-1:/data
      - {<<: *credentials, volume: {subpath: credentials/bookie-1, nocopy: true}}
  bookie-2:
    <<: *bookie
    volumes:
      - bookie-2:/data
      - {<<: *credentials, volume: {subpath: credentials/bookie-2, nocopy: true}}
  bookie-3:
    <<: *bookie
    volumes:
      - bookie-3:/data
      - {<<: *credentials, volume: {subpath: credentials/bookie-3, nocopy: true}}
  bookie-4:
    <<: *bookie
    volumes:
      - bookie-4:/data
      - {<<: *credentials, volume: {subpath: credentials/bookie-4, nocopy: true}}

  broker-1:
    <<: *broker
    command: broker --credentials /credentials --listeners host=pulsar+ssl://127.0.0.1:6651
    ports: ["127.0.0.1:6651:6651", "127.0.0.1:8443:8443"]
    volumes:
      - {<<: *credentials, volume: {subpath: credentials/broker-1, nocopy: true}}
  broker-2:
    <<: *broker
    command: broker --credentials /credentials --listeners host=pulsar+ssl://127.0.0.1:6661
    ports: ["127.0.0.1:6661:6651", "127.0.0.1:8453:8443"]
    volumes:
      - {<<: *credentials, volume: {subpath: credentials/broker-2, nocopy: true}}

volumes:
  credentials:
  etcd-1:
  etcd-2:
  etcd-3:
  bookie-1:
  bookie-2:
  bookie-3:
  bookie-4:
