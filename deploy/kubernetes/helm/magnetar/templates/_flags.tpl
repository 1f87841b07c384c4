{{/* Command lines. Flags are collected in maps from a flag's name, without its dashes, to its value. */}}

{{/*
Turns a map of flags into the items of a YAML list. A switch that is false and an empty value are left out.
Numbers are formatted as JSON, because Helm would print a large one in exponent notation.
*/}}
{{- define "magnetar.arguments" -}}
{{- $arguments := list -}}
{{- range $name, $value := . -}}
  {{- if or (kindIs "float64" $value) (kindIs "int64" $value) (kindIs "int" $value) -}}
    {{- $arguments = append $arguments (printf "--%s=%s" $name (toJson $value)) -}}
  {{- else if not $value -}}
  {{- else if kindIs "bool" $value -}}
    {{- $arguments = append $arguments (printf "--%s" $name) -}}
  {{- else -}}
    {{- $arguments = append $arguments (printf "--%s=%s" $name (join "," $value)) -}}
  {{- end -}}
{{- end -}}
{{- toYaml $arguments -}}
{{- end -}}

{{/* Returns the arguments for the chart's flags and a component's settings. Takes (root, component, flags). */}}
{{- define "magnetar.argumentsWithSettings" -}}
{{- $component := index . 1 -}}
{{- $flags := last . | deepCopy -}}
{{- range $name, $value := (get (first .).Values $component).settings -}}
  {{- if get $flags $name -}}
    {{- fail (printf "%s.settings.%s is not allowed, because the chart sets --%s from its other values" $component $name $name) -}}
  {{- end -}}
  {{- $_ := set $flags $name $value -}}
{{- end -}}
{{- include "magnetar.arguments" $flags -}}
{{- end -}}

{{/* Returns the flags that all Magnetar roles have. Takes (root, role). */}}
{{- define "magnetar.commonFlags" -}}
{{- $values := (first .).Values -}}
{{- $role := last . -}}
{{- $auth := $values.auth -}}
{{- $isMember := ne $role "standalone" -}}
{{- $acceptsCertificates := and $auth.enabled (or $isMember $auth.clientCertificates) -}}
{{- $flags := dict "bind" $values.bind "log-format" $values.logFormat "pool" (first .).Pool -}}
{{- if include "magnetar.generatesForServers" (first .) -}}
  {{- /* An image without this flag must fail, and not start open, so it is no variable. */ -}}
  {{- $_ := set $flags "credentials" "/etc/magnetar/credentials" -}}
  {{- if not $values.tls.required }}{{ $_ := set $flags "tls-required" "false" }}{{ end -}}
  {{- $_ := set $flags "superusers" (without $auth.superusers "admin") -}}
{{- else if $values.tls.enabled -}}
  {{- $_ := set $flags "tls-cert" "/etc/magnetar/tls/tls.crt" -}}
  {{- $_ := set $flags "tls-key" "/etc/magnetar/tls/tls.key" -}}
  {{- $_ := set $flags "tls-required" $values.tls.required -}}
  {{- if $isMember }}{{ $_ := set $flags "tls-ca" "/etc/magnetar/tls/ca.crt" }}{{ end -}}
  {{- /* Only brokers and bookies connect to a bookie, so it can always demand a certificate. */ -}}
  {{- if or $acceptsCertificates (eq $role "bookie") }}{{ $_ := set $flags "tls-client-ca" "/etc/magnetar/tls/ca.crt" }}{{ end -}}
{{- end -}}
{{- if $auth.enabled -}}
  {{- $_ := set $flags "auth-tls" $acceptsCertificates -}}
  {{- $_ := set $flags "superusers" (ternary (append $auth.superusers $auth.memberRole | uniq) $auth.superusers $isMember) -}}
{{- end -}}
{{- if include "magnetar.hasAuth" (first .) -}}
  {{- $_ := set $flags "metrics-roles" (append $auth.metricsRoles (include "magnetar.prometheusRole" (first .)) | compact | uniq) -}}
  {{- $_ := set $flags "auth-token-issuer" $auth.tokenIssuer -}}
  {{- $_ := set $flags "auth-token-audience" $auth.tokenAudience -}}
  {{- if ne $role "bookie" -}}
    {{- $_ := set $flags "proxy-roles" $auth.proxyRoles -}}
    {{- $_ := set $flags "anonymous-role" $auth.anonymousRole -}}
  {{- end -}}
  {{- $files := dict "auth-token-public-key" $auth.tokenPublicKeyFile "auth-token-secret" $auth.tokenSecretFile "auth-passwords" $auth.passwordsFile -}}
  {{- range $flag, $file := $files -}}
    {{- if $file }}{{ $_ := set $flags $flag (print "/etc/magnetar/auth/" $file) }}{{ end -}}
  {{- end -}}
{{- end -}}
{{- toJson $flags -}}
{{- end -}}

