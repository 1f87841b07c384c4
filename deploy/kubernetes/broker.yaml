# Runs the brokers. They are stateless, but need stable names because clients are redirected to their topic's broker.
apiVersion: v1
kind: Service
metadata:
  name: magnetar-broker
  labels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: broker}
spec:
  clusterIP: None
  # A broker registers its address shortly before the pod is ready, so its name must already resolve.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: broker}
  ports:
    - {name: pulsar-tls, port: 6651}
    - {name: https, port: 8443}
---
# Clients use this Service in their service URL: pulsar+ssl://magnetar:6651
apiVersion: v1
kind: Service
metadata:
  name: magnetar
  labels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: clients}
spec:
  selector: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: broker}
  ports:
    - {name: pulsar-tls, port: 6651}
    - {name: https, port: 8443}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: magnetar-broker
  labels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: broker}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: broker}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: magnetar-broker
  labels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: broker, magnetar.io/controller: magnetar}
  annotations:
    magnetar.io/role: broker
    # The controller sets spec.replicas within these limits.
    magnetar.io/sizing: '{"max":2,"min":2}'
spec:
  serviceName: magnetar-broker
  podManagementPolicy: Parallel
  # The controller deletes each outdated pod when that is safe.
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  # The next pod is stopped only after DNS caches, which can last 30 s, have this pod's new address.
  minReadySeconds: 35
  selector:
    matchLabels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: broker}
  template:
    metadata:
      labels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: broker}
    spec:
      # This is longer than the 20 s that handing over all bundles may take.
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
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: broker}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: broker}
      containers:
        - name: broker
          image: magnetar:latest
          # With the tag "latest", the default policy would always pull, and never find an image that was built locally.
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          args:
            - broker
            - --bind=0.0.0.0
            - --credentials=/etc/magnetar/credentials
            - --broker-port=6650
            - --http-port=8080
            - --broker-tls-port=6651
            - --https-port=8443
            - --advertise=$(POD_NAME).magnetar-broker.$(POD_NAMESPACE).svc.cluster.local
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # List every member: with one shared address, a client cannot fail over from a member that has lost quorum.
            - name: MAGNETAR_BROKER_METADATA
              value: etcd:https://etcd-0.etcd.$(POD_NAMESPACE).svc.cluster.local:2379,https://etcd-1.etcd.$(POD_NAMESPACE).svc.cluster.local:2379,https://etcd-2.etcd.$(POD_NAMESPACE).svc.cluster.local:2379
            - {name: MAGNETAR_BROKER_WAIT_FOR_METADATA, value: "true"}
            # These variables let `kubectl exec` run the tools without flags.
            - {name: MAGNETAR_CREDENTIALS, value: /etc/magnetar/credentials}
            - {name: MAGNETAR_ADMIN_URL, value: "https://localhost:8443"}
          ports:
            - {name: pulsar, containerPort: 6650}
            - {name: http, containerPort: 8080}
            - {name: pulsar-tls, containerPort: 6651}
            - {name: https, containerPort: 8443}
          readinessProbe:
            httpGet: {path: /status.html, port: http}
            periodSeconds: 5
          # This path does not depend on other pods, so an outage of etcd restarts nothing.
          livenessProbe:
            httpGet: {path: "/status.html?alive=true", port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # A start has no time limit, because a restart would not shorten it.
          startupProbe:
            httpGet: {path: "/status.html?alive=true", port: http}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 2147483647
          resources:
            requests: {cpu: "1", memory: 512Mi}
            limits: {memory: 2Gi}
          volumeMounts:
            - {name: credentials, mountPath: /etc/magnetar/credentials, readOnly: true}
      volumes:
        - {name: credentials, secret: {secretName: magnetar-broker-credentials}}
