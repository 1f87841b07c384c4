# Runs the bookies with stable names and separate volumes for journal and ledgers. At most one is disrupted at a time.
apiVersion: v1
kind: Service
metadata:
  name: magnetar-bookie
  labels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: bookie}
spec:
  clusterIP: None
  # Brokers find a bookie through its registration, so its name must resolve before the pod is ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: bookie}
  ports:
    - {name: bookie, port: 3181}
    - {name: http, port: 8000}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: magnetar-bookie
  labels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: bookie}
spec:
  # Each entry has three replicas and needs two acknowledgements, so losing one bookie does not stop an open topic.
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: bookie}
---
# Other pods reach only the HTTP port, where Prometheus logs in to read the metrics.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: magnetar-bookie
  labels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: bookie}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: bookie}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: magnetar}
    - ports: [{port: 8000}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: magnetar-bookie
  labels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: bookie, magnetar.io/controller: magnetar}
  annotations:
    magnetar.io/role: bookie
    # The controller sets spec.replicas within these limits, and drains a bookie before it stops it. Never add that field.
    # Each entry has three replicas. The fourth bookie lets new topics accept messages while one bookie is down. Each bookie
    # needs its own node (see the affinity). With only three nodes, set both to 3, or rolling updates wait for the fourth pod.
    magnetar.io/sizing: '{"max":4,"min":4}'
    magnetar.io/bookie-id: "{pod}.magnetar-bookie.{namespace}.svc.cluster.local:3181"
    # To grow the volumes, raise these sizes. Kubernetes forbids changing the claim templates below.
    magnetar.io/volumes: '{"journal":"10Gi","ledgers":"100Gi"}'
spec:
  serviceName: magnetar-bookie
  podManagementPolicy: Parallel
  # The controller deletes each outdated pod when that is safe.
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  # The next pod is stopped only after DNS caches, which can last 30 s, have this pod's new address.
  minReadySeconds: 35
  selector:
    matchLabels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: bookie}
  template:
    metadata:
      labels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: bookie}
    spec:
      terminationGracePeriodSeconds: 60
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
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: bookie}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: bookie}
      containers:
        - name: bookie
          image: magnetar:latest
          # With the tag "latest", the default policy would always pull, and never find an image that was built locally.
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          args:
            - bookie
            - --bind=0.0.0.0
            - --credentials=/etc/magnetar/credentials
            - --port=3181
            - --http-port=8000
            - --journal-dir=/journal/data
            - --ledger-dir=/ledgers/data
            - --advertise=$(POD_NAME).magnetar-bookie.$(POD_NAMESPACE).svc.cluster.local
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # List every member: with one shared address, a client cannot fail over from a member that has lost quorum.
            - name: MAGNETAR_BOOKIE_METADATA
              value: etcd:https://etcd-0.etcd.$(POD_NAMESPACE).svc.cluster.local:2379,https://etcd-1.etcd.$(POD_NAMESPACE).svc.cluster.local:2379,https://etcd-2.etcd.$(POD_NAMESPACE).svc.cluster.local:2379
            - {name: MAGNETAR_BOOKIE_WAIT_FOR_METADATA, value: "true"}
            # This variable lets `kubectl exec` run the tools without flags.
            - {name: MAGNETAR_BOOKIE_CREDENTIALS, value: /etc/magnetar/credentials}
          ports:
            - {name: bookie, containerPort: 3181}
            - {name: http, containerPort: 8000}
          readinessProbe:
            httpGet: {path: /api/v1/bookie/is_ready, port: http}
            periodSeconds: 5
          # This path does not depend on other pods, so an outage of etcd restarts nothing.
          livenessProbe:
            httpGet: {path: /api/v1/bookie/is_ready, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # A start has no time limit, because a restart would not shorten it.
          startupProbe:
            httpGet: {path: /api/v1/bookie/is_ready, port: http}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 2147483647
          resources:
            requests: {cpu: "1", memory: 1Gi}
            limits: {memory: 2Gi}
          volumeMounts:
            - {name: journal, mountPath: /journal}
            - {name: ledgers, mountPath: /ledgers}
            - {name: credentials, mountPath: /etc/magnetar/credentials, readOnly: true}
      volumes:
        - {name: credentials, secret: {secretName: magnetar-bookie-credentials}}
  volumeClaimTemplates:
    - metadata: {name: journal}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 10Gi}}
    - metadata: {name: ledgers}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 100Gi}}
