# Alert rules for Prometheus; see docs/monitoring.md.
groups:
  - name: magnetar
    rules:
      - alert: MagnetarProcessDown
        expr: up{job=~"magnetar.*"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: "Look at its log, and start it."
      - alert: MagnetarBookieReadOnly
        expr: bookie_SERVER_STATUS < 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Bookie {{ $labels.instance }} takes no messages"
          description: "Its disk is full, or it is being drained; its log tells which."
      - alert: MagnetarDiskFilling
        expr: max by (instance) ({__name__=~"bookie_ledger_dir_.*_usage"}) > 85
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A disk of bookie {{ $labels.instance }} is over 85 % full"
          description: "Add space, or find the topic: magnetar admin topics list --sort size"
      - alert: MagnetarLedgersLackCopies
        expr: max(auditor_NUM_UNDER_REPLICATED_LEDGERS) > 0
        for: 30m
        labels: {severity: critical}
        annotations:
          summary: "Ledgers lack copies"
          description: "Copying needs a bookie that does not hold them yet: magnetar bookie under-replicated"
      - alert: MagnetarDamagedEntries
        expr: delta(magnetar_bookie_damaged_entries[1h]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Bookie {{ $labels.instance }} has found damaged entries"
          description: "Check its disk."
      - alert: MagnetarSlowJournal
        expr: bookie_journal_JOURNAL_SYNC{success="true",quantile="0.99"} > 100
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Syncs of bookie {{ $labels.instance }} take over 100 ms"
          description: "Receipts wait for them. Give the journal a fast disk of its own."
      - alert: MagnetarTopicsOverQuota
        expr: magnetar_broker_topics_over_quota > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Backlog quotas keep producers of {{ $labels.instance }} out"
          description: "Consume or clear the backlogs that this names: magnetar admin top"
      - alert: MagnetarOldBacklog
        expr: pulsar_storage_backlog_age_seconds > 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.topic }} has a backlog that is over an hour old"
          description: "Ask for the cause: magnetar admin topics why TOPIC SUBSCRIPTION"
