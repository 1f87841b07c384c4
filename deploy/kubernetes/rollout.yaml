# Runs the pod that restarts etcd, the bookies and the brokers after a change, one at a time and only while all others are
# ready. Without it, a change to their StatefulSets restarts nothing.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: magnetar-rollout
  labels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: rollout}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: magnetar-rollout
  labels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: rollout}
rules:
  - {apiGroups: [apps], resources: [statefulsets], verbs: [get]}
  - {apiGroups: [""], resources: [pods], verbs: [list, delete]}
  - {apiGroups: [""], resources: [pods/eviction], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: magnetar-rollout
  labels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: rollout}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: magnetar-rollout}
subjects:
  - {kind: ServiceAccount, name: magnetar-rollout}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: magnetar-rollout
  labels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: rollout}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: rollout}
  template:
    metadata:
      labels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: rollout}
    spec:
      automountServiceAccountToken: true
      serviceAccountName: magnetar-rollout
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10000
        runAsGroup: 10000
        fsGroup: 10000
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: rollout
          image: magnetar:latest
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          args:
            - bookie
            - rollout
            - --bookies=magnetar-bookie
            - --brokers=magnetar-broker
            - --credentials=/etc/magnetar/credentials
            # With an existing etcd, remove the next line and change the one after it.
            - --etcd=etcd
            - --metadata=etcd:https://etcd-0.etcd.$(POD_NAMESPACE).svc.cluster.local:2379,https://etcd-1.etcd.$(POD_NAMESPACE).svc.cluster.local:2379,https://etcd-2.etcd.$(POD_NAMESPACE).svc.cluster.local:2379
          env:
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
          resources:
            requests: {cpu: 10m, memory: 64Mi}
            limits: {memory: 1Gi}
          volumeMounts:
            - {name: credentials, mountPath: /etc/magnetar/credentials, readOnly: true}
      volumes:
        - {name: credentials, secret: {secretName: magnetar-bookie-credentials}}