{{/* Returns the flags with which a process connects to etcd. */}}
{{- define "magnetar.metadataFlags" -}}
{{- $etcd := .Values.etcd -}}
{{- $endpoints := $etcd.endpoints -}}
{{- if not $endpoints -}}
  {{- /* Every member is listed: with one shared address, a client cannot fail over from a member that has lost quorum. */ -}}
  {{- $name := include "magnetar.componentName" (list . "etcd") -}}
  {{- /* The names are fully qualified, because a wildcard in a certificate needs at least two labels after its star. */ -}}
  {{- $domain := include "magnetar.domain" (list . "etcd") -}}
  {{- range until (int $etcd.replicas) }}{{ $endpoints = append $endpoints (printf "%s-%d.%s:2379" $name . $domain) }}{{ end -}}
{{- end -}}
{{- $scheme := ternary "http://" "https://" (empty (include "magnetar.etcdSecret" .)) -}}
{{- $flags := dict "metadata" (print "etcd:" $scheme (join (print "," $scheme) $endpoints)) -}}
{{- if include "magnetar.mountsEtcdSecret" . -}}
  {{- $_ := set $flags "metadata-ca" "/etc/magnetar/etcd-tls/ca.crt" -}}
  {{- if $etcd.clientCertificate -}}
    {{- $_ := set $flags "metadata-cert" "/etc/magnetar/etcd-tls/tls.crt" -}}
    {{- $_ := set $flags "metadata-key" "/etc/magnetar/etcd-tls/tls.key" -}}
  {{- end -}}
{{- end -}}
{{- if $etcd.user -}}
  {{- $_ := set $flags "metadata-user" $etcd.user -}}
  {{- $_ := set $flags "metadata-password-file" "/etc/magnetar/etcd-password/password" -}}
{{- end -}}
{{- toJson $flags -}}
{{- end -}}

{{/* Returns the flags with which a tool of the bookies connects to the cluster from a pod of its own. */}}
{{- define "magnetar.toolFlags" -}}
{{- $flags := include "magnetar.metadataFlags" . | fromJson -}}
{{- if include "magnetar.generatesForServers" . }}{{ $_ := set $flags "credentials" "/etc/magnetar/credentials" }}{{ end -}}
{{- toJson $flags -}}
{{- end -}}

{{/* Returns the names under which HTTP clients reach a server without authentication, besides those that it advertises. */}}
{{- define "magnetar.allowedHosts" -}}
{{- $hosts := include "magnetar.serviceNames" . | fromJsonArray -}}
{{- $headless := include "magnetar.componentName" (list . (include "magnetar.server" .)) -}}
{{- range $name := list $headless (print "$(POD_NAME)." $headless) -}}
  {{- $service := printf "%s.%s.svc" $name $.Release.Namespace -}}
  {{- $hosts = concat $hosts (list $name (printf "%s.%s" $name $.Release.Namespace) $service (printf "%s.%s" $service $.Values.clusterDomain)) -}}
{{- end -}}
{{- $hosts = append $hosts (dig "host" "" (.Values.ingress | default dict)) -}}
{{- concat $hosts .Values.tls.extraDnsNames | compact | join "," -}}
{{- end -}}

