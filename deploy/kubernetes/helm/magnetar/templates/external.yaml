{{- if .Values.external.enabled }}
{{- $external := .Values.external }}
{{- $server := list . (include "magnetar.server" .) }}
{{- $pods := include "magnetar.componentName" $server }}
{{- $name := include "magnetar.componentName" (list . "external") }}
{{- $indexes := until (include "magnetar.serversMax" . | int) }}
# Each broker reads its external address from its own file. A broker that has no Service has no file, and does not start.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "magnetar.metadata" (list . "external" $name) | nindent 2 }}
data:
  {{- range $indexes }}
  {{ $pods }}-{{ . }}.toml: |
    {{- include "magnetar.externalConfig" (list $ .) | nindent 4 }}
  {{- end }}
{{- range $index := $indexes }}
{{- $host := include "magnetar.externalHost" (list $ $index) }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "magnetar.metadata" (list $ "external" (printf "%s-%d" $name $index)) | nindent 2 }}
  {{- with $external.annotations }}
  annotations:
    {{- range $key, $value := . }}
    {{ quote $key }}: {{ $value | replace "{host}" $host | replace "{index}" (toString $index) | quote }}
    {{- end }}
  {{- end }}
spec:
  type: {{ $external.type }}
  # Lookups can return a broker's address shortly before its pod is ready.
  publishNotReadyAddresses: true
  {{- with $external.sourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  selector:
    {{- include "magnetar.selector" $server | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $pods }}-{{ $index }}
  ports:
    {{- include "magnetar.externalPorts" (list $ $index) | fromJsonArray | toYaml | nindent 4 }}
    {{- if and (eq $.Values.mode "cluster") $external.advertiseToAll (include "magnetar.hasTls" $) $.Values.tls.required }}
    # A broker counts another as down if this port refuses connections. The broker still rejects all requests on it.
    - {name: pulsar, port: 6650}
    {{- end }}
{{- end }}
{{- end }}
