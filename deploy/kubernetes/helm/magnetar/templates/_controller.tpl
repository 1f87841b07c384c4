{{/* Returns the spec of a pod that runs `magnetar controller`. Takes (root, further flags). */}}
{{- define "magnetar.controllerPod" -}}
{{- $root := first . -}}
{{- $component := list $root "controller" -}}
{{- $own := $root.Values.rollout | default dict -}}
{{- $files := include "magnetar.files" $component | fromJson -}}
{{- $flags := merge (dict "log-format" $root.Values.logFormat) (last .) (include "magnetar.toolFlags" $root | fromJson) -}}
{{- $_ := set $flags "selector" (print "magnetar.io/controller=" (include "magnetar.name" $root)) -}}
{{- $container := include "magnetar.image" $root | fromYaml -}}
{{- with $own.image }}{{ $_ := set $container "image" . }}{{ end -}}
{{ include "magnetar.podSettings" $component }}
{{- with $own.affinity }}
affinity: {{ toJson . }}
{{- end }}
containers:
  - name: controller
    {{- toYaml $container | nindent 4 }}
    args:
      - controller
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