{{/*
Returns the environment of a Magnetar role as the items of a YAML list. Takes (root, role).
The connections to etcd and to other bookies are set here, so that the tools that `kubectl exec` starts inherit it.
*/}}
{{- define "magnetar.env" -}}
{{- $root := first . -}}
{{- $role := last . -}}
- name: POD_NAME
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
- name: POD_NAMESPACE
  valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
{{- if ne $role "standalone" }}
{{- range $flag, $value := include "magnetar.metadataFlags" $root | fromJson }}
- {name: {{ printf "MAGNETAR_%s_%s" $role $flag | upper | replace "-" "_" }}, value: {{ quote $value }}}
{{- end }}
{{- if and (eq $role "bookie") $root.Values.tls.enabled }}
- {name: MAGNETAR_BOOKIE_TLS_CA, value: /etc/magnetar/tls/ca.crt}
- {name: MAGNETAR_BOOKIE_TLS_CERT, value: /etc/magnetar/tls/tls.crt}
- {name: MAGNETAR_BOOKIE_TLS_KEY, value: /etc/magnetar/tls/tls.key}
{{- end }}
{{- /* A release without this flag ignores the variable, so an older image still starts. */}}
{{- if not (hasKey (get $root.Values $role).settings "wait-for-metadata") }}
- {name: MAGNETAR_{{ upper $role }}_WAIT_FOR_METADATA, value: "true"}
{{- end }}
{{- end }}
{{- if include "magnetar.generatesForServers" $root }}
- {name: MAGNETAR_{{ ternary "BOOKIE_" "" (eq $role "bookie") }}CREDENTIALS, value: /etc/magnetar/credentials}
{{- if ne $role "bookie" }}
- {name: MAGNETAR_ADMIN_URL, value: "https://localhost:8443"}
{{- end }}
{{- end }}
{{- /* These two are variables, so that an image that does not know them still starts. */}}
{{- if $root.Values.insecure }}
- {name: MAGNETAR_{{ upper $role }}_INSECURE, value: "true"}
{{- if not (or $root.Values.auth.enabled (eq $role "bookie")) }}
- {name: MAGNETAR_{{ upper $role }}_ALLOWED_HOSTS, value: {{ include "magnetar.allowedHosts" $root | quote }}}
{{- end }}
{{- end }}
{{- with $root.Values.logLevel }}
- {name: RUST_LOG, value: {{ quote . }}}
{{- end }}
{{- with (get $root.Values $role).extraEnv }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{/* Returns a pod's own DNS name, with variables that Kubernetes expands. Takes (root, role). */}}
{{- define "magnetar.ownName" -}}
$(POD_NAME).{{ include "magnetar.componentName" . }}.$(POD_NAMESPACE).svc.{{ (first .).Values.clusterDomain }}
{{- end -}}

{{/* Returns the flags with which `magnetar admin` connects from a pod that has the chart's certificate. */}}
{{- define "magnetar.adminFlags" -}}
{{- $host := printf "%s.%s.svc" (include "magnetar.name" .) .Release.Namespace -}}
{{- $flags := dict "admin-url" (printf "http://%s:8080" $host) -}}
{{- if include "magnetar.generatesForServers" . -}}
  {{- $flags = dict "admin-url" (printf "https://%s:8443" $host) "credentials" "/etc/magnetar/credentials" -}}
{{- else if .Values.tls.enabled -}}
  {{- $flags = dict "admin-url" (printf "https://%s:8443" $host) "tls-ca" "/etc/magnetar/tls/ca.crt" -}}
{{- end -}}
{{- if and .Values.auth.enabled (eq .Values.mode "cluster") -}}
  {{- $_ := set $flags "tls-cert" "/etc/magnetar/tls/tls.crt" -}}
  {{- $_ := set $flags "tls-key" "/etc/magnetar/tls/tls.key" -}}
{{- end -}}
{{- toJson $flags -}}
{{- end -}}

{{/* Returns a non-empty text if the chart has the credentials to read the state of an upgrade. */}}
{{- define "magnetar.canShowUpgrade" -}}
{{- if or (eq .Values.mode "cluster") (not .Values.auth.enabled) .Values.serviceMonitor.tokenSecretName }}true{{ end -}}
{{- end -}}
