{{- /* Rejects combinations of values that cannot work. values.schema.json checks each value by itself. */ -}}
{{- $isCluster := eq .Values.mode "cluster" }}
{{- $tls := .Values.tls }}
{{- $auth := .Values.auth }}
{{- $external := .Values.external }}
{{- $etcd := .Values.etcd }}
{{- $monitor := .Values.serviceMonitor }}
{{- $name := include "magnetar.name" . }}
{{- $credentials := .Values.credentials | default dict }}
{{- $isGenerated := include "magnetar.generatesForServers" . }}
{{- $hasTls := include "magnetar.hasTls" . }}
{{- $hasAuth := include "magnetar.hasAuth" . }}
{{- $waysOut := "set insecure=true to keep the release as it is, or follow \"Secure an open release\" in docs/operate/kubernetes.md" }}

{{- /* A StatefulSet's name can have 52 characters, and the longest suffix is "-standalone". */}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,39}[a-z0-9])?$" $name) }}
  {{- fail (printf "the name %s must start with a letter and have at most 41 letters, digits and hyphens; choose another release name or set fullnameOverride" $name) }}
{{- end }}

{{- if and $tls.enabled (eq (empty $tls.secretName) (empty $tls.issuerRef)) }}
  {{- fail "tls.enabled requires exactly one of tls.secretName and tls.issuerRef" }}
{{- end }}
{{- if and (not $tls.enabled) (or $tls.secretName $tls.issuerRef) }}
  {{- fail "tls.secretName and tls.issuerRef have no effect without tls.enabled" }}
{{- end }}
{{- if and .Values.listeners.quic (not $hasTls) }}
  {{- fail "listeners.quic requires tls.enabled or the generated credentials" }}
{{- end }}
{{- if not (or $hasAuth .Values.insecure) }}
  {{- fail "tls.enabled without auth.enabled gives every client full access; set auth.enabled, or accept that with insecure=true" }}
{{- end }}
{{- if and (or $credentials.clients $credentials.revoked) (not $isGenerated) }}
  {{- fail "credentials.clients and credentials.revoked have no effect with insecure, tls.enabled or auth.enabled" }}
{{- end }}
{{- range $credentials.revoked }}
  {{- if has . (include "magnetar.clientRoles" $ | fromJsonArray) }}
    {{- fail (printf "credentials.revoked has %s, which would get a new certificate; remove it from credentials.clients or turn off the ServiceMonitors" .) }}
  {{- end }}
{{- end }}
{{- if and $isGenerated (not $credentials.secureOpenRelease) }}
  {{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "magnetar.componentName" (list . (include "magnetar.server" .))) }}
    {{- if not (contains "--credentials=" (toJson .spec.template)) }}
      {{- fail (printf "this release runs without generated credentials, and they would lock out its clients; %s" $waysOut) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- $hasFiles := or $auth.tokenPublicKeyFile $auth.tokenSecretFile $auth.passwordsFile }}
{{- if $auth.enabled }}
  {{- if and $isCluster (not $tls.enabled) }}
    {{- fail "auth.enabled requires tls.enabled in a cluster, because brokers and bookies authenticate with their certificate; to use the generated credentials, remove auth.enabled" }}
  {{- end }}
  {{- if and $auth.clientCertificates (not $tls.enabled) }}
    {{- fail "auth.clientCertificates requires tls.enabled" }}
  {{- end }}
  {{- if not (or $isCluster $hasFiles $auth.tokenIssuer $auth.clientCertificates (get .Values.standalone.settings "auth-token-jwks")) }}
    {{- fail "auth.enabled requires a method: a file in auth.secretName, auth.tokenIssuer or auth.clientCertificates" }}
  {{- end }}
  {{- if and $monitor.enabled (not (or $monitor.tokenSecretName $monitor.certificateSecretName)) }}
    {{- fail "with auth.enabled, Prometheus needs serviceMonitor.tokenSecretName or serviceMonitor.certificateSecretName" }}
  {{- end }}
{{- else if and (not $isGenerated) (or $hasFiles $auth.secretName $auth.tokenIssuer $auth.clientCertificates) }}
  {{- fail "an authentication method is configured, but it has no effect without auth.enabled" }}
{{- end }}
{{- if ne (empty $hasFiles) (empty $auth.secretName) }}
  {{- fail "auth.secretName must be set together with auth.tokenPublicKeyFile, auth.tokenSecretFile or auth.passwordsFile" }}
{{- end }}
{{- if and $auth.tokenIssuer (not (or $auth.tokenAudience $auth.tokenPublicKeyFile $auth.tokenSecretFile)) }}
  {{- fail "auth.tokenIssuer requires auth.tokenAudience, because an identity provider also signs tokens for other services" }}
{{- end }}

