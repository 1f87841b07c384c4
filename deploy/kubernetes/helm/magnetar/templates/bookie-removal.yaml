{{- /*
Removes bookies safely when bookie.replicas is lowered. Helm changes the StatefulSet only after the first Job has drained
them. The second Job removes their identities; it fails and is restarted for as long as one of them still runs.
*/ -}}
{{- $removed := include "magnetar.removedBookies" . | fromJsonArray }}
{{- if $removed }}
{{- $bookies := list . "bookie" }}
{{- $component := list . "bookie-removal" }}
{{- $files := include "magnetar.files" $component | fromJson }}
{{- range $tool, $hook := dict "drain" "pre-upgrade" "forget" "post-upgrade" }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "magnetar.metadata" (append $component (printf "%s-%s" (include "magnetar.componentName" $bookies) $tool)) | nindent 2 }}
  annotations:
    helm.sh/hook: {{ $hook }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  # Each container can fail a few times while its bookie is stopping, and all failures count together.
  backoffLimit: {{ mul 6 (len $removed) }}
  template:
    metadata:
      labels:
        {{- include "magnetar.selector" $component | nindent 8 }}
    spec:
      restartPolicy: OnFailure
      {{- include "magnetar.podSettings" $bookies | nindent 6 }}
      {{- with pick ($.Values.bookie.affinity | default dict) "nodeAffinity" }}
      affinity: {{ toJson . }}
      {{- end }}
      containers:
        {{- range $removed }}
        - name: {{ $tool }}-{{ . }}
          {{- include "magnetar.image" $ | nindent 10 }}
          args:
            - bookie
            - {{ $tool }}
            - {{ include "magnetar.componentName" $bookies }}-{{ . }}.{{ include "magnetar.domain" $bookies }}:3181
            {{- include "magnetar.arguments" (include "magnetar.toolFlags" $ | fromJson) | nindent 12 }}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {memory: 1Gi}
          {{- with $files.mounts }}
          volumeMounts:
            {{- toYaml . | nindent 12 }}
          {{- end }}
        {{- end }}
      {{- with $files.volumes }}
      volumes:
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
{{- end }}
