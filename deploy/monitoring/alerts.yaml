# Alert rules for Prometheus; docs/operate/runbooks.md has a runbook for each.
groups:
  - name: magnetar
    rules:
      - alert: MagnetarProcessDown
        expr: up{job=~"magnetar.*"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is not responding"
          description: "Prometheus cannot scrape the process. Check its log and restart it."
      - alert: MagnetarNoBroker
        # A pod that was deleted or cannot be scheduled is no target, so MagnetarProcessDown misses it.
        expr: absent(magnetar_metadata_up) and count(last_over_time(magnetar_metadata_up[7d])) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No broker can be scraped"
          description: "Clients cannot connect, and most other alerts cannot fire. Check that the brokers are running."
      - alert: MagnetarMetadataStoreDown
        expr: magnetar_metadata_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Broker {{ $labels.instance }} cannot read from the metadata store"
          description: "No topic can be opened or moved, and no ledger can be created. Check etcd and the network to it."
      - alert: MagnetarMetadataStoreFilling
        # The size rises and falls with etcd's compactions.
        expr: max(max_over_time(magnetar_metadata_used_bytes[5m]) / magnetar_metadata_quota_bytes) >= 0.7
        labels: {severity: warning}
        annotations:
          summary: "etcd uses over 70 % of its quota"
          description: "New topics are refused from 80 % on. Delete topics, compact etcd more often, or raise its quota."
      - alert: MagnetarMetadataSpaceUnknown
        expr: magnetar_metadata_space_known == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Broker {{ $labels.instance }} cannot read etcd's size and quota"
          description: "It accepts new topics until etcd refuses all writes. To see the cause, run: magnetar doctor"
      - alert: MagnetarBrokerUnfit
        expr: magnetar_broker_lacks == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Broker {{ $labels.instance }} lacks the {{ $labels.lack }}"
          description: "Its topics move if another broker has what it lacks. Check its network and its flags."
      - alert: MagnetarNamespacesUnserved
        expr: max by (pool) (magnetar_unserved_namespaces) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No running broker may serve some namespaces of the pool {{ $labels.pool }}"
          description: "Their topics are unavailable. Start a broker of that pool. To see the namespaces and the reason, run: magnetar doctor"
      - alert: MagnetarSlowPublishing
        expr: histogram_quantile(0.99, rate(magnetar_publish_latency_seconds_bucket[5m])) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The p99 publish latency of broker {{ $labels.instance }} is over 500 ms"
          description: "The bookies are slow to confirm messages. Check their journal latency and the network to them."
      - alert: MagnetarServerErrors
        expr: rate(magnetar_errors_total{cause=~"PersistenceError|MetadataError|UnknownError|UnknownServerError|KafkaStorageError|InternalError|Unavailable|500|503"}[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Broker {{ $labels.instance }} keeps failing {{ $labels.protocol }} requests with {{ $labels.cause }}"
          description: "The cause is on the server's side. Check the broker's log, and run: magnetar doctor"
      - alert: MagnetarFewFileDescriptors
        expr: process_open_fds{job=~"magnetar.*"} / process_max_fds > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses over 80 % of its file descriptors"
          description: "Further connections will be rejected. Raise the limit on open files, or add servers."
      - alert: MagnetarCertificateExpiring
        # A short-lived certificate that is renewed after two thirds of its lifetime raises no alert. Unreadable dates do.
        expr: magnetar_certificate_expiry_seconds unless (magnetar_certificate_expiry_seconds > 14 * 86400 or magnetar_certificate_expiry_seconds > magnetar_certificate_lifetime_seconds / 4 or magnetar_certificate_expiry_seconds <= 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The certificate {{ $labels.file }} of {{ $labels.instance }} expires soon"
          description: "Replace the file; the process needs no restart. If you already have, its log says why the new one is not used."
      - alert: MagnetarCertificateExpired
        expr: magnetar_certificate_expiry_seconds <= 0
        labels: {severity: critical}
        annotations:
          summary: "The certificate {{ $labels.file }} of {{ $labels.instance }} has expired"
          description: "New TLS connections can fail. Replace the file; the process needs no restart."
      - alert: MagnetarBookieReadOnly
        expr: bookie_SERVER_STATUS < 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Bookie {{ $labels.instance }} is read-only and accepts no writes"
          description: "The bookie's disk is full, or the bookie is being drained. Check its log for the cause."
      - alert: MagnetarStandaloneReadOnly
        expr: magnetar_disk_writable < 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.bookie }} in standalone {{ $labels.instance }} accepts no writes"
          description: "Its disk is full or has failed. Check the log for the cause."
      - alert: MagnetarDiskFilling
        expr: max by (instance) ({__name__=~"bookie_ledger_dir_.*_usage"}) > 85
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A disk of bookie {{ $labels.instance }} is over 85 % full"
          description: "Add disk space, or find the largest topics with: magnetar admin topics list --sort size"
      - alert: MagnetarStandaloneDiskFilling
        expr: magnetar_disk_free_bytes / magnetar_disk_size_bytes < 0.15
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.bookie }} in standalone {{ $labels.instance }} is over 85 % full"
          description: "Add disk space, or find the largest topics with: magnetar admin topics list --sort size"
      - alert: MagnetarDiskFailed
        expr: magnetar_bookie_failed_dirs > 0
        labels: {severity: warning}
        annotations:
          summary: "Bookie {{ $labels.instance }} has lost a ledger disk"
          description: "Its replicas are restored on the remaining disks. Replace the disk, and run: magnetar bookie readmit ID"
      - alert: MagnetarLedgersUnavailable
        expr: max(magnetar_ledgers{replicas="0"}) > 0 or max(magnetar_ledgers_unrecoverable) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Some ledgers cannot be read or recovered"
          description: "Start any bookie that is not running. If the data is lost for good, run: magnetar admin bookies accept-loss"
      - alert: MagnetarLedgersSkipped
        # The series starts with the first skip, in which Prometheus sees no increase.
        expr: increase(magnetar_removed_unread_total{policy="missing_ledger"}[1h]) > 0 or (magnetar_removed_unread_total{policy="missing_ledger"} unless last_over_time(magnetar_removed_unread_total{policy="missing_ledger"}[1h] offset 1h))
        labels: {severity: critical}
        annotations:
          summary: "Topics of {{ $labels.namespace }} have skipped entries that no bookie has"
          description: "They are lost, unless they had been trimmed before etcd was restored. To see the topics, run: magnetar doctor"
      - alert: MagnetarReplicasUnknown
        expr: max(magnetar_replicas_known) < 1 or (absent(magnetar_replicas_known) and count(magnetar_metadata_up) > 0)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The replicas of the ledgers cannot be counted"
          description: "Find the cause with: magnetar admin bookies replicas"
      - alert: MagnetarRecoveryPaused
        expr: max(magnetar_repair_paused) > 0
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: "Auto-recovery is paused, so lost replicas are not restored"
          description: "Resume it with: magnetar admin bookies resume-recovery"
      - alert: MagnetarRestoreMode
        expr: max(magnetar_restore_mode) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The cluster is still in restore mode, so no disk space is freed and some topics cannot open"
          description: "Start the bookies that it waits for. To see them, run: magnetar bookie restore-mode status"
      - alert: MagnetarLedgersMisplaced
        expr: max(magnetar_ledgers_misplaced) > 0
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: "Some ledgers are in too few racks"
          description: "They would not survive the loss of a rack. Move them faster with: magnetar bookie rebalance --rate 64MiB"
      - alert: MagnetarLedgersLackCopies
        expr: max(magnetar_ledgers_under_replicated) > 0 or max(auditor_NUM_UNDER_REPLICATED_LEDGERS) > 0
        for: 30m
        labels: {severity: critical}
        annotations:
          summary: "Some ledgers are under-replicated"
          description: "To replace a lost bookie, re-replication needs a writable one that does not hold these ledgers yet. List them with: magnetar admin bookies replicas"
      - alert: MagnetarDamagedEntries
        # The comparison also finds damage that was counted before the first scrape, or after a restart.
        expr: magnetar_bookie_damaged_entries > 0 unless magnetar_bookie_damaged_entries == magnetar_bookie_damaged_entries offset 1h
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Bookie {{ $labels.instance }} has found damaged entries"
          description: "Stored entries failed verification. Check the bookie's disk."
      - alert: MagnetarSlowJournal
        expr: bookie_journal_JOURNAL_SYNC{success="true",quantile="0.99"} > 100
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p99 journal sync latency of bookie {{ $labels.instance }} is over 100 ms"
          description: "Every publish waits for a journal sync. Move the journal to a fast, dedicated disk."
      - alert: MagnetarTopicsOverQuota
        expr: magnetar_broker_topics_over_quota > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Backlog quotas are blocking producers on broker {{ $labels.instance }}"
          description: "Consume or clear the backlogs, or raise the quotas. List the affected topics with: magnetar admin top"
      - alert: MagnetarStorageQuota
        expr: magnetar_storage_quota_used_bytes >= 0.9 * magnetar_storage_quota_bytes
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.kind }} {{ $labels.name }} has used 90 % of its storage quota, at which its producers are held"
          description: "Free space or raise the quota. Show the usage with: magnetar admin clusters storage"
      - alert: MagnetarOldTransaction
        expr: magnetar_txn_oldest_age_seconds > 300
        labels: {severity: warning}
        annotations:
          summary: "A transaction at coordinator {{ $labels.coordinator_id }} has held up its readers for over five minutes"
          description: "Find its role and its topics with: magnetar admin transactions list"
      - alert: MagnetarXaBranchInDoubt
        expr: magnetar_xa_in_doubt_age_seconds > 300
        labels: {severity: warning}
        annotations:
          summary: "An XA branch of {{ $labels.namespace }} has waited for its transaction manager for over five minutes"
          description: "Find its xid and its role with: magnetar admin transactions list-xa {{ $labels.namespace }}"
      - alert: MagnetarOldBacklog
        expr: pulsar_storage_backlog_age_seconds > 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.topic }} has a backlog that is over an hour old"
          description: "Find the cause with: magnetar admin topics why TOPIC SUBSCRIPTION. For the topic (other), list the oldest backlogs of {{ $labels.namespace }} with: magnetar admin topics list NAMESPACE --sort age"
      - alert: MagnetarKafkaGroupStalled
        expr: sum by (namespace, consumergroup, topic) (kafka_consumergroup_lag{job=~"magnetar.*"} > 0 unless on (namespace, consumergroup, topic, partition) changes(kafka_consumergroup_current_offset[10m]) > 0)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Kafka group {{ $labels.consumergroup }} has stopped committing in partitions of {{ $labels.topic }} with a lag of {{ $value }}"
          description: "Find the cause with: magnetar admin topics why TOPIC GROUP"
      - alert: MagnetarKafkaLagGrowing
        expr: sum by (namespace, consumergroup, topic) (kafka_consumergroup_lag_sum{job=~"magnetar.*"}) > 10000 and sum by (namespace, consumergroup, topic) (deriv(kafka_consumergroup_lag_sum[10m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Kafka group {{ $labels.consumergroup }} is {{ $value }} records behind in {{ $labels.topic }}, and its lag keeps growing"
          description: "Add consumers or partitions. List the groups with: magnetar admin topics kafka-groups TOPIC"
      - alert: MagnetarQueueWithoutConsumers
        expr: rabbitmq_queue_messages_ready{job=~"magnetar.*"} > 0 and rabbitmq_queue_consumers == 0 unless magnetar_amqp_stream
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "AMQP queue {{ $labels.queue }} in virtual host {{ $labels.vhost }} has {{ $value }} messages and no consumer"
          description: "Start its consumers, or purge or delete the queue."
      - alert: MagnetarUnroutableMessages
        expr: rate(magnetar_amqp_unroutable_messages_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Broker {{ $labels.instance }} keeps receiving AMQP messages that it can route to no queue"
          description: "The messages are dropped or returned. Compare the publishers' routing keys with the bindings."
      - alert: MagnetarJobFailing
        # The age grows only when an attempt fails, so an outage that has ended cannot raise the alert.
        expr: magnetar_failing_job_age_seconds > 300
        labels: {severity: warning}
        annotations:
          summary: "The background job {{ $labels.kind }} keeps failing on broker {{ $labels.instance }}"
          description: "It is retried less and less often. To see its topics and its error, run: magnetar doctor"
      - alert: MagnetarObjectStoreDown
        expr: magnetar_object_store_failing > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Requests of broker {{ $labels.instance }} to object store {{ $labels.store }} are failing"
          description: "Publishing continues, but the bookies fill up and reads of offloaded ledgers wait. The broker's log has the store's error."
      - alert: MagnetarBackupOverdue
        expr: magnetar_backup_age_seconds > (2 * magnetar_backup_interval_seconds)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The last complete backup is older than two intervals of its schedule"
          description: "The log of broker {{ $labels.instance }} has the cause. To see it at once, run: magnetar backup create"
      - alert: MagnetarOffloadedLedgerUnreadable
        expr: magnetar_offload_unreadable_ledger > 0
        labels: {severity: critical}
        annotations:
          summary: "The objects of ledger {{ $labels.ledger }} of {{ $labels.topic }} are missing or damaged"
          description: "Its readers wait. Put the objects back, or skip its messages with: magnetar admin topics give-up-ledger TOPIC --ledger ID"
      - alert: MagnetarMirrorStalled
        expr: magnetar_mirror_stalls > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Broker {{ $labels.instance }} cannot copy all topics of a Kafka mirror"
          description: "Find the cause with: magnetar migrate status --namespace NAMESPACE"
      - alert: MagnetarReplicationStalled
        expr: magnetar_replication_stalled_links > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Broker {{ $labels.instance }} cannot replicate {{ $value }} topics to another cluster"
          description: "The backlog waits. Find the cause with: magnetar admin topics why TOPIC pulsar.repl.CLUSTER"
