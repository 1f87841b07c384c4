{{- /*
Generates the credentials into Secrets, and renews the certificates.

The Job is a hook that runs before the other objects exist, so `helm install --wait` cannot wait for it in a circle.
It keeps what the Secrets already hold. Helm does not own them, so they outlive the release as its volumes do.
*/ -}}
{{- $components := include "magnetar.certifiedComponents" . | fromJsonArray }}
{{- if $components }}
{{- $values := .Values.credentials | default dict }}
{{- $create := list "create" }}
{{- range $components }}{{ $create = append $create (include "magnetar.certifiedNames" (list $ .)) }}{{ end }}
{{- $steps := list $create }}
{{- $renew := list "renew" "admin" }}
{{- range $components }}{{ $renew = append $renew (include "magnetar.componentName" (list $ .)) }}{{ end }}
{{- range include "magnetar.clientRoles" . | fromJsonArray }}
  {{- $steps = append $steps (list "add-client" .) }}
  {{- $renew = append $renew . }}
{{- end }}
{{- range $values.revoked }}{{ $steps = append $steps (list "revoke" .) }}{{ end }}
{{- $hook := dict "helm.sh/hook" "pre-install,pre-upgrade" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{ include "magnetar.credentialsAccount" (list . "credentials" (list "get" "create" "patch") (merge (dict "helm.sh/hook-weight" "-2") $hook)) }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "magnetar.metadata" (list . "credentials" (include "magnetar.componentName" (list . "credentials"))) | nindent 2 }}
  annotations: {{ merge (dict "helm.sh/hook-weight" "-1") $hook | toJson }}
spec:
  # A Job cannot be changed, so a tool that ignores hooks can apply the next one only after this one is gone.
  ttlSecondsAfterFinished: 600
  backoffLimit: 3
  template:
    {{- include "magnetar.credentialsPod" (list . "credentials" $steps) | nindent 4 }}
---
{{ include "magnetar.credentialsAccount" (list . "renew" (list "get" "patch") dict) }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "magnetar.metadata" (list . "credentials" (include "magnetar.componentName" (list . "renew"))) | nindent 2 }}
spec:
  schedule: {{ $values.renewalSchedule | default "0 9 1 * *" | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      template:
        {{- include "magnetar.credentialsPod" (list . "renew" (list $renew)) | nindent 8 }}
{{- end }}
