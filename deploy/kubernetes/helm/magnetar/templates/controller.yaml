{{- /* Runs the controller, which sizes the brokers and the bookies, keeps their volumes, and restarts pods after a change. */ -}}
{{- if include "magnetar.hasController" . }}
{{- $component := list . "controller" }}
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
# The pods and the claims cannot be listed by name, because their number can change without Helm.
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
      {{- include "magnetar.controllerPod" (list . dict) | nindent 6 }}
{{- end }}
