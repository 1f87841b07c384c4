{{- /* Runs the pods that serve clients: the brokers of a cluster, or a standalone. */ -}}
{{- $role := include "magnetar.server" . }}
{{- $component := list . $role }}
{{- $name := include "magnetar.componentName" $component }}
{{- $isCluster := eq .Values.mode "cluster" }}
{{- $ports := include "magnetar.ports" . | fromJsonArray }}
{{- $servicePorts := include "magnetar.servicePorts" . | fromJsonArray }}
{{- $files := include "magnetar.files" $component | fromJson }}
{{- $mounts := $files.mounts | default list }}

{{- $flags := include "magnetar.commonFlags" $component | fromJson }}
{{- $_ := set $flags "quic" .Values.listeners.quic }}
{{- $_ := set $flags "otlp-endpoint" .Values.tracing.otlpEndpoint }}
{{- $hasZone := and $isCluster .Values.bookie.zonesAsRacks }}
{{- if $hasZone }}{{ $_ := set $flags "rack" "/$(POD_ZONE)" }}{{ end }}
{{- range $ports }}
  {{- if .flag }}{{ $_ := set $flags .flag .port }}{{ end }}
{{- end }}
{{- if not (include "magnetar.advertisesExternalHost" .) }}
  {{- $_ := set $flags "advertise" (include "magnetar.ownName" $component) }}
{{- end }}
{{- if .Values.external.enabled }}
  {{- $_ := set $flags "config" "/etc/magnetar/external/$(POD_NAME).toml" }}
{{- end }}
{{- if not $isCluster }}
  {{- /* The root of a volume can contain lost+found, so the data is in a directory below it. */}}
  {{- $_ := set $flags "data-dir" "/data/magnetar" }}
  {{- $mounts = prepend $mounts (dict "name" "data" "mountPath" "/data") }}
{{- end }}
{{ include "magnetar.headlessService" (append $component $servicePorts) }}
---
# Clients inside Kubernetes use this Service in their service URL.
apiVersion: v1
kind: Service
metadata:
  {{- include "magnetar.metadata" (list . "clients" (include "magnetar.name" .)) | nindent 2 }}
spec:
  selector:
    {{- include "magnetar.selector" $component | nindent 4 }}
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
  {{- include "magnetar.metadata" (append $component $name) | nindent 2 }}
spec:
  serviceName: {{ $name }}
  {{- if not (and $isCluster $.Values.broker.autoscaling.enabled) }}
  replicas: {{ include "magnetar.serversMax" $ }}
  {{- end }}
  podManagementPolicy: Parallel
  {{- with $strategy }}
  updateStrategy: {{ toJson . }}
  minReadySeconds: {{ include "magnetar.minReadySeconds" $ }}
  {{- end }}
  selector:
    matchLabels:
      {{- include "magnetar.selector" $component | nindent 6 }}
  template:
    metadata:
      {{- include "magnetar.podMetadata" $component | nindent 6 }}
    spec:
      # This is longer than the 20 s that handing over all bundles may take.
      terminationGracePeriodSeconds: 60
      {{- include "magnetar.podSettings" $component | nindent 6 }}
      {{- if $isCluster }}
      {{- include "magnetar.spread" $component | nindent 6 }}
      {{- else if $.Values.standalone.affinity }}
      affinity: {{ toJson $.Values.standalone.affinity }}
      {{- end }}
      containers:
        - name: {{ $role }}
          {{- include "magnetar.image" $ | nindent 10 }}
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
          resources: {{ toJson (get $.Values $role).resources }}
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
