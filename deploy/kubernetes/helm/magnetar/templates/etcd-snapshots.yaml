{{- /*
Saves snapshots of the chart's own etcd. Its image has no shell that could delete old files, so each schedule has one file,
which etcdctl replaces only once the new snapshot is complete.
*/ -}}
{{- $snapshots := .Values.etcd.snapshots | default dict }}
{{- if $snapshots.enabled }}
{{- if or (ne .Values.mode "cluster") .Values.etcd.endpoints }}
  {{- fail "etcd.snapshots applies only to the chart's own etcd" }}
{{- end }}
{{- $etcd := list . "etcd" }}
{{- $component := list . "etcd-snapshots" }}
{{- $claim := include "magnetar.componentName" $component }}
{{- $secret := include "magnetar.etcdSecret" . }}
{{- /* `helm upgrade --reuse-values` from an older chart leaves the defaults unset. */}}
{{- $storage := $snapshots.storage | default dict }}
{{- $schedules := $snapshots.schedules | default (list "10 * * * *" "25 3 * * *" "40 3 * * 0") }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  {{- include "magnetar.metadata" (append $component $claim) | nindent 2 }}
  annotations: {helm.sh/resource-policy: keep, argocd.argoproj.io/sync-options: "Prune=false,Delete=false"}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: {{ $storage.size | default "20Gi" }}}}
  {{- with $storage.storageClass }}
  storageClassName: {{ quote . }}
  {{- end }}
{{- range $index, $schedule := $schedules }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "magnetar.metadata" (append $component (include "magnetar.componentName" (list $ (print "snapshot-" $index)))) | nindent 2 }}
spec:
  schedule: {{ quote $schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A Job that hangs would block all later ones.
      activeDeadlineSeconds: 1800
      template:
        metadata:
          labels:
            {{- include "magnetar.selector" $component | nindent 12 }}
        spec:
          restartPolicy: Never
          {{- include "magnetar.podSettings" $etcd | nindent 10 }}
          {{- with pick ($.Values.etcd.affinity | default dict) "nodeAffinity" }}
          affinity: {{ toJson . }}
          {{- end }}
          containers:
            - name: snapshot
              image: {{ quote $.Values.etcd.image }}
              securityContext: {{ toJson $.Values.containerSecurityContext }}
              command:
                - etcdctl
                - snapshot
                - save
                - /snapshots/snapshot-{{ $index }}.db
                {{- /* etcdctl accepts only one member, and the certificate covers only the members' own names. */}}
                - --endpoints={{ ternary "http" "https" (empty $secret) }}://{{ include "magnetar.componentName" $etcd }}-{{ mod $index $.Values.etcd.replicas }}.{{ include "magnetar.domain" $etcd }}:2379
                {{- if $secret }}
                - --cacert=/etc/magnetar/etcd-tls/ca.crt
                - --cert=/etc/magnetar/etcd-tls/tls.crt
                - --key=/etc/magnetar/etcd-tls/tls.key
                {{- end }}
              resources:
                requests: {cpu: 50m, memory: 64Mi}
              volumeMounts:
                - {name: snapshots, mountPath: /snapshots}
                {{- if $secret }}
                - {name: etcd-tls, mountPath: /etc/magnetar/etcd-tls, readOnly: true}
                {{- end }}
          volumes:
            - {name: snapshots, persistentVolumeClaim: {claimName: {{ $claim }}}}
            {{- with $secret }}
            - {name: etcd-tls, secret: {secretName: {{ quote . }}}}
            {{- end }}
{{- end }}
{{- end }}
