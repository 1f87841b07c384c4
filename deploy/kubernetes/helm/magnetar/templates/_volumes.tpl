{{/*
Volume claims. Kubernetes rejects any change to the volumeClaimTemplates of a StatefulSet, so an upgrade keeps their
sizes. The controller grows the claims themselves, and without one the notes have the commands for that.
*/}}

{{/* Returns a map from the name of each volume of a component to its values. Takes (root, component). */}}
{{- define "magnetar.volumes" -}}
{{- $own := get (first .).Values (last .) -}}
{{- ternary (pick $own "journal" "ledgers") (dict "data" $own.storage) (eq (last .) "bookie") | toJson -}}
{{- end -}}

{{/* Returns the number of bytes in a quantity such as 10Gi. */}}
{{- define "magnetar.bytes" -}}
{{- $units := dict "m" 1e-3 "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15
      "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 "Pi" 1125899906842624 -}}
{{- $number := regexFind "^[0-9.]+" . -}}
{{- mulf $number (get $units (trimPrefix $number .)) | int64 -}}
{{- end -}}

{{/* Returns the items of a component's volumeClaimTemplates. Takes (root, component). */}}
{{- define "magnetar.claims" -}}
{{- $component := last . -}}
{{- $installed := lookup "apps/v1" "StatefulSet" (first .).Release.Namespace (include "magnetar.setName" .) -}}
{{- $claims := list -}}
{{- range $name, $volume := include "magnetar.volumes" . | fromJson -}}
  {{- $size := $volume.initialSize | default $volume.size -}}
  {{- range dig "spec" "volumeClaimTemplates" list $installed -}}
    {{- if eq .metadata.name $name }}{{ $size = .spec.resources.requests.storage }}{{ end -}}
  {{- end -}}
  {{- if lt (include "magnetar.bytes" $volume.size | int64) (include "magnetar.bytes" $size | int64) -}}
    {{- fail (printf "the size of the %s volume %q must be at least %s, because a volume cannot shrink" $component $name $size) -}}
  {{- end -}}
  {{- $spec := dict "accessModes" (list "ReadWriteOnce") "resources" (dict "requests" (dict "storage" $size)) -}}
  {{- with $volume.storageClass }}{{ $_ := set $spec "storageClassName" . }}{{ end -}}
  {{- $claims = append $claims (dict "metadata" (dict "name" $name) "spec" $spec) -}}
{{- end -}}
{{- toYaml $claims -}}
{{- end -}}

{{/* Returns the "name" and the wanted "size" of each claim that is too small, or that will be when it is created. */}}
{{- define "magnetar.claimsToGrow" -}}
{{- $pools := dict -}}
{{- $sets := list (list . "standalone" 1) -}}
{{- if eq .Values.mode "cluster" -}}
  {{- $sets = list (list . "etcd" (ternary .Values.etcd.replicas 0 (empty .Values.etcd.endpoints))) -}}
  {{- include "magnetar.collectPools" (list . "bookie" $pools) -}}
  {{- range $pools.all }}{{ $sets = append $sets (list . "bookie" .Values.bookie.replicas) }}{{ end -}}
{{- end -}}
{{- $claims := list -}}
{{- range $set := $sets -}}
  {{- $component := initial $set -}}
  {{- $volumes := include "magnetar.volumes" $component | fromJson -}}
  {{- range $template := include "magnetar.claims" $component | fromYamlArray -}}
    {{- $wanted := (get $volumes $template.metadata.name).size -}}
    {{- range until (last $set | int) -}}
      {{- $name := printf "%s-%s-%d" $template.metadata.name (include "magnetar.setName" $component) . -}}
      {{- $claim := lookup "v1" "PersistentVolumeClaim" $.Release.Namespace $name | default $template -}}
      {{- if lt (include "magnetar.bytes" $claim.spec.resources.requests.storage | int64) (include "magnetar.bytes" $wanted | int64) -}}
        {{- $claims = append $claims (dict "name" $name "size" $wanted) -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- toJson $claims -}}
{{- end -}}
