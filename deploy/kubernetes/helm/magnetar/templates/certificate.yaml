{{- if and .Values.tls.enabled .Values.tls.issuerRef }}
{{- $name := include "magnetar.name" . }}
{{- $dnsNames := include "magnetar.allServiceNames" . | fromJsonArray }}
{{- range ternary (list "broker" "bookie") (list "standalone") (eq .Values.mode "cluster") }}
  {{- $dnsNames = append $dnsNames (print "*." (include "magnetar.domain" (list $ .))) }}
{{- end }}
{{- $addresses := list }}
{{- if .Values.external.enabled }}
  {{- range until (include "magnetar.serversMax" . | int) }}
    {{- $host := include "magnetar.externalHost" (list $ .) }}
    {{- if regexMatch "^[0-9.]+$" $host }}
      {{- $addresses = append $addresses $host }}
    {{- else }}
      {{- $dnsNames = append $dnsNames $host }}
    {{- end }}
  {{- end }}
{{- end }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "magnetar.metadata" (list . "tls" $name) | nindent 2 }}
spec:
  secretName: {{ include "magnetar.tlsSecret" . }}
  issuerRef: {{ toJson .Values.tls.issuerRef }}
  commonName: {{ quote .Values.auth.memberRole }}
  privateKey: {algorithm: ECDSA, size: 256}
  # Brokers and bookies also present this certificate when they connect to each other.
  usages: [digital signature, server auth, client auth]
  dnsNames:
    {{- concat $dnsNames .Values.tls.extraDnsNames | uniq | toYaml | nindent 4 }}
  {{- with $addresses }}
  ipAddresses: {{ uniq . | toJson }}
  {{- end }}
{{- end }}
