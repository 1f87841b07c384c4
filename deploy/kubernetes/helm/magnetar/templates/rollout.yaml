{{- /* Runs the pod that restarts etcd, the bookies and the brokers after a change, whenever that is safe. */ -}}
{{- if include "magnetar.hasRollout" . }}
{{- $component := list . "rollout" }}
{{- $name := include "magnetar.componentName" $component }}
{{- $metadata := include "magnetar.metadata" (append $component $name) }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- $metadata | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- $metadata | nindent 2 }}
# The pods cannot be listed by name, because their number can change without Helm.
rules:
  - {apiGroups: [apps], resources: [statefulsets], verbs: [get]}
  - {apiGroups: [""], resources: [pods], verbs: [list, delete]}
  - {apiGroups: [""], resources: [pods/eviction], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote .Release.Namespace }}}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- $metadata | nindent 2 }}
spec:
  replicas: 1
  # The old pod stops first, so an image that cannot start also stops the rollout.
  strategy: {type: Recreate}
  selector:
    matchLabels:
      {{- include "magnetar.selector" $component | nindent 6 }}
  template:
    metadata:
      {{- include "magnetar.podMetadata" $component | nindent 6 }}
    spec:
      {{- include "magnetar.rolloutPod" (list . dict) | nindent 6 }}
{{- end }}
