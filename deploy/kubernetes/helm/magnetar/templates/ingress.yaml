{{- $ingress := .Values.ingress | default dict }}
{{- if $ingress.enabled }}
{{- $name := include "magnetar.name" . }}
# Any broker can receive a request, because it passes the request on to the broker that owns the topic.
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  {{- include "magnetar.metadata" (list . "clients" $name) | nindent 2 }}
  {{- with $ingress.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  {{- with $ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  {{- with $ingress.tlsSecretName }}
  tls:
    - {hosts: [{{ quote $ingress.host }}], secretName: {{ quote . }}}
  {{- end }}
  rules:
    - host: {{ quote $ingress.host }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service: {name: {{ $name }}, port: {name: {{ ternary "http" "https" (empty (include "magnetar.hasTls" .)) }}}}
{{- end }}
