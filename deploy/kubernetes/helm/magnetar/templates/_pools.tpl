{{/*
Pools. The objects of a pool are rendered with a root context of their own, in which `.Pool` is the pool's name and its
sections override `broker` and `bookie`. The real root context stands for the pool `default`, and has no `.Pool`.
*/}}

{{/* Stores the root context of each pool that has a component under the key "all" of a map. Takes (root, component, map). */}}
{{- define "magnetar.collectPools" -}}
{{- $root := first . -}}
{{- $component := index . 1 -}}
{{- $roots := list $root -}}
{{- range $name, $pool := $root.Values.pools -}}
  {{- if kindIs "map" (get ($pool | default dict) $component) -}}
    {{- $values := mergeOverwrite (toJson $root.Values | fromJson) (deepCopy $pool) -}}
    {{- $roots = append $roots (dict "Pool" $name "Values" $values "Release" $root.Release "Chart" $root.Chart "Capabilities" $root.Capabilities) -}}
  {{- end -}}
{{- end -}}
{{- $_ := set (last .) "all" $roots -}}
{{- end -}}

{{/* Returns the name of a component's StatefulSet. Takes (root, component). */}}
{{- define "magnetar.setName" -}}
{{- include "magnetar.componentName" . }}{{ with (first .).Pool }}-{{ . }}{{ end -}}
{{- end -}}

{{/*
Returns the labels that identify a component's pods in one pool. Takes (root, component).
The selectors of the pool `default` cannot be changed, so the pods of other pools differ from them in the application's name.
*/}}
{{- define "magnetar.poolSelector" -}}
{{- $labels := include "magnetar.selector" . | fromYaml -}}
{{- with (first .).Pool }}{{ $labels = merge (dict "app.kubernetes.io/name" "magnetar-pool" "magnetar.io/pool" .) $labels }}{{ end -}}
{{- toYaml $labels -}}
{{- end -}}

{{/* Returns a label selector that matches the pods of all pools. Takes the labels of the pool `default`. */}}
{{- define "magnetar.inAnyPool" -}}
{{- $name := dict "key" "app.kubernetes.io/name" "operator" "In" "values" (list "magnetar" "magnetar-pool") -}}
{{- dict "matchLabels" (omit . $name.key) "matchExpressions" (list $name) | toJson -}}
{{- end -}}

{{/*
Returns the annotations that keep a pool's bookies when a rollback or a tool that prunes drops the pool. Takes (root, component).
`helm upgrade` refuses that, but these never see the live objects.
*/}}
{{- define "magnetar.keepPool" -}}
{{- $annotations := dict -}}
{{- if and (first .).Pool (eq (last .) "bookie") -}}
  {{- $annotations = dict "helm.sh/resource-policy" "keep" "argocd.argoproj.io/sync-options" "Prune=false" -}}
{{- end -}}
{{- toJson $annotations -}}
{{- end -}}

{{/* Returns the DNS names of the Services for the clients of all pools. */}}
{{- define "magnetar.allServiceNames" -}}
{{- $pools := dict -}}
{{- include "magnetar.collectPools" (list . "broker" $pools) -}}
{{- $names := list -}}
{{- range $pools.all }}{{ $names = concat $names (include "magnetar.serviceNames" . | fromJsonArray) }}{{ end -}}
{{- toJson $names -}}
{{- end -}}
