{{- /*
Runs `magnetar controller --take-over` in the two cases that "magnetar.replicas" cannot cover.

A tool that uses `helm template` always renders an installation, and runs the hooks of an upgrade too. Its last manifest may
have had spec.replicas, so the Job takes that field away from it. Helm itself never runs this variant.

A revision that repeats the live size would restore that size in a rollback. The Job fails if that would stop a bookie.
Server-side apply needs no such Job, because it reports a conflict with the controller.
*/ -}}
{{- if include "magnetar.hasController" . }}
{{- $names := list }}
{{- $flags := list }}
{{- $events := ternary (list "pre-upgrade") list .Release.IsInstall }}
{{- range $role := list "bookie" "broker" }}
  {{- $pools := dict }}
  {{- include "magnetar.collectPools" (list $ $role $pools) }}
  {{- range $pools.all }}
    {{- $name := include "magnetar.setName" (list . $role) }}
    {{- $replicas := include "magnetar.replicas" (list . $role) }}
    {{- $names = append $names $name }}
    {{- if and $replicas (eq $role "bookie") (not (include "magnetar.usesServerSideApply" (list . $role))) }}
      {{- $flags = append $flags (printf "--take-over=%s=%s" $name $replicas) }}
      {{- $events = append $events "pre-rollback" | uniq }}
    {{- else if $.Release.IsInstall }}
      {{- $flags = append $flags (print "--take-over=" $name) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- if $flags }}
{{- $name := include "magnetar.componentName" (list . "take-over") }}
{{- $metadata := include "magnetar.metadata" (list . "take-over" $name) }}
{{- $hook := dict "helm.sh/hook" (join "," $events) "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $account := merge (dict "helm.sh/hook-weight" "-1") $hook }}
{{- $pod := include "magnetar.controllerPod" (list . dict) | fromYaml }}
{{- $container := omit (first $pod.containers) "volumeMounts" }}
{{- $_ := set $container "args" (prepend $flags "controller") }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- $metadata | nindent 2 }}
  annotations: {{ toJson $account }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- $metadata | nindent 2 }}
  annotations: {{ toJson $account }}
rules:
  - {apiGroups: [apps], resources: [statefulsets, statefulsets/scale], verbs: [get, patch], resourceNames: {{ toJson $names }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- $metadata | nindent 2 }}
  annotations: {{ toJson $account }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote .Release.Namespace }}}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- $metadata | nindent 2 }}
  annotations: {{ toJson $hook }}
spec:
  ttlSecondsAfterFinished: 600
  backoffLimit: 1
  template:
    metadata:
      {{- /* The labels of the controller's Deployment must not match this pod. */}}
      {{- $template := include "magnetar.podMetadata" (list . "controller") | fromYaml }}
      {{- $_ := set $template.labels "app.kubernetes.io/component" "take-over" }}
      {{- toYaml $template | nindent 6 }}
    spec:
      restartPolicy: Never
      serviceAccountName: {{ $name }}
      {{- omit $pod "serviceAccountName" "containers" "volumes" | toYaml | nindent 6 }}
      containers:
        {{- list $container | toYaml | nindent 8 }}
{{- end }}
{{- end }}
