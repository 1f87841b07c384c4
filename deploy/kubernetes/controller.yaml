# Runs the controller, which sizes the brokers and the bookies, keeps their volumes, and restarts pods safely after a change.
# Without it, each layer has one pod, and a change to a StatefulSet restarts nothing.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: magnetar-controller
  labels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: controller}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: magnetar-controller
  labels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: controller}
rules:
  - {apiGroups: [apps], resources: [statefulsets], verbs: [get, list]}
  - {apiGroups: [apps], resources: [statefulsets/scale], verbs: [patch]}
  - {apiGroups: [""], resources: [pods], verbs: [list, delete]}
  - {apiGroups: [""], resources: [pods/eviction], verbs: [create]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [list, patch, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: magnetar-controller
  labels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: controller}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: magnetar-controller}
subjects:
  - {kind: ServiceAccount, name: magnetar-controller}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: magnetar-controller
  labels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: controller}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: controller}
  template:
    metadata:
      labels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: controller}
    spec:
      automountServiceAccountToken: true
      serviceAccountName: magnetar-controller
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10000
        runAsGroup: 10000
        fsGroup: 10000
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: controller
          image: magnetar:latest
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          args:
            - controller
            - --credentials=/etc/magnetar/credentials
            - --metadata=etcd:https://etcd-0.etcd.$(POD_NAMESPACE).svc.cluster.local:2379,https://etcd-1.etcd.$(POD_NAMESPACE).svc.cluster.local:2379,https://etcd-2.etcd.$(POD_NAMESPACE).svc.cluster.local:2379
            - --selector=magnetar.io/controller=magnetar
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
