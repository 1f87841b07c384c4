{{/* Returns the spec of a pod that runs `magnetar bookie rollout`. Takes (root, further flags). */}}
{{- define "magnetar.rolloutPod" -}}
{{- $root := first . -}}
{{- $component := list $root "rollout" -}}
{{- $own := $root.Values.rollout | default dict -}}
{{- $files := include "magnetar.files" $component | fromJson -}}
{{- $flags := merge (dict "log-format" $root.Values.logFormat) (last .) (include "magnetar.toolFlags" $root | fromJson) -}}
{{- $_ := set $flags "bookies" (include "magnetar.componentName" (list $root "bookie")) -}}
{{- $_ := set $flags "brokers" (include "magnetar.componentName" (list $root "broker")) -}}
{{- if not $root.Values.etcd.endpoints -}}
  {{- $_ := set $flags "etcd" (include "magnetar.componentName" (list $root "etcd")) -}}
{{- end -}}
{{- $container := include "magnetar.image" $root | fromYaml -}}
{{- with $own.image }}{{ $_ := set $container "image" . }}{{ end -}}
{{ include "magnetar.podSettings" $component }}
{{- with $own.affinity }}
affinity: {{ toJson . }}
{{- end }}
containers:
  - name: rollout
    {{- toYaml $container | nindent 4 }}
    args:
      - bookie
      - rollout
      {{- include "magnetar.arguments" $flags | nindent 6 }}
    resources: {{ $own.resources | default dict | toJson }}
    {{- with $files.mounts }}
    volumeMounts:
      {{- toYaml . | nindent 6 }}
    {{- end }}
{{- with $files.volumes }}
volumes:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}
