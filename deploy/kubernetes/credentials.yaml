# Generates a certificate authority, the servers' certificates and the user admin into Secrets. The other pods start once
# their Secret exists. The Job keeps what the Secrets already hold, so applying this file again changes nothing.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: magnetar-credentials
  labels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: credentials}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: magnetar-credentials
  labels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: credentials}
rules:
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get, create, patch]
    resourceNames:
      - magnetar-authority-credentials
      - magnetar-admin-credentials
      - magnetar-broker-credentials
      - magnetar-bookie-credentials
      - magnetar-etcd-credentials
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: magnetar-credentials
  labels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: credentials}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: magnetar-credentials}
subjects:
  - {kind: ServiceAccount, name: magnetar-credentials}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: magnetar-credentials
  labels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: credentials}
spec:
  # A Job cannot be changed, so another image can be applied only after this Job is gone.
  ttlSecondsAfterFinished: 600
  backoffLimit: 3
  template:
    metadata:
      labels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: credentials}
    spec:
      restartPolicy: Never
      automountServiceAccountToken: true
      serviceAccountName: magnetar-credentials
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10000
        runAsGroup: 10000
        fsGroup: 10000
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: create
          image: magnetar:latest
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          args:
            - credentials
            - create
            - /scratch
            - magnetar-broker,*.magnetar-broker.$(POD_NAMESPACE).svc.cluster.local,magnetar,magnetar.$(POD_NAMESPACE),magnetar.$(POD_NAMESPACE).svc,magnetar.$(POD_NAMESPACE).svc.cluster.local
            - magnetar-bookie,*.magnetar-bookie.$(POD_NAMESPACE).svc.cluster.local
            - etcd,*.etcd.$(POD_NAMESPACE).svc.cluster.local
            - --kubernetes-secrets=magnetar
          env:
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
          resources:
            requests: {cpu: 10m, memory: 64Mi}
            limits: {memory: 256Mi}
          volumeMounts:
            - {name: scratch, mountPath: /scratch}
      # The authority's key is never written to a node's disk.
      volumes:
        - {name: scratch, emptyDir: {medium: Memory}}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: magnetar-renew
  labels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: credentials}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: magnetar-renew
  labels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: credentials}
rules:
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get, patch]
    resourceNames:
      - magnetar-authority-credentials
      - magnetar-admin-credentials
      - magnetar-broker-credentials
      - magnetar-bookie-credentials
      - magnetar-etcd-credentials
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: magnetar-renew
  labels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: credentials}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: magnetar-renew}
subjects:
  - {kind: ServiceAccount, name: magnetar-renew}
---
# Renews the certificates every month. The servers load the new ones without a restart.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: magnetar-renew
  labels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: credentials}
spec:
  schedule: "0 9 1 * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      template:
        metadata:
          labels: {app.kubernetes.io/name: magnetar, app.kubernetes.io/component: credentials}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: true
          serviceAccountName: magnetar-renew
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10000
            runAsGroup: 10000
            fsGroup: 10000
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: renew
              image: magnetar:latest
              imagePullPolicy: IfNotPresent
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              args: [credentials, renew, /scratch, admin, magnetar-broker, magnetar-bookie, etcd, --kubernetes-secrets=magnetar]
              resources:
                requests: {cpu: 10m, memory: 64Mi}
                limits: {memory: 256Mi}
              volumeMounts:
                - {name: scratch, mountPath: /scratch}
          # The authority's key is never written to a node's disk.
          volumes:
            - {name: scratch, emptyDir: {medium: Memory}}
