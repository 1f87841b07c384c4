{{- /* `helm test` waits until the controller has applied the values, and then shows whether the upgrade is finalised. */ -}}
{{- $component := list . "test" }}
{{- if include "magnetar.hasController" . }}
apiVersion: v1
kind: Pod
metadata:
  {{- include "magnetar.metadata" (append $component (include "magnetar.componentName" (list . "test-rollout"))) | nindent 2 }}
  annotations: {helm.sh/hook: test, helm.sh/hook-weight: "1"}
spec:
  restartPolicy: Never
  {{- include "magnetar.controllerPod" (list . (dict "wait" true)) | nindent 2 }}
{{- end }}
{{- if include "magnetar.canShowUpgrade" . }}
{{- $role := include "magnetar.server" . }}
{{- $flags := include "magnetar.adminFlags" . | fromJson }}
{{- $secrets := dict }}
{{- if .Values.tls.enabled }}{{ $_ := set $secrets "tls" (include "magnetar.tlsSecret" .) }}{{ end }}
{{- if include "magnetar.generatesForServers" . }}
  {{- $_ := set $secrets "credentials" (include "magnetar.credentialsSecret" (list . "admin")) }}
{{- end }}
{{- if and .Values.auth.enabled (eq $role "standalone") }}
  {{- $_ := set $secrets "token" .Values.serviceMonitor.tokenSecretName }}
  {{- $_ := set $flags "token-file" "/etc/magnetar/token/token" }}
{{- end }}
---
apiVersion: v1
kind: Pod
metadata:
  {{- include "magnetar.metadata" (append $component (include "magnetar.componentName" (list . "test-upgrade"))) | nindent 2 }}
  annotations: {helm.sh/hook: test, helm.sh/hook-weight: "2"}
spec:
  restartPolicy: Never
  {{- include "magnetar.podSettings" (list . $role) | nindent 2 }}
  {{- with pick ((get .Values $role).affinity | default dict) "nodeAffinity" }}
  affinity: {{ toJson . }}
  {{- end }}
  containers:
    - name: upgrade-status
      {{- include "magnetar.image" . | nindent 6 }}
      args:
        - admin
        - upgrade
        - status
        {{- include "magnetar.arguments" $flags | nindent 8 }}
      resources:
        requests: {cpu: 10m, memory: 64Mi}
        limits: {memory: 256Mi}
  {{- with $secrets }}
      volumeMounts:
        {{- range $name, $_ := . }}
        - {name: {{ $name }}, mountPath: /etc/magnetar/{{ $name }}, readOnly: true}
        {{- end }}
  volumes:
    {{- range $name, $secret := . }}
    - {name: {{ $name }}, secret: {secretName: {{ quote $secret }}}}
    {{- end }}
  {{- end }}
{{- end }}
