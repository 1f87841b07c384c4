{{- $account := .Values.serviceAccount | default dict }}
{{- if $account.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "magnetar.metadata" (list . (include "magnetar.server" .) (include "magnetar.serviceAccount" .)) | nindent 2 }}
  {{- with $account.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
# A cloud's webhook mounts a token of its own, so the pods need none for the Kubernetes API.
automountServiceAccountToken: false
{{- end }}
