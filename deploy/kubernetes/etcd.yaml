# Runs three etcd members. To use an existing etcd, omit this file and change the addresses of etcd in the other files.
apiVersion: v1
kind: Service
metadata:
  name: etcd
  labels: {app.kubernetes.io/name: etcd}
spec:
  clusterIP: None
  # The members must resolve each other's names before any of them is ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: etcd}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: etcd
  labels: {app.kubernetes.io/name: etcd}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: etcd}
---
# Whoever can write to etcd controls the cluster, including its permissions. Only the port for health and metrics is open.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: etcd
  labels: {app.kubernetes.io/name: etcd}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: etcd}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: magnetar}
        - podSelector:
            matchLabels: {app.kubernetes.io/name: etcd}
    - ports: [{port: 2381}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: etcd
  labels: {app.kubernetes.io/name: etcd}
spec:
  serviceName: etcd
  replicas: 3
  podManagementPolicy: Parallel
  # The pod in rollout.yaml deletes each outdated pod when that is safe.
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  # The next pod is stopped only after DNS caches, which can last 30 s, have this pod's new address.
  minReadySeconds: 35
  selector:
    matchLabels: {app.kubernetes.io/name: etcd}
  template:
    metadata:
      labels: {app.kubernetes.io/name: etcd}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10000
        runAsGroup: 10000
        fsGroup: 10000
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: etcd}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: etcd}
      containers:
        - name: etcd
          image: gcr.io/etcd-development/etcd:v3.5.21
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          command:
            - etcd
            - --name=$(POD_NAME)
            - --data-dir=/data/etcd
            - --listen-client-urls=http://0.0.0.0:2379
            - --advertise-client-urls=http://$(POD_NAME).etcd:2379
            - --listen-peer-urls=http://0.0.0.0:2380
            - --initial-advertise-peer-urls=http://$(POD_NAME).etcd:2380
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --initial-cluster=etcd-0=http://etcd-0.etcd:2380,etcd-1=http://etcd-1.etcd:2380,etcd-2=http://etcd-2.etcd:2380
            - --auto-compaction-mode=periodic
            - --auto-compaction-retention=1h
            # The quota is half of the volume below; the rest holds the log and snapshots. At the quota, etcd rejects all writes.
            - --quota-backend-bytes=4294967296
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          # A full member still serves reads and leases. The rollout would stop one that is not ready without waiting.
          readinessProbe:
            httpGet: {path: "/health?exclude=NOSPACE", port: metrics}
            periodSeconds: 5
          # This path does not depend on other pods, so an outage of etcd restarts nothing.
          livenessProbe:
            httpGet: {path: "/health?serializable=true&exclude=NOSPACE&exclude=CORRUPT", port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # A start has no time limit, because a restart would not shorten it.
          startupProbe:
            httpGet: {path: "/health?serializable=true&exclude=NOSPACE&exclude=CORRUPT", port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 2147483647
          resources:
            requests: {cpu: 250m, memory: 512Mi}
          volumeMounts:
            - {name: data, mountPath: /data}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 8Gi}}
