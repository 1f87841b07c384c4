{{- /* Rejects sizes and pools that cannot work, and changes that would stop a bookie that is not drained. */ -}}
{{- $hasController := include "magnetar.hasController" . }}
{{- $isCluster := eq .Values.mode "cluster" }}
{{- if and .Values.pools (not $isCluster) }}
  {{- fail "pools requires mode cluster" }}
{{- end }}

{{- $declared := list }}
{{- range $role := ternary (list "broker" "bookie") list $isCluster }}
  {{- $pools := dict }}
  {{- include "magnetar.collectPools" (list $ $role $pools) }}
  {{- range $root := $pools.all }}
    {{- $component := list $root $role }}
    {{- $name := include "magnetar.setName" $component }}
    {{- $own := get $root.Values $role }}
    {{- $path := ternary $role (printf "pools.%s.%s" $root.Pool $role) (empty $root.Pool) }}
    {{- $limits := include "magnetar.limits" $component | fromJson }}
    {{- $isAutomatic := ($own.autoscaling | default dict).enabled }}
    {{- $declared = append $declared $name }}

    {{- if gt (len $name) 52 }}
      {{- fail (printf "the name %s must have at most 52 characters; choose a shorter name for the pool" $name) }}
    {{- end }}
    {{- if gt (int $limits.min) (int $limits.max) }}
      {{- fail (printf "%s.autoscaling.minReplicas must not be greater than maxReplicas" $path) }}
    {{- end }}
    {{- if and (not $root.Pool) (not $limits.min) }}
      {{- fail (printf "%s.replicas must be at least 1" $path) }}
    {{- end }}
    {{- if and $isAutomatic (not $hasController) }}
      {{- fail (printf "%s.autoscaling requires the controller; set rollout.enabled" $path) }}
    {{- end }}
    {{- if and $root.Pool (eq $role "broker") $.Values.external.enabled }}
      {{- fail (printf "%s cannot be combined with external.enabled, because the chart gives external addresses only to the brokers of the pool default" $path) }}
    {{- end }}

    {{- if eq $role "bookie" }}
      {{- $ensemble := get $root.Values.broker.settings "ensemble" | default 3 | int }}
      {{- if and $limits.max (lt (int $limits.min) $ensemble) }}
        {{- fail (printf "%s.%s must be at least the ensemble size, which is %d; to run fewer bookies, lower ensemble, write-quorum and ack-quorum in broker.settings" $path (ternary "replicas" "autoscaling.minReplicas" (not $isAutomatic)) $ensemble) }}
      {{- end }}
      {{- if and $own.zonesAsRacks (not $own.podsHaveZoneLabel) (semverCompare "<1.35.0-0" $.Capabilities.KubeVersion.Version) }}
        {{- fail (printf "%s.zonesAsRacks requires Kubernetes 1.35, which gives each pod its node's zone label; if something else does that, set bookie.podsHaveZoneLabel" $path) }}
      {{- end }}
      {{- with $own.ledgers.sizeMax }}
        {{- if not $hasController }}
          {{- fail (printf "%s.ledgers.sizeMax requires the controller; set rollout.enabled" $path) }}
        {{- end }}
        {{- if lt (include "magnetar.bytes" . | int64) (include "magnetar.bytes" $own.ledgers.size | int64) }}
          {{- fail (printf "%s.ledgers.sizeMax must not be less than its size" $path) }}
        {{- end }}
      {{- end }}
      {{- if not $hasController }}
        {{- $drained := $own.drained | default list }}
        {{- /* A tool that cannot look up the live size may still set previousReplicas, and expect a drain. */}}
        {{- range untilStep (int $own.replicas) (max (include "magnetar.liveReplicas" $component) $own.previousReplicas | int) 1 }}
          {{- if not (has (printf "%s-%d" $name .) $drained) }}
            {{- fail (printf "this change would stop %s-%d, and no controller drains it; run `magnetar bookie drain` for it, and then add its name to bookie.drained" $name .) }}
          {{- end }}
        {{- end }}
        {{- range until (int $own.replicas) }}
          {{- if has (printf "%s-%d" $name .) $drained }}
            {{- fail (printf "bookie.drained has %s-%d, which is to run and store data; remove it from the list" $name .) }}
          {{- end }}
        {{- end }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}

{{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items }}
  {{- $isOwn := eq (dig "annotations" "meta.helm.sh/release-name" "" .metadata) $.Release.Name }}
  {{- $labels := .spec.selector.matchLabels | default dict }}
  {{- $hasBookies := and (hasPrefix "magnetar" (get $labels "app.kubernetes.io/name")) (eq (get $labels "app.kubernetes.io/component") "bookie") .spec.replicas }}
  {{- if and $isOwn $hasBookies (not (has .metadata.name $declared)) }}
    {{- with get $labels "magnetar.io/pool" }}
      {{- fail (printf "the pool %s still has bookies, and the values lack it; set pools.%s.bookie.replicas to 0, and remove the pool once they are gone" . .) }}
    {{- end }}
    {{- fail (printf "this change of mode or fullnameOverride would stop all bookies; if you want that, first delete the StatefulSet %s" .metadata.name) }}
  {{- end }}
{{- end }}
