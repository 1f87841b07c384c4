{{/*
Says which credentials the chart generates, and describes the pod that does so. The templates themselves generate nothing,
so each rendering gives the same objects. A helper whose name is a statement returns a non-empty text if that is true.
*/}}

{{/* Brokers, bookies and a standalone get generated credentials, unless the values bring others or turn them off. */}}
{{- define "magnetar.generatesForServers" -}}
{{- if not (or .Values.insecure .Values.tls.enabled .Values.auth.enabled) }}true{{ end -}}
{{- end -}}

{{- define "magnetar.generatesForEtcd" -}}
{{- if and (eq .Values.mode "cluster") (not (or .Values.insecure .Values.etcd.endpoints .Values.etcd.tlsSecretName)) }}true{{ end -}}
{{- end -}}

{{- define "magnetar.hasTls" -}}
{{- if or .Values.tls.enabled (include "magnetar.generatesForServers" .) }}true{{ end -}}
{{- end -}}

{{- define "magnetar.hasAuth" -}}
{{- if or .Values.auth.enabled (include "magnetar.generatesForServers" .) }}true{{ end -}}
{{- end -}}

{{/* Returns the Secret in which `magnetar credentials` stores a component's or a client's folder. Takes (root, its name). */}}
{{- define "magnetar.credentialsSecret" -}}
{{- $prefix := print (include "magnetar.name" (first .)) "-" -}}
{{- $prefix }}{{ trimPrefix $prefix (last .) }}-credentials
{{- end -}}

{{/* Returns the Secret with the certificate of etcd's members, or nothing if etcd has no TLS. */}}
{{- define "magnetar.etcdSecret" -}}
{{- if include "magnetar.generatesForEtcd" . -}}
  {{- include "magnetar.credentialsSecret" (list . "etcd") -}}
{{- else -}}
  {{- .Values.etcd.tlsSecretName -}}
{{- end -}}
{{- end -}}

{{/* Servers and tools need that Secret too, unless etcd accepts their own generated certificates. */}}
{{- define "magnetar.mountsEtcdSecret" -}}
{{- if or .Values.etcd.tlsSecretName (and (include "magnetar.generatesForEtcd" .) (not (include "magnetar.generatesForServers" .))) }}true{{ end -}}
{{- end -}}

{{/* Returns the role for which the chart generates Prometheus's certificate, or nothing. */}}
{{- define "magnetar.prometheusRole" -}}
{{- $monitor := .Values.serviceMonitor -}}
{{- if and $monitor.enabled (include "magnetar.generatesForServers" .) (not (or $monitor.tokenSecretName $monitor.certificateSecretName)) -}}
prometheus
{{- end -}}
{{- end -}}

{{/* Returns the roles, other than admin, that get a client certificate. */}}
{{- define "magnetar.clientRoles" -}}
{{- $roles := dig "clients" list (.Values.credentials | default dict) -}}
{{- append $roles (include "magnetar.prometheusRole" .) | compact | uniq | toJson -}}
{{- end -}}

{{/* Returns the components that get a generated certificate. The first is the default host of the clients' folders. */}}
{{- define "magnetar.certifiedComponents" -}}
{{- $components := list -}}
{{- if include "magnetar.generatesForServers" . -}}
  {{- $components = ternary (list "broker" "bookie") (list "standalone") (eq .Values.mode "cluster") -}}
{{- end -}}
{{- if include "magnetar.generatesForEtcd" . }}{{ $components = append $components "etcd" }}{{ end -}}
{{- toJson $components -}}
{{- end -}}

{{/* Returns the names in a component's certificate. The wildcard covers any number of pods. Takes (root, component). */}}
{{- define "magnetar.certifiedNames" -}}
{{- $root := first . -}}
{{- $name := include "magnetar.componentName" . -}}
{{- $names := list $name (print "*." (include "magnetar.domain" .)) -}}
{{- if eq (last .) (include "magnetar.server" $root) -}}
  {{- $names = concat $names (include "magnetar.allServiceNames" $root | fromJsonArray) $root.Values.tls.extraDnsNames -}}
  {{- if $root.Values.external.enabled -}}
    {{- range until (include "magnetar.serversMax" $root | int) -}}
      {{- $names = append $names (include "magnetar.externalHost" (list $root .)) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- uniq $names | join "," -}}
{{- end -}}

{{/* Returns an account that may use only the Secrets with the credentials. Takes (root, name, verbs, annotations). */}}
{{- define "magnetar.credentialsAccount" -}}
{{- $root := first . -}}
{{- $name := include "magnetar.componentName" (list $root (index . 1)) -}}
{{- $metadata := include "magnetar.metadata" (list $root "credentials" $name) | fromYaml -}}
{{- with last . }}{{ $_ := set $metadata "annotations" . }}{{ end -}}
{{- $secrets := list -}}
{{- range concat (list "authority" "admin") (include "magnetar.certifiedComponents" $root | fromJsonArray) (include "magnetar.clientRoles" $root | fromJsonArray) -}}
  {{- $secrets = append $secrets (include "magnetar.credentialsSecret" (list $root .)) -}}
{{- end -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- toYaml $metadata | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- toYaml $metadata | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    verbs: {{ index . 2 | toJson }}
    resourceNames: {{ toJson $secrets }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- toYaml $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote $root.Release.Namespace }}}
{{- end -}}

{{/*
Returns the template of a pod that runs `magnetar credentials` once for each step, in order.
Takes (root, name of the account, steps). A step is a list of a verb and its arguments.
*/}}
{{- define "magnetar.credentialsPod" -}}
{{- $root := first . -}}
{{- $server := list $root (include "magnetar.server" $root) -}}
{{- $settings := include "magnetar.podSettings" $server | fromYaml -}}
{{- $_ := set $settings "automountServiceAccountToken" true -}}
{{- $_ := set $settings "serviceAccountName" (include "magnetar.componentName" (initial .)) -}}
{{- with pick ((get $root.Values (last $server)).affinity | default dict) "nodeAffinity" }}{{ $_ := set $settings "affinity" . }}{{ end -}}
{{- $containers := list -}}
{{- range $index, $step := last . -}}
  {{- $container := include "magnetar.image" $root | fromYaml -}}
  {{- $_ := set $container "name" (ternary (first $step) (printf "%s-%d" (first $step) $index) (eq $index 0)) -}}
  {{- $flag := print "--kubernetes-secrets=" (include "magnetar.name" $root) -}}
  {{- $_ := set $container "args" (concat (list "credentials" (first $step) "/scratch") (rest $step) (list $flag)) -}}
  {{- $_ := set $container "resources" (dict "requests" (dict "cpu" "10m" "memory" "64Mi") "limits" (dict "memory" "256Mi")) -}}
  {{- $_ := set $container "volumeMounts" (list (dict "name" "scratch" "mountPath" "/scratch")) -}}
  {{- $containers = append $containers $container -}}
{{- end -}}
metadata:
  labels:
    {{- include "magnetar.selector" (list $root "credentials") | nindent 4 }}
spec:
  # A failed pod stays, so that its log can be read.
  restartPolicy: Never
  {{- toYaml $settings | nindent 2 }}
  {{- with initial $containers }}
  initContainers:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  containers:
    {{- list (last $containers) | toYaml | nindent 4 }}
  # The authority's key is never written to a node's disk.
  volumes:
    - {name: scratch, emptyDir: {medium: Memory}}
{{- end -}}
