{{- if .Values.serviceMonitor.enabled }}
{{- $monitor := .Values.serviceMonitor }}
{{- $tls := not (empty (include "magnetar.hasTls" .)) }}
{{- $isGenerated := not (empty (include "magnetar.generatesForServers" .)) }}
{{- $certificate := $monitor.certificateSecretName }}
{{- with include "magnetar.prometheusRole" . }}{{ $certificate = include "magnetar.credentialsSecret" (list $ .) }}{{ end }}
{{- range $role := ternary (list "broker" "bookie") (list "standalone") (eq .Values.mode "cluster") }}
{{- $component := list $ $role }}
{{- $isBookie := eq $role "bookie" }}
{{- $metadata := include "magnetar.metadata" (append $component (include "magnetar.componentName" $component)) | fromYaml }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- merge $metadata (dict "labels" $monitor.labels) | toYaml | nindent 2 }}
spec:
  # Only the headless Service has these labels, so each pod is scraped once.
  selector:
    matchLabels:
      {{- include "magnetar.selector" $component | nindent 6 }}
  endpoints:
    - port: {{ ternary "https" "http" (and $tls (not $isBookie)) }}
      scheme: {{ ternary "https" "http" $tls }}
      path: {{ ternary "/metrics" $monitor.brokerPath $isBookie }}
      interval: {{ $monitor.interval }}
      # The label `namespace` must stay Magnetar's, and not become that of the pod.
      honorLabels: true
      # The alert rules and dashboards in deploy/monitoring expect these job names.
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ ternary "magnetar-bookies" "magnetar-brokers" $isBookie }}}
      {{- with $monitor.tokenSecretName }}
      authorization:
        credentials: {name: {{ quote . }}, key: token}
      {{- end }}
      {{- if $tls }}
      tlsConfig:
        # Prometheus connects to a pod's IP address, which is not in the certificate.
        {{- if $isGenerated }}
        serverName: {{ include "magnetar.componentName" $component }}
        ca:
          secret: {name: {{ include "magnetar.credentialsSecret" $component }}, key: ca.crt}
        {{- else }}
        serverName: {{ include "magnetar.name" $ }}.{{ $.Release.Namespace }}.svc
        ca:
          secret: {name: {{ include "magnetar.tlsSecret" $ | quote }}, key: ca.crt}
        {{- end }}
        {{- with $certificate }}
        cert:
          secret: {name: {{ quote . }}, key: tls.crt}
        keySecret: {name: {{ quote . }}, key: tls.key}
        {{- end }}
      {{- end }}
{{- end }}
{{- end }}
