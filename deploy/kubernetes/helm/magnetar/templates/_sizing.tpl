{{/*
Declares the size of each StatefulSet. With a controller, the chart renders only the limits, and the controller owns
spec.replicas, because it alone knows whether a bookie is drained. Each helper takes (root, component).
*/}}

{{/* Returns the limits and the targets of the brokers or the bookies. A missing target has the controller's default. */}}
{{- define "magnetar.limits" -}}
{{- $own := get (first .).Values (last .) -}}
{{- $autoscaling := $own.autoscaling | default dict -}}
{{- $limits := dict "min" $own.replicas "max" $own.replicas -}}
{{- if $autoscaling.enabled -}}
  {{- $limits = pick $autoscaling "diskPercent" "latencyMs" "forecastSeconds" "growAfterSeconds" "shrinkAfterSeconds" -}}
  {{- $_ := set $limits "min" (dig "minReplicas" $own.replicas $autoscaling) -}}
  {{- $_ := set $limits "max" (dig "maxReplicas" 8 $autoscaling) -}}
  {{- if $autoscaling.load -}}
    {{- $_ := set $limits "load" $autoscaling.load -}}
  {{- else if eq (last .) "broker" -}}
    {{- $cpu := dig "requests" "cpu" "" ($own.resources | default dict) | toString -}}
    {{- if not $cpu }}{{ fail "broker.autoscaling requires broker.autoscaling.load or broker.resources.requests.cpu" }}{{ end -}}
    {{- $cores := divf (trimSuffix "m" $cpu) (ternary 1000 1 (hasSuffix "m" $cpu)) -}}
    {{- /* One busy core is a load of 50. */ -}}
    {{- $_ := set $limits "load" (divf (mulf $cores 50 $autoscaling.cpuPercent) 100) -}}
  {{- end -}}
{{- end -}}
{{- toJson $limits -}}
{{- end -}}

{{/* Returns the number of pods that a StatefulSet should run now, or of those that it has left behind if it was deleted. */}}
{{- define "magnetar.liveReplicas" -}}
{{- $namespace := (first .).Release.Namespace -}}
{{- $name := include "magnetar.setName" . -}}
{{- $count := 0 -}}
{{- with lookup "apps/v1" "StatefulSet" $namespace $name -}}
  {{- $count = .spec.replicas -}}
{{- else -}}
  {{- range (lookup "v1" "Pod" $namespace "").items -}}
    {{- if regexMatch (printf "^%s-[0-9]+$" $name) .metadata.name -}}
      {{- $count = max $count (trimPrefix (print $name "-") .metadata.name | add1) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- int $count -}}
{{- end -}}

{{/*
Returns spec.replicas of the brokers or the bookies, or nothing if the manifest leaves it to the controller.

Kubernetes resets the field to 1 when it disappears from a manifest. If Helm's last manifest had it, this one therefore
repeats the live number. With server-side apply, that ends once the controller owns the field too. A client-side merge knows
no owners, so there it never ends. take-over.yaml covers rollbacks of such a release, and tools that cannot look anything up.
*/}}
{{- define "magnetar.replicas" -}}
{{- $root := first . -}}
{{- if not (include "magnetar.hasController" $root) -}}
  {{- (get $root.Values (last .)).replicas | int -}}
{{- else -}}
  {{- $installed := lookup "apps/v1" "StatefulSet" $root.Release.Namespace (include "magnetar.setName" .) -}}
  {{- $wasOmitted := dig "metadata" "annotations" "magnetar.io/replicas-omitted" "" $installed -}}
  {{- $isClaimed := false -}}
  {{- range dig "metadata" "managedFields" list $installed -}}
    {{- if and (eq .manager "magnetar-controller") (hasKey (dig "fieldsV1" "f:spec" dict .) "f:replicas") }}{{ $isClaimed = true }}{{ end -}}
  {{- end -}}
  {{- if not (or $wasOmitted (and $isClaimed (include "magnetar.usesServerSideApply" .))) -}}
    {{- $live := include "magnetar.liveReplicas" . -}}
    {{- if or $installed (ne $live "0") }}{{ $live }}{{ end -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* Returns the metadata of a StatefulSet, which tells the controller what to do with it. Takes (root, component, replicas). */}}
{{- define "magnetar.setMetadata" -}}
{{- $root := first . -}}
{{- $component := initial . -}}
{{- $role := last $component -}}
{{- $metadata := include "magnetar.metadata" (append $component (include "magnetar.setName" $component)) | fromYaml -}}
{{- $annotations := include "magnetar.keepPool" $component | fromJson -}}
{{- with $root.Pool }}{{ $_ := set $annotations "magnetar.io/pool" . }}{{ end -}}
{{- if include "magnetar.hasController" $root -}}
  {{- $_ := set $metadata.labels "magnetar.io/controller" (include "magnetar.name" $root) -}}
  {{- $_ := set $annotations "magnetar.io/role" $role -}}
  {{- if not (last .) }}{{ $_ := set $annotations "magnetar.io/replicas-omitted" "true" }}{{ end -}}
  {{- if ne $role "etcd" }}{{ $_ := set $annotations "magnetar.io/sizing" (include "magnetar.limits" $component) }}{{ end -}}
  {{- if ne $role "broker" -}}
    {{- $sizes := dict -}}
    {{- range $name, $volume := include "magnetar.volumes" $component | fromJson }}{{ $_ := set $sizes $name $volume.size }}{{ end -}}
    {{- $_ := set $annotations "magnetar.io/volumes" (toJson $sizes) -}}
  {{- end -}}
  {{- if eq $role "bookie" -}}
    {{- $_ := set $annotations "magnetar.io/bookie-id" (printf "{pod}.%s:3181" (include "magnetar.domain" $component)) -}}
    {{- with $root.Values.bookie.ledgers.sizeMax }}{{ $_ := set $annotations "magnetar.io/ledgers-size-max" . }}{{ end -}}
  {{- end -}}
{{- end -}}
{{- with $annotations }}{{ $_ := set $metadata "annotations" . }}{{ end -}}
{{- toYaml $metadata -}}
{{- end -}}
