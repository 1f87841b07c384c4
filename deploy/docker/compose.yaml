# Three etcd members, four bookies, two brokers: docker compose -f deploy/docker/compose.yaml up --build
# Clients inside the network use pulsar://broker-1:6650,broker-2:6650; clients on the host select the listener `host`.
name: magnetar

# Auto-compaction is required: otherwise etcd keeps every revision and rejects writes once its quota is used up.
x-etcd: &etcd
  image: gcr.io/etcd-development/etcd:v3.5.21
  restart: unless-stopped
  healthcheck:
    test: ["CMD", "etcdctl", "endpoint", "health"]
    interval: 2s
    timeout: 5s
    retries: 30

x-role: &role
  image: magnetar
  build:
    context: ../..
    dockerfile: deploy/docker/Dockerfile
  restart: unless-stopped
  # Each connection and each open storage file uses one file descriptor.
  ulimits: {nofile: 65536}
  # This is longer than the graceful shutdown of a broker or bookie.
  stop_grace_period: 60s
  depends_on:
    etcd-1: {condition: service_healthy}
    etcd-2: {condition: service_healthy}
    etcd-3: {condition: service_healthy}

x-environment: &metadata "etcd://etcd-1:2379,etcd-2:2379,etcd-3:2379"

services:
  etcd-1:
    <<: *etcd
    command: >-
      etcd --name etcd-1 --data-dir /data --listen-client-urls http://0.0.0.0:2379
      --advertise-client-urls http://etcd-1:2379 --listen-peer-urls http://0.0.0.0:2380
      --auto-compaction-mode periodic --auto-compaction-retention 1h --quota-backend-bytes 4294967296
      --initial-advertise-peer-urls http://etcd-1:2380 --initial-cluster-state new
      --initial-cluster etcd-1=http://etcd-1:2380,etcd-2=http://etcd-2:2380,etcd-3=http://etcd-3:2380
    volumes: ["etcd-1:/data"]
  etcd-2:
    <<: *etcd
    command: >-
      etcd --name etcd-2 --data-dir /data --listen-client-urls http://0.0.0.0:2379
      --advertise-client-urls http://etcd-2:2379 --listen-peer-urls http://0.0.0.0:2380
      --auto-compaction-mode periodic --auto-compaction-retention 1h --quota-backend-bytes 4294967296
      --initial-advertise-peer-urls http://etcd-2:2380 --initial-cluster-state new
      --initial-cluster etcd-1=http://etcd-1:2380,etcd-2=http://etcd-2:2380,etcd-3=http://etcd-3:2380
    volumes: ["etcd-2:/data"]
  etcd-3:
    <<: *etcd
    command: >-
      etcd --name etcd-3 --data-dir /data --listen-client-urls http://0.0.0.0:2379
      --advertise-client-urls http://etcd-3:2379 --listen-peer-urls http://0.0.0.0:2380
      --auto-compaction-mode periodic --auto-compaction-retention 1h --quota-backend-bytes 4294967296
      --initial-advertise-peer-urls http://etcd-3:2380 --initial-cluster-state new
      --initial-cluster etcd-1=http://etcd-1:2380,etcd-2=http://etcd-2:2380,etcd-3=http://etcd-3:2380
    volumes: ["etcd-3:/data"]

  # Each entry has three replicas. The fourth bookie lets new topics accept messages while one bookie is down.
  bookie-1:
    <<: *role
    command: ["bookie", "--journal-dir", "/data/journal", "--ledger-dir", "/data/ledgers", "--advertise", "bookie-1"]
    environment: {MAGNETAR_BOOKIE_METADATA: *metadata}
    volumes: ["bookie-1:/data"]
  bookie-2:
    <<: *role
    command: ["bookie", "--journal-dir", "/data/journal", "--ledger-dir", "/data/ledgers", "--advertise", "bookie-2"]
    environment: {MAGNETAR_BOOKIE_METADATA: *metadata}
    volumes: ["bookie-2:/data"]
  bookie-3:
    <<: *role
    command: ["bookie", "--journal-dir", "/data/journal", "--ledger-dir", "/data/ledgers", "--advertise", "bookie-3"]
    environment: {MAGNETAR_BOOKIE_METADATA: *metadata}
    volumes: ["bookie-3:/data"]
  bookie-4:
    <<: *role
    command: ["bookie", "--journal-dir", "/data/journal", "--ledger-dir", "/data/ledgers", "--advertise", "bookie-4"]
    environment: {MAGNETAR_BOOKIE_METADATA: *metadata}
    volumes: ["bookie-4:/data"]

  broker-1:
    <<: *role
    command: ["broker", "--advertise", "broker-1", "--listeners", "host=pulsar://127.0.0.1:6650"]
    environment: {MAGNETAR_BROKER_METADATA: *metadata}
    ports: ["127.0.0.1:6650:6650", "127.0.0.1:8080:8080"]
  broker-2:
    <<: *role
    command: ["broker", "--advertise", "broker-2", "--listeners", "host=pulsar://127.0.0.1:6660"]
    environment: {MAGNETAR_BROKER_METADATA: *metadata}
    ports: ["127.0.0.1:6660:6650", "127.0.0.1:8090:8080"]

volumes:
  etcd-1:
  etcd-2:
  etcd-3:
  bookie-1:
  bookie-2:
  bookie-3:
  bookie-4:
