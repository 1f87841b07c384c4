{{/* The parts that the pods and StatefulSets of all components share. Each helper takes (root, component) unless it says otherwise. */}}

{{- define "magnetar.podMetadata" -}}
{{- $root := first . -}}
{{- $component := last . -}}
{{- $own := get $root.Values $component -}}
{{- $annotations := dict -}}
{{- /* Scraping by annotation cannot use credentials or a certificate authority. */ -}}
{{- if not (or (eq $component "etcd") $root.Values.tls.enabled $root.Values.auth.enabled $root.Values.serviceMonitor.enabled) -}}
  {{- $annotations = dict "prometheus.io/scrape" "true" "prometheus.io/port" (ternary "8000" "8080" (eq $component "bookie")) -}}
  {{- if ne $component "bookie" }}{{ $_ := set $annotations "prometheus.io/path" "/metrics/" }}{{ end -}}
{{- end -}}
{{- if and $root.Values.external.enabled (eq $component (include "magnetar.server" $root)) -}}
  {{- /* A change of the addresses restarts the brokers. A change of their number does not. */ -}}
  {{- $_ := set $annotations "checksum/external" (include "magnetar.externalConfig" (list $root 0) | sha256sum) -}}
{{- end -}}
labels:
  {{- merge (include "magnetar.selector" . | fromYaml) ($own.podLabels | default dict) | toYaml | nindent 2 }}
{{- with merge (dict) ($own.podAnnotations | default dict) $annotations }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* Returns the fields of a pod that concern security and the choice of nodes. */}}
{{- define "magnetar.podSettings" -}}
{{- $values := (first .).Values -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext: {{ toJson $values.podSecurityContext }}
{{- with $values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- range $field, $value := pick (get $values (last .)) "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ $field }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end -}}

{{/* Returns the fields of a pod that spread a component over nodes and zones. */}}
{{- define "magnetar.spread" -}}
{{- $own := get (first .).Values (last .) -}}
{{- $selector := dict "matchLabels" (include "magnetar.selector" . | fromYaml) -}}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector -}}
affinity:
  podAntiAffinity:
    {{- if eq $own.antiAffinity "required" }}
    requiredDuringSchedulingIgnoredDuringExecution:
      - {{ toJson $term }}
    {{- else }}
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm: {{ toJson $term }}
    {{- end }}
topologySpreadConstraints:
  - topologyKey: topology.kubernetes.io/zone
    maxSkew: 1
    whenUnsatisfiable: {{ if $own.zonesAsRacks }}DoNotSchedule{{ else }}ScheduleAnyway{{ end }}
    labelSelector: {{ toJson $selector }}
{{- end -}}

{{/* Returns the image and the security context of a Magnetar container. Takes the root context. */}}
{{- define "magnetar.image" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext: {{ toJson .Values.containerSecurityContext }}
{{- end -}}

{{/*
Returns the "volumes" and "mounts" with a component's Secrets and config files, below /etc/magnetar.
They are mounted as whole directories, because Kubernetes does not update a file that is mounted with subPath.
*/}}
{{- define "magnetar.files" -}}
{{- $root := first . -}}
{{- $component := last . -}}
{{- $values := $root.Values -}}
{{- $own := get $values $component | default dict -}}
{{- $secrets := dict -}}
{{- if has $component (list "broker" "bookie" "standalone") -}}
  {{- if $values.tls.enabled }}{{ $_ := set $secrets "tls" (include "magnetar.tlsSecret" $root) }}{{ end -}}
  {{- if $values.auth.enabled }}{{ $_ := set $secrets "auth" $values.auth.secretName }}{{ end -}}
{{- end -}}
{{- if ne $component "standalone" -}}
  {{- $_ := set $secrets "etcd-tls" $values.etcd.tlsSecretName -}}
  {{- $_ := set $secrets "etcd-password" $values.etcd.passwordSecretName -}}
{{- end -}}
{{- $volumes := list -}}
{{- range $name, $secret := $secrets -}}
  {{- if $secret }}{{ $volumes = append $volumes (dict "name" $name "secret" (dict "secretName" $secret)) }}{{ end -}}
{{- end -}}
{{- if and $values.external.enabled (eq $component (include "magnetar.server" $root)) -}}
  {{- $volumes = append $volumes (dict "name" "external" "configMap" (dict "name" (include "magnetar.componentName" (list $root "external")))) -}}
{{- end -}}
{{- $mounts := list -}}
{{- range $volumes -}}
  {{- $mounts = append $mounts (dict "name" .name "mountPath" (print "/etc/magnetar/" .name) "readOnly" true) -}}
{{- end -}}
{{- toJson (dict "volumes" (concat $volumes ($own.extraVolumes | default list)) "mounts" (concat $mounts ($own.extraVolumeMounts | default list))) -}}
{{- end -}}

{{/* Returns one item of volumeClaimTemplates. Takes (name, storage values). */}}
{{- define "magnetar.claim" -}}
- metadata: {name: {{ first . }}}
  spec:
    accessModes: [ReadWriteOnce]
    resources: {requests: {storage: {{ (last .).size | quote }}}}
    {{- with (last .).storageClass }}
    storageClassName: {{ quote . }}
    {{- end }}
{{- end -}}

{{- define "magnetar.disruptionBudget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "magnetar.metadata" (append . (include "magnetar.componentName" .)) | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "magnetar.selector" . | nindent 6 }}
{{- end -}}

{{/* Returns the Service that gives each pod of a component its DNS name. Takes (root, component, ports). */}}
{{- define "magnetar.headlessService" -}}
{{- $component := initial . -}}
apiVersion: v1
kind: Service
metadata:
  {{- include "magnetar.metadata" (append $component (include "magnetar.componentName" $component)) | nindent 2 }}
spec:
  clusterIP: None
  # A process announces its name to its peers before the pod is ready, so the name must already resolve.
  publishNotReadyAddresses: true
  selector:
    {{- include "magnetar.selector" $component | nindent 4 }}
  ports:
    {{- toYaml (last .) | nindent 4 }}
{{- end -}}
