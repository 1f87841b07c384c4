{{/*
Names, labels and addresses. A helper takes either the root context or a list that starts with it.
A helper that returns a list or a map returns it as JSON.
*/}}

{{- define "magnetar.name" -}}
{{- $default := ternary .Release.Name (printf "%s-magnetar" .Release.Name) (contains "magnetar" .Release.Name) -}}
{{- .Values.fullnameOverride | default $default -}}
{{- end -}}

{{/* Returns the name of a component's headless Service and other objects. Takes (root, component). */}}
{{- define "magnetar.componentName" -}}
{{- include "magnetar.name" (first .) }}-{{ last . -}}
{{- end -}}

{{/* Returns the DNS domain below which a component's pods have their names. Takes (root, component). */}}
{{- define "magnetar.domain" -}}
{{- $root := first . -}}
{{- include "magnetar.componentName" . }}.{{ $root.Release.Namespace }}.svc.{{ $root.Values.clusterDomain -}}
{{- end -}}

{{/* Returns the labels that identify a component's pods. Takes (root, component). */}}
{{- define "magnetar.selector" -}}
app.kubernetes.io/name: magnetar
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end -}}

{{/* Returns the name, namespace and labels of an object. Takes (root, component, name). */}}
{{- define "magnetar.metadata" -}}
{{- $root := first . -}}
name: {{ last . }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  {{- include "magnetar.selector" (initial .) | nindent 2 }}
  app.kubernetes.io/managed-by: {{ $root.Release.Service }}
  helm.sh/chart: {{ $root.Chart.Name }}-{{ $root.Chart.Version | replace "+" "_" }}
{{- end -}}

{{/* Returns the role that serves clients: broker or standalone. */}}
{{- define "magnetar.server" -}}
{{- ternary "broker" "standalone" (eq .Values.mode "cluster") -}}
{{- end -}}

{{/* Returns the largest number of pods that can serve clients, including brokers that the controller has yet to remove. */}}
{{- define "magnetar.serversMax" -}}
{{- $brokers := list . "broker" -}}
{{- if eq .Values.mode "standalone" -}}
1
{{- else -}}
  {{- $count := (include "magnetar.limits" $brokers | fromJson).max | int -}}
  {{- if include "magnetar.hasController" . }}{{ $count = max $count (include "magnetar.liveReplicas" $brokers) }}{{ end -}}
  {{- $count -}}
{{- end -}}
{{- end -}}

{{/*
Returns a non-empty text if the release has a controller.
`helm upgrade --reuse-values` omits the defaults of values that an earlier chart lacked, so such values can be missing.
*/}}
{{- define "magnetar.hasController" -}}
{{- if and (eq .Values.mode "cluster") (dig "enabled" true (.Values.rollout | default dict)) }}true{{ end -}}
{{- end -}}

{{/* Returns the service account of the pods that serve clients, or nothing for the namespace's default. */}}
{{- define "magnetar.serviceAccount" -}}
{{- $account := .Values.serviceAccount | default dict -}}
{{- $account.name | default (ternary (include "magnetar.name" .) "" (not (empty $account.create))) -}}
{{- end -}}

{{/* Returns the Secret with the certificate that the values bring or request. */}}
{{- define "magnetar.tlsSecret" -}}
{{- .Values.tls.secretName | default (printf "%s-tls" (include "magnetar.name" .)) -}}
{{- end -}}

{{/* Returns the name of the Service for a pool's clients. */}}
{{- define "magnetar.serviceName" -}}
{{- if .Pool }}{{ include "magnetar.setName" (list . "broker") }}{{ else }}{{ include "magnetar.name" . }}{{ end -}}
{{- end -}}

{{/* Returns the DNS names of that Service. */}}
{{- define "magnetar.serviceNames" -}}
{{- $name := include "magnetar.serviceName" . -}}
{{- $service := printf "%s.%s.svc" $name .Release.Namespace -}}
{{- list $name (printf "%s.%s" $name .Release.Namespace) $service (printf "%s.%s" $service .Values.clusterDomain) | toJson -}}
{{- end -}}

{{/*
Returns the ports that a broker or standalone opens, each with the flag that sets it.
A port is "offered" if clients can use it. With tls.required, the plaintext HTTP port serves only the probes.
*/}}
{{- define "magnetar.ports" -}}
{{- $tls := include "magnetar.hasTls" . -}}
{{- $plain := not (and $tls .Values.tls.required) -}}
{{- $ports := list
      (dict "name" "pulsar" "port" 6650 "flag" "broker-port" "offered" $plain)
      (dict "name" "http" "port" 8080 "flag" "http-port" "offered" $plain) -}}
{{- if $tls -}}
  {{- $ports = append $ports (dict "name" "pulsar-tls" "port" 6651 "flag" "broker-tls-port" "offered" true) -}}
  {{- $ports = append $ports (dict "name" "https" "port" 8443 "flag" "https-port" "offered" true) -}}
{{- end -}}
{{- if .Values.listeners.quic -}}
  {{- $ports = append $ports (dict "name" "quic" "port" 6651 "protocol" "UDP" "offered" true) -}}
{{- end -}}
{{- if and .Values.listeners.kafka $plain -}}
  {{- $ports = append $ports (dict "name" "kafka" "port" 9092 "flag" "kafka-port" "offered" true) -}}
{{- end -}}
{{- if and .Values.listeners.kafka $tls -}}
  {{- $ports = append $ports (dict "name" "kafka-tls" "port" 9093 "flag" "kafka-tls-port" "offered" true) -}}
{{- end -}}
{{- if and .Values.listeners.amqp $plain -}}
  {{- $ports = append $ports (dict "name" "amqp" "port" 5672 "flag" "amqp-port" "offered" true) -}}
{{- end -}}
{{- if and .Values.listeners.amqp $tls -}}
  {{- $ports = append $ports (dict "name" "amqp-tls" "port" 5671 "flag" "amqp-tls-port" "offered" true) -}}
{{- end -}}
{{- if and .Values.listeners.rocketmq $plain -}}
  {{- $ports = append $ports (dict "name" "rocketmq" "port" 9876 "flag" "rocketmq-port" "offered" true) -}}
{{- end -}}
{{- if and .Values.listeners.rocketmq $tls -}}
  {{- $ports = append $ports (dict "name" "rocketmq-tls" "port" 9877 "flag" "rocketmq-tls-port" "offered" true) -}}
{{- end -}}
{{- if and .Values.listeners.openwire $plain -}}
  {{- $ports = append $ports (dict "name" "openwire" "port" 61616 "flag" "openwire-port" "offered" true) -}}
{{- end -}}
{{- if and .Values.listeners.openwire $tls -}}
  {{- $ports = append $ports (dict "name" "openwire-tls" "port" 61617 "flag" "openwire-tls-port" "offered" true) -}}
{{- end -}}
{{- toJson $ports -}}
{{- end -}}

{{/* Returns the offered ports as the ports of a Service. */}}
{{- define "magnetar.servicePorts" -}}
{{- $ports := list -}}
{{- range include "magnetar.ports" . | fromJsonArray -}}
  {{- if .offered }}{{ $ports = append $ports (pick . "name" "port" "protocol") }}{{ end -}}
{{- end -}}
{{- toJson $ports -}}
{{- end -}}

{{/* Returns a non-empty text if the external host replaces a pod's DNS name as its advertised address. */}}
{{- define "magnetar.advertisesExternalHost" -}}
{{- if and .Values.external.enabled (or .Values.external.advertiseToAll (eq .Values.mode "standalone")) }}true{{ end -}}
{{- end -}}

{{/* Returns the external host of one broker. Takes (root, index). */}}
{{- define "magnetar.externalHost" -}}
{{- (first .).Values.external.host | replace "{index}" (toString (last .)) -}}
{{- end -}}

{{/*
Returns the ports of one broker's external Service. Takes (root, index).
Unless the external host is the broker's only address, each protocol has one port, which uses TLS if that is enabled.
*/}}
{{- define "magnetar.externalPorts" -}}
{{- $root := first . -}}
{{- $index := last . -}}
{{- $external := $root.Values.external -}}
{{- $offsets := dict "pulsar" (mul 2 $index) "kafka" (add1 (mul 2 $index)) -}}
{{- range $protocol, $offset := dict "http" 100 "amqp" 200 "rocketmq" 300 "openwire" 400 -}}
  {{- if has $protocol ($external.extraListeners | default list) }}{{ $_ := set $offsets $protocol (add $offset $index) }}{{ end -}}
{{- end -}}
{{- $hasTls := not (empty (include "magnetar.hasTls" $root)) -}}
{{- $ports := list -}}
{{- range include "magnetar.servicePorts" $root | fromJsonArray -}}
  {{- $protocol := .name | trimSuffix "-tls" | replace "https" "http" -}}
  {{- $isTls := ne $protocol .name -}}
  {{- if or (include "magnetar.advertisesExternalHost" $root) (and (hasKey $offsets $protocol) (eq $isTls $hasTls)) -}}
    {{- if eq $external.type "NodePort" -}}
      {{- $_ := set . "nodePort" (add $external.firstNodePort (get $offsets $protocol)) -}}
    {{- end -}}
    {{- $ports = append $ports . -}}
    {{- /* RocketMQ's Java client 4.4 dials the advertised port minus 2. Node ports leave no gap for it. */ -}}
    {{- if and (eq $protocol "rocketmq") (ne $external.type "NodePort") -}}
      {{- $ports = append $ports (dict "name" (replace "rocketmq" "vip" .name) "port" (sub .port 2)) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- toJson $ports -}}
{{- end -}}

{{/* Returns the config file with the external addresses of one broker. Takes (root, index). */}}
{{- define "magnetar.externalConfig" -}}
{{- $root := first . -}}
{{- $host := include "magnetar.externalHost" . -}}
[{{ include "magnetar.server" $root }}]
{{- if include "magnetar.advertisesExternalHost" $root }}
advertise = {{ quote $host }}
{{- else }}
  {{- range include "magnetar.externalPorts" . | fromJsonArray }}
    {{- $address := printf "%s:%d" $host (.nodePort | default .port | int) }}
    {{- if or (hasPrefix "kafka" .name) (hasPrefix "rocketmq" .name) }}
{{ .name }}-advertise = {{ quote $address }}
    {{- else if hasPrefix "pulsar" .name }}
listeners = "external={{ ternary "pulsar+ssl" "pulsar" (eq .name "pulsar-tls") }}://{{ $address }}"
    {{- end }}
  {{- end }}
{{- end }}
{{- end -}}
