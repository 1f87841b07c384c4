{{- /* Runs the pods that serve clients: the brokers of a cluster, or a standalone. */ -}}
{{- $role := include "magnetar.server" . }}
{{- $isCluster := eq .Values.mode "cluster" }}
{{- $ports := include "magnetar.ports" . | fromJsonArray }}
{{- $servicePorts := include "magnetar.servicePorts" . | fromJsonArray }}
{{ include "magnetar.headlessService" (list . $role $servicePorts) }}

{{- $pools := dict }}
{{- include "magnetar.collectPools" (list . $role $pools) }}
{{- range $root := $pools.all }}
{{- $component := list $root $role }}
{{- $replicas := "1" }}
{{- if $isCluster }}{{ $replicas = include "magnetar.replicas" $component }}{{ end }}
{{- $files := include "magnetar.files" $component | fromJson }}
{{- $mounts := $files.mounts | default list }}

{{- $flags := include "magnetar.commonFlags" $component | fromJson }}
{{- $_ := set $flags "quic" $root.Values.listeners.quic }}
{{- $_ := set $flags "otlp-endpoint" $root.Values.tracing.otlpEndpoint }}
{{- $hasZone := and $isCluster $root.Values.bookie.zonesAsRacks }}
{{- if $hasZone }}{{ $_ := set $flags "rack" "/$(POD_ZONE)" }}{{ end }}
{{- range $ports }}
  {{- if .flag }}{{ $_ := set $flags .flag .port }}{{ end }}
{{- end }}
{{- if not (include "magnetar.advertisesExternalHost" $root) }}
  {{- $_ := set $flags "advertise" (include "magnetar.ownName" $component) }}
{{- end }}
{{- if $root.Values.external.enabled }}
  {{- $_ := set $flags "config" "/etc/magnetar/external/$(POD_NAME).toml" }}
{{- end }}
{{- if not $isCluster }}
  {{- /* The root of a volume can contain lost+found, so the data is in a directory below it. */}}
  {{- $_ := set $flags "data-dir" "/data/magnetar" }}
  {{- $mounts = prepend $mounts (dict "name" "data" "mountPath" "/data") }}
{{- end }}
---
# Clients inside Kubernetes use this Service in their service URL.
apiVersion: v1
kind: Service
metadata:
  {{- include "magnetar.metadata" (list $root "clients" (include "magnetar.serviceName" $root)) | nindent 2 }}
spec:
  selector:
    {{- include "magnetar.poolSelector" $component | nindent 4 }}
  ports:
    {{- toYaml $servicePorts | nindent 4 }}
{{- if $isCluster }}
---
{{ include "magnetar.disruptionBudget" $component }}
{{- end }}
{{- range $strategy := include "magnetar.updateStrategies" $component | fromJsonArray }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "magnetar.setMetadata" (append $component $replicas) | nindent 2 }}
spec:
  serviceName: {{ include "magnetar.componentName" $component }}
  {{- with $replicas }}
  replicas: {{ . }}
  {{- end }}
  podManagementPolicy: Parallel
  {{- with $strategy }}
  updateStrategy: {{ toJson . }}
  minReadySeconds: {{ include "magnetar.minReadySeconds" $root }}
  {{- end }}
  selector:
    matchLabels:
      {{- include "magnetar.poolSelector" $component | nindent 6 }}
  template:
    metadata:
      {{- include "magnetar.podMetadata" $component | nindent 6 }}
    spec:
      # This is longer than the 20 s that handing over all bundles may take.
      terminationGracePeriodSeconds: 60
      {{- include "magnetar.podSettings" $component | nindent 6 }}
      {{- if $isCluster }}
      {{- include "magnetar.spread" $component | nindent 6 }}
      {{- else if $root.Values.standalone.affinity }}
      affinity: {{ toJson $root.Values.standalone.affinity }}
      {{- end }}
      containers:
        - name: {{ $role }}
          {{- include "magnetar.image" $root | nindent 10 }}
          args:
            - {{ $role }}
            {{- include "magnetar.argumentsWithSettings" (append $component $flags) | nindent 12 }}
          env:
            {{- include "magnetar.env" $component | nindent 12 }}
            {{- if $hasZone }}
            - name: POD_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            {{- end }}
          ports:
            {{- range $ports }}
            - {name: {{ .name }}, containerPort: {{ .port }}{{ with .protocol }}, protocol: {{ . }}{{ end }}}
            {{- end }}
          {{- include "magnetar.probes" (concat $component (list "http" "/status.html" "/status.html?alive=true")) | nindent 10 }}
          resources: {{ toJson (get $root.Values $role).resources }}
          {{- with $mounts }}
          volumeMounts:
            {{- toYaml . | nindent 12 }}
          {{- end }}
      {{- with $files.volumes }}
      volumes:
        {{- toYaml . | nindent 8 }}
      {{- end }}
  {{- if not $isCluster }}
  volumeClaimTemplates:
    {{- include "magnetar.claims" $component | nindent 4 }}
  {{- end }}
{{- end }}
{{- end }}
