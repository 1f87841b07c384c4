{{- if eq .Values.mode "cluster" }}
{{ include "magnetar.headlessService" (list . "bookie" (list (dict "name" "bookie" "port" 3181) (dict "name" "http" "port" 8000))) }}
{{- if and (dig "networkPolicy" true .Values.bookie) (not .Values.insecure) }}
---
# Other pods reach only the HTTP port, where Prometheus logs in to read the metrics.
{{ include "magnetar.networkPolicy" (list . "bookie" (list (dict "ports" (list (dict "port" 8000))))) }}
{{- end }}

{{- $pools := dict }}
{{- include "magnetar.collectPools" (list . "bookie" $pools) }}
{{- range $root := $pools.all }}
{{- $component := list $root "bookie" }}
{{- $bookie := $root.Values.bookie }}
{{- $files := include "magnetar.files" $component | fromJson }}
{{- $replicas := include "magnetar.replicas" $component }}

{{- $flags := dict "port" 3181 "http-port" 8000 "journal-dir" "/journal/data" "ledger-dir" "/ledgers/data" }}
{{- $flags = merge $flags (include "magnetar.commonFlags" $component | fromJson) }}
{{- $_ := set $flags "advertise" (include "magnetar.ownName" $component) }}
{{- if $bookie.zonesAsRacks }}{{ $_ := set $flags "rack" "/$(POD_ZONE)" }}{{ end }}
---
{{ include "magnetar.disruptionBudget" $component }}
{{- range $strategy := include "magnetar.updateStrategies" $component | fromJsonArray }}
---
# All zones share one StatefulSet. With one for each zone, an update would restart a bookie in every zone at once.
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
      terminationGracePeriodSeconds: 60
      {{- include "magnetar.podSettings" $component | nindent 6 }}
      {{- include "magnetar.spread" $component | nindent 6 }}
      containers:
        - name: bookie
          {{- include "magnetar.image" $root | nindent 10 }}
          args:
            - bookie
            {{- include "magnetar.argumentsWithSettings" (append $component $flags) | nindent 12 }}
          env:
            {{- include "magnetar.env" $component | nindent 12 }}
            {{- if $bookie.zonesAsRacks }}
            - name: POD_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            {{- end }}
          ports:
            - {name: bookie, containerPort: 3181}
            - {name: http, containerPort: 8000}
          {{- include "magnetar.probes" (concat $component (list "http" "/api/v1/bookie/is_ready" "/api/v1/bookie/is_ready")) | nindent 10 }}
          resources: {{ toJson $bookie.resources }}
          volumeMounts:
            - {name: journal, mountPath: /journal}
            - {name: ledgers, mountPath: /ledgers}
            {{- with $files.mounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      {{- with $files.volumes }}
      volumes:
        {{- toYaml . | nindent 8 }}
      {{- end }}
  volumeClaimTemplates:
    {{- include "magnetar.claims" $component | nindent 4 }}
{{- end }}
{{- end }}
{{- end }}
