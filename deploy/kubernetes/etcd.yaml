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
# Whoever can write to etcd controls the cluster. Port 2381 has health and metrics, and cannot ask for a login.
# A policy never blocks the probes, because they come from the pod's own node.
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
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: etcd
  labels: {app.kubernetes.io/name: etcd, magnetar.io/controller: magnetar}
  annotations:
    magnetar.io/role: etcd
    # To grow the volumes, raise this size. Kubernetes forbids changing the claim template below.
    magnetar.io/volumes: '{"data":"8Gi"}'
spec:
  serviceName: etcd
  replicas: 3
  podManagementPolicy: Parallel
  # The controller deletes each outdated pod when that is safe.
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
            - --listen-client-urls=https://0.0.0.0:2379
            - --advertise-client-urls=https://$(POD_NAME).etcd.$(POD_NAMESPACE).svc.cluster.local:2379
            - --listen-peer-urls=https://0.0.0.0:2380
            - --initial-advertise-peer-urls=https://$(POD_NAME).etcd.$(POD_NAMESPACE).svc.cluster.local:2380
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --initial-cluster=etcd-0=https://etcd-0.etcd.$(POD_NAMESPACE).svc.cluster.local:2380,etcd-1=https://etcd-1.etcd.$(POD_NAMESPACE).svc.cluster.local:2380,etcd-2=https://etcd-2.etcd.$(POD_NAMESPACE).svc.cluster.local:2380
            - --cert-file=/etc/magnetar/etcd-tls/tls.crt
            - --key-file=/etc/magnetar/etcd-tls/tls.key
            - --trusted-ca-file=/etc/magnetar/etcd-tls/ca.crt
            - --client-cert-auth
            - --client-crl-file=/etc/magnetar/etcd-tls/revoked.crl
            - --peer-cert-file=/etc/magnetar/etcd-tls/tls.crt
            - --peer-key-file=/etc/magnetar/etcd-tls/tls.key
            - --peer-trusted-ca-file=/etc/magnetar/etcd-tls/ca.crt
            - --peer-client-cert-auth
            - --peer-crl-file=/etc/magnetar/etcd-tls/revoked.crl
            - --auto-compaction-mode=periodic
            # etcd holds up to twice this much history, which is 1.2 GB at 7,000 writes of 1 KB per second.
            - --auto-compaction-retention=1m
            # The quota is half of the volume below; the rest holds the log and snapshots. At the quota, etcd rejects all writes.
            - --quota-backend-bytes=4294967296
            # etcd keeps this many requests in memory. Brokers combine their writes into large ones, so the default can take gigabytes.
            - --snapshot-count=10000
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # These variables let `kubectl exec` run etcdctl without flags.
            - {name: ETCDCTL_ENDPOINTS, value: "https://$(POD_NAME).etcd.$(POD_NAMESPACE).svc.cluster.local:2379"}
            - {name: ETCDCTL_CACERT, value: /etc/magnetar/etcd-tls/ca.crt}
            - {name: ETCDCTL_CERT, value: /etc/magnetar/etcd-tls/tls.crt}
            - {name: ETCDCTL_KEY, value: /etc/magnetar/etcd-tls/tls.key}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          # A full member still serves reads and leases. The controller would stop one that is not ready without waiting.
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
            - {name: etcd-tls, mountPath: /etc/magnetar/etcd-tls, readOnly: true}
      volumes:
        - {name: etcd-tls, secret: {secretName: magnetar-etcd-credentials}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 8Gi}}