{{- if $external.enabled }}
  {{- $servers := include "magnetar.serversMax" . | int }}
  {{- if not $external.host }}
    {{- fail "external.enabled requires external.host, for example broker-{index}.example.com" }}
  {{- end }}
  {{- if not (or $external.allowInsecure (and $hasTls $tls.required $hasAuth)) }}
    {{- fail "external.enabled requires TLS, tls.required and authentication; on a trusted network, set external.allowInsecure instead" }}
  {{- end }}
  {{- if eq $external.type "NodePort" }}
    {{- if include "magnetar.advertisesExternalHost" . }}
      {{- fail "a standalone and external.advertiseToAll require external.type LoadBalancer, because they advertise the ports that they listen on" }}
    {{- end }}
    {{- if $external.sourceRanges }}
      {{- fail "external.sourceRanges requires external.type LoadBalancer" }}
    {{- end }}
    {{- if and $external.extraListeners (gt $servers 50) }}
      {{- fail "external.extraListeners has node ports for at most 50 brokers; use external.type LoadBalancer" }}
    {{- end }}
  {{- else if and (gt $servers 1) (not (contains "{index}" $external.host)) }}
    {{- fail "external.host must contain {index}, because each broker has its own load balancer" }}
  {{- end }}
  {{- range $external.extraListeners }}
    {{- if and (ne . "http") (not (get $.Values.listeners .)) }}
      {{- fail (printf "external.extraListeners has %s, which requires listeners.%s" . .) }}
    {{- end }}
  {{- end }}
  {{- $role := include "magnetar.server" . }}
  {{- range $flag, $_ := (get .Values $role).settings }}
    {{- if contains (printf "\n%s = " $flag) (include "magnetar.externalConfig" (list $ 0)) }}
      {{- fail (printf "%s.settings.%s is not allowed, because the chart sets it from external.host" $role $flag) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- $ingress := .Values.ingress | default dict }}
{{- if $ingress.enabled }}
  {{- if not $ingress.host }}
    {{- fail "ingress.enabled requires ingress.host, for example magnetar.example.com" }}
  {{- end }}
  {{- if not (or $ingress.allowInsecure (and $ingress.tlsSecretName $hasAuth)) }}
    {{- fail "ingress.enabled requires ingress.tlsSecretName and authentication; if something else protects the host, set ingress.allowInsecure instead" }}
  {{- end }}
{{- end }}

{{- $account := .Values.serviceAccount | default dict }}
{{- if and $account.annotations (not $account.create) }}
  {{- fail "serviceAccount.annotations has no effect without serviceAccount.create" }}
{{- end }}

{{- if $isCluster }}
  {{- if ne (empty $etcd.user) (empty $etcd.passwordSecretName) }}
    {{- fail "etcd.user and etcd.passwordSecretName must be set together" }}
  {{- end }}
  {{- if not $etcd.endpoints }}
    {{- if or $etcd.user (not $etcd.clientCertificate) }}
      {{- fail "etcd.user and etcd.clientCertificate apply only to an existing etcd; set etcd.endpoints" }}
    {{- end }}
    {{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "magnetar.componentName" (list . "etcd")) }}
      {{- if ne (int .spec.replicas) (int $etcd.replicas) }}
        {{- fail (printf "etcd.replicas must stay %d, because the chart cannot add or remove etcd members" (int .spec.replicas)) }}
      {{- end }}
      {{- $hadTls := contains "--peer-cert-file" (toJson .spec.template) }}
      {{- if and (include "magnetar.etcdSecret" $) (not (or $hadTls $credentials.secureOpenRelease)) }}
        {{- fail (printf "this release's etcd runs without TLS, and its members have stored each other's http:// URLs; %s" $waysOut) }}
      {{- end }}
      {{- if and $hadTls (not (include "magnetar.etcdSecret" $)) }}
        {{- fail "etcd's TLS cannot be turned off, because its members have stored each other's https:// URLs; remove insecure, or keep etcd.tlsSecretName" }}
      {{- end }}
    {{- end }}
  {{- else }}
    {{- if not (or $etcd.tlsSecretName $etcd.user .Values.insecure) }}
      {{- fail "whoever can write to etcd controls the cluster, so etcd.endpoints requires etcd.tlsSecretName or etcd.user; to accept an open etcd, set insecure=true" }}
    {{- end }}
    {{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "magnetar.componentName" (list . "etcd")) }}
      {{- if eq (dig "annotations" "meta.helm.sh/release-name" "" .metadata) $.Release.Name }}
        {{- fail (printf "etcd.endpoints would delete this release's own etcd; move its data first, and then delete the StatefulSet %s" .metadata.name) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
