{{/* The parts that the pods and StatefulSets of all components share. Each helper takes (root, component) unless it says otherwise. */}}

{{/* Returns the section of the values that configures a component. Takes the component. */}}
{{- define "magnetar.section" -}}
{{- ternary "rollout" . (eq . "controller") -}}
{{- end -}}

{{- define "magnetar.podMetadata" -}}
{{- $root := first . -}}
{{- $component := last . -}}
{{- $own := get $root.Values (include "magnetar.section" $component) | default dict -}}
{{- $annotations := dict -}}
{{- /* Scraping by annotation cannot use credentials or a certificate authority. */ -}}
{{- if not (or (has $component (list "etcd" "controller")) (include "magnetar.hasTls" $root) $root.Values.auth.enabled $root.Values.serviceMonitor.enabled) -}}
  {{- $annotations = dict "prometheus.io/scrape" "true" "prometheus.io/port" (ternary "8000" "8080" (eq $component "bookie")) -}}
  {{- if ne $component "bookie" }}{{ $_ := set $annotations "prometheus.io/path" "/metrics/" }}{{ end -}}
{{- end -}}
{{- if and $root.Values.external.enabled (eq $component (include "magnetar.server" $root)) -}}
  {{- /* A change of the addresses restarts the brokers. A change of their number does not. */ -}}
  {{- $_ := set $annotations "checksum/external" (include "magnetar.externalConfig" (list $root 0) | sha256sum) -}}
{{- end -}}
labels:
  {{- merge (include "magnetar.poolSelector" . | fromYaml) ($own.podLabels | default dict) | toYaml | nindent 2 }}
{{- with merge (dict) ($own.podAnnotations | default dict) $annotations }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* Returns the fields of a pod that concern security and the choice of nodes. */}}
{{- define "magnetar.podSettings" -}}
{{- $root := first . -}}
{{- $component := last . -}}
{{- $values := $root.Values -}}
{{- $own := get $values (include "magnetar.section" $component) | default dict -}}
{{- $account := "" -}}
{{- if eq $component "controller" -}}
  {{- $account = include "magnetar.componentName" . -}}
  {{- $own = deepCopy $own -}}
  {{- range $field, $value := pick $values.broker "nodeSelector" "tolerations" -}}
    {{- if not (hasKey $own $field) }}{{ $_ := set $own $field $value }}{{ end -}}
  {{- end -}}
{{- else if eq $component (include "magnetar.server" $root) -}}
  {{- $account = include "magnetar.serviceAccount" $root -}}
{{- end -}}
automountServiceAccountToken: {{ eq $component "controller" }}
{{- with $account }}
serviceAccountName: {{ quote . }}
{{- end }}
enableServiceLinks: false
securityContext: {{ toJson $values.podSecurityContext }}
{{- with $values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- range $field, $value := pick $own "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ $field }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end -}}

{{/* Returns the fields of a pod that spread a component over nodes and zones, together with its own affinity. */}}
{{- define "magnetar.spread" -}}
{{- $own := get (first .).Values (last .) -}}
{{- $selector := dict "matchLabels" (include "magnetar.poolSelector" . | fromYaml) -}}
{{- $rule := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector -}}
{{- if eq $own.antiAffinity "preferred" }}{{ $rule = dict "weight" 100 "podAffinityTerm" $rule }}{{ end -}}
{{- $affinity := $own.affinity | default dict | deepCopy -}}
{{- $antiAffinity := $affinity.podAntiAffinity | default dict -}}
{{- $field := print $own.antiAffinity "DuringSchedulingIgnoredDuringExecution" -}}
{{- $_ := set $antiAffinity $field (append (get $antiAffinity $field | default list) $rule) -}}
affinity: {{ set $affinity "podAntiAffinity" $antiAffinity | toJson }}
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
{{- $own := get $values (include "magnetar.section" $component) | default dict -}}
{{- $secrets := dict -}}
{{- if has $component (list "broker" "bookie" "standalone") -}}
  {{- if $values.tls.enabled }}{{ $_ := set $secrets "tls" (include "magnetar.tlsSecret" $root) }}{{ end -}}
  {{- $_ := set $secrets "auth" $values.auth.secretName -}}
{{- end -}}
{{- if and (include "magnetar.generatesForServers" $root) (ne $component "etcd") -}}
  {{- $owner := ternary $component "bookie" (eq $component (include "magnetar.server" $root)) -}}
  {{- $_ := set $secrets "credentials" (include "magnetar.credentialsSecret" (list $root $owner)) -}}
{{- end -}}
{{- if ne $component "standalone" -}}
  {{- if or (eq $component "etcd") (include "magnetar.mountsEtcdSecret" $root) -}}
    {{- $_ := set $secrets "etcd-tls" (include "magnetar.etcdSecret" $root) -}}
  {{- end -}}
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

{{/*
Returns the probes of a container. Takes (root, component, port, path for readiness, path for liveness).
The path for liveness must not depend on other pods, or an outage of etcd would restart every server.
*/}}
{{- define "magnetar.probes" -}}
{{- $own := (get (first .).Values (index . 1)).livenessProbe | default dict -}}
{{- $port := index . 2 -}}
{{- $request := dict "path" (last .) "port" $port -}}
readinessProbe:
  httpGet: {path: {{ index . 3 | quote }}, port: {{ $port }}}
  periodSeconds: 5
{{- if dig "enabled" true $own }}
{{- $defaults := dict "httpGet" $request "periodSeconds" 10 "timeoutSeconds" 5 "failureThreshold" 6 }}
livenessProbe: {{ merge (omit $own "enabled") $defaults | toJson }}
# A start has no time limit, because a restart shortens neither the wait for etcd nor the replay of a journal.
startupProbe: {{ dict "httpGet" $request "periodSeconds" 2 "timeoutSeconds" 5 "failureThreshold" 2147483647 | toJson }}
{{- end }}
{{- end -}}

{{/* Returns rollout.minReadySeconds, which `helm upgrade --reuse-values` from an older chart leaves unset. */}}
{{- define "magnetar.minReadySeconds" -}}
{{- dig "minReadySeconds" 35 (.Values.rollout | default dict) | int -}}
{{- end -}}

{{/* Returns a non-empty text if Helm changes a component's existing StatefulSet with server-side apply. */}}
{{- define "magnetar.usesServerSideApply" -}}
{{- $root := first . -}}
{{- $installed := lookup "apps/v1" "StatefulSet" $root.Release.Namespace (include "magnetar.setName" .) -}}
{{- if not (hasPrefix "v3." $root.Capabilities.HelmVersion.Version) -}}
  {{- range dig "metadata" "managedFields" list $installed -}}
    {{- if and (eq .operation "Apply") (dig "fieldsV1" "f:spec" "f:template" "" .) }}true{{ end -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/*
Returns the update strategies with which a component's StatefulSet is applied, one after the other.
With OnDelete, the controller deletes each outdated pod when that is safe.

OnDelete forbids the field rollingUpdate, which Kubernetes has added to a StatefulSet that had no strategy. Server-side apply
removes only fields that it has set before, so such a StatefulSet is first applied with a partition that restarts no pod.
*/}}
{{- define "magnetar.updateStrategies" -}}
{{- $root := first . -}}
{{- $strategies := list dict -}}
{{- if include "magnetar.hasController" $root -}}
  {{- $strategies = list (dict "type" "OnDelete" "rollingUpdate" nil) -}}
  {{- $installed := lookup "apps/v1" "StatefulSet" $root.Release.Namespace (include "magnetar.setName" .) -}}
  {{- if and (include "magnetar.usesServerSideApply" .) (dig "spec" "updateStrategy" "rollingUpdate" dict $installed) -}}
    {{- $strategies = prepend $strategies (dict "type" "RollingUpdate" "rollingUpdate" (dict "partition" 100000)) -}}
  {{- end -}}
{{- end -}}
{{- toJson $strategies -}}
{{- end -}}

{{- define "magnetar.disruptionBudget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "magnetar.metadata" (append . (include "magnetar.setName" .)) | nindent 2 }}
  {{- with include "magnetar.keepPool" . | fromJson }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "magnetar.poolSelector" . | nindent 6 }}
{{- end -}}

{{/* Returns a policy that admits the release's own pods, and others only by further rules. Takes (root, component, rules). */}}
{{- define "magnetar.networkPolicy" -}}
{{- $component := initial . -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "magnetar.metadata" (append $component (include "magnetar.componentName" $component)) | nindent 2 }}
spec:
  {{- $labels := include "magnetar.selector" $component | fromYaml }}
  podSelector: {{ include "magnetar.inAnyPool" $labels }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {{ include "magnetar.inAnyPool" (omit $labels "app.kubernetes.io/component") }}
    {{- range last . }}
    - {{ toJson . }}
    {{- end }}
{{- end -}}

{{/*
Returns the Service that gives each pod of a component its DNS name. Takes (root, component, ports).
All pools share it, so that the certificates and the ServiceMonitors cover them. Bookies can outlive their pool's values.
*/}}
{{- define "magnetar.headlessService" -}}
{{- $component := initial . -}}
{{- $selector := include "magnetar.selector" $component | fromYaml -}}
{{- if or (eq (last $component) "bookie") (and (eq (last $component) "broker") (first .).Values.pools) -}}
  {{- $selector = omit $selector "app.kubernetes.io/name" -}}
{{- end -}}
apiVersion: v1
kind: Service
metadata:
  {{- include "magnetar.metadata" (append $component (include "magnetar.componentName" $component)) | nindent 2 }}
spec:
  clusterIP: None
  # A process announces its name to its peers before the pod is ready, so the name must already resolve.
  publishNotReadyAddresses: true
  selector:
    {{- toYaml $selector | nindent 4 }}
  ports:
    {{- toYaml (last .) | nindent 4 }}
{{- end -}}
