{{- if and (eq .Values.mode "cluster") (not .Values.etcd.endpoints) }}
{{- $component := list . "etcd" }}
{{- $name := include "magnetar.componentName" $component }}
{{- $etcd := .Values.etcd }}
{{- $files := include "magnetar.files" $component | fromJson }}
{{- $domain := include "magnetar.domain" $component }}
{{- $scheme := ternary "http" "https" (empty (include "magnetar.etcdSecret" .)) }}

{{- $members := list }}
{{- range until (int $etcd.replicas) }}
  {{- $members = append $members (printf "%s-%d=%s://%s-%d.%s:2380" $name . $scheme $name . $domain) }}
{{- end }}
{{- $flags := dict
      "name" "$(POD_NAME)"
      "data-dir" "/data/etcd"
      "listen-client-urls" (printf "%s://0.0.0.0:2379" $scheme)
      "advertise-client-urls" (printf "%s://$(POD_NAME).%s:2379" $scheme $domain)
      "listen-peer-urls" (printf "%s://0.0.0.0:2380" $scheme)
      "initial-advertise-peer-urls" (printf "%s://$(POD_NAME).%s:2380" $scheme $domain)
      "listen-metrics-urls" "http://0.0.0.0:2381"
      "initial-cluster" $members }}
{{- if eq $scheme "https" }}
  {{- range list "" "peer-" }}
    {{- $_ := set $flags (print . "cert-file") "/etc/magnetar/etcd-tls/tls.crt" }}
    {{- $_ := set $flags (print . "key-file") "/etc/magnetar/etcd-tls/tls.key" }}
    {{- $_ := set $flags (print . "trusted-ca-file") "/etc/magnetar/etcd-tls/ca.crt" }}
    {{- $_ := set $flags (print . "client-cert-auth") true }}
  {{- end }}
{{- end }}
{{- if include "magnetar.generatesForEtcd" . }}
  {{- range list "client" "peer" }}{{ $_ := set $flags (print . "-crl-file") "/etc/magnetar/etcd-tls/revoked.crl" }}{{ end }}
{{- end }}
{{ include "magnetar.headlessService" (append $component (list (dict "name" "client" "port" 2379) (dict "name" "peer" "port" 2380))) }}
---
{{ include "magnetar.disruptionBudget" $component }}
{{- if $etcd.networkPolicy }}
{{- $metrics := dict "ports" (list (dict "port" 2381)) }}
{{- with $etcd.metricsFrom }}{{ $_ := set $metrics "from" . }}{{ end }}
---
# Whoever can write to etcd controls the cluster. Port 2381 has health and metrics, and cannot ask for a login.
# A policy never blocks the probes, because they come from the pod's own node.
{{ include "magnetar.networkPolicy" (append $component (ternary (list $metrics) list (not (empty (or .Values.insecure $etcd.metricsFrom))))) }}
{{- end }}
{{- range $strategy := include "magnetar.updateStrategies" $component | fromJsonArray }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "magnetar.setMetadata" (append $component $etcd.replicas) | nindent 2 }}
spec:
  serviceName: {{ $name }}
  replicas: {{ $etcd.replicas }}
  podManagementPolicy: Parallel
  {{- with $strategy }}
  updateStrategy: {{ toJson . }}
  minReadySeconds: {{ include "magnetar.minReadySeconds" $ }}
  {{- end }}
  selector:
    matchLabels:
      {{- include "magnetar.selector" $component | nindent 6 }}
  template:
    metadata:
      {{- include "magnetar.podMetadata" $component | nindent 6 }}
    spec:
      {{- include "magnetar.podSettings" $component | nindent 6 }}
      {{- include "magnetar.spread" $component | nindent 6 }}
      containers:
        - name: etcd
          image: {{ quote $etcd.image }}
          securityContext: {{ toJson $.Values.containerSecurityContext }}
          command:
            - etcd
            {{- include "magnetar.argumentsWithSettings" (append $component $flags) | nindent 12 }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            {{- if eq $scheme "https" }}
            # These variables let `kubectl exec` run etcdctl without flags.
            - {name: ETCDCTL_ENDPOINTS, value: "https://$(POD_NAME).{{ $domain }}:2379"}
            - {name: ETCDCTL_CACERT, value: /etc/magnetar/etcd-tls/ca.crt}
            - {name: ETCDCTL_CERT, value: /etc/magnetar/etcd-tls/tls.crt}
            - {name: ETCDCTL_KEY, value: /etc/magnetar/etcd-tls/tls.key}
            {{- end }}
            {{- with $etcd.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          {{- /* A full member still serves reads and leases. The controller would stop one that is not ready without waiting. */}}
          {{- include "magnetar.probes" (concat $component (list "metrics" "/health?exclude=NOSPACE" "/health?serializable=true&exclude=NOSPACE&exclude=CORRUPT")) | nindent 10 }}
          resources: {{ toJson $etcd.resources }}
          volumeMounts:
            - {name: data, mountPath: /data}
            {{- with $files.mounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      {{- with $files.volumes }}
      volumes:
        {{- toYaml . | nindent 8 }}
      {{- end }}
  volumeClaimTemplates:
    {{- include "magnetar.claims" $component | nindent 4 }}
{{- end }}
{{- end }}
