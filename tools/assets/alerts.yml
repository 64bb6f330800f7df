# Alerts for RingMQ. Made by `ringmq generate prometheus-rules`.
#
# They expect that Prometheus scrapes /metrics of every broker and name server. `manual` names the page and
# heading that say what an alert means and what to do. `ringmq doctor` and the dashboard use the same thresholds.
groups:
  - name: ringmq
    rules:
      - alert: RingmqStopped
        expr: ringmq_shard_failed > 0
        labels: {severity: critical}
        annotations:
          summary: A shard of {{ $labels.instance }} has stopped writing after a disk error.
          manual: docs/runbook.md#ringmqstopped
      - alert: RingmqRefusesMessages
        expr: ringmq_shard_refuses_messages > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} rejects messages: its disk is full, or it is waiting for unreachable slaves."
          manual: docs/runbook.md#ringmqrefusesmessages
      - alert: RingmqBrokerAway
        expr: max(ringmq_namesrv_brokers_away) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Offline brokers: {{ $value }}. Messages that only they have are not delivered."
          manual: docs/runbook.md#ringmqbrokeraway
      - alert: RingmqSilent
        expr: |-
          up == 0 and on (job, instance)
            last_over_time({__name__=~"ringmq_connections|ringmq_namesrv_connections|ringmq_gateway_connections|ringmq_backup_age_seconds"}[1d])
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped: it is down or unreachable."
          manual: docs/runbook.md#ringmqsilent
      # A pod that is deleted or pending is no target, so it has no `up`.
      - alert: RingmqNoTargets
        expr: |-
          group by (job, namespace, service)
            (last_over_time({__name__=~"ringmq_connections|ringmq_namesrv_connections|ringmq_gateway_connections"}[1d]))
          unless on (job, namespace, service) up
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: All servers of {{ or $labels.service $labels.job }} have disappeared from the targets of Prometheus.
          manual: docs/runbook.md#ringmqnotargets
      - alert: RingmqNameServerMissing
        expr: |-
          ringmq_namesrv_links < ringmq_namesrv_configured
            and on (job, instance) ringmq_ready == 1 unless on (job, instance) ringmq_is_learner == 1
          or count by (controller) (ringmq_controller_voters) < max by (controller) (ringmq_controller_voters)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ or $labels.instance \"The controller\" }} misses a name server, and has {{ $value }} left."
          manual: docs/runbook.md#ringmqnameservermissing
      - alert: RingmqTooFewCopies
        expr: sum by (instance) (increase(ringmq_stored_weaker_total[5m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} stores messages under-replicated (below min_in_sync) or not flushed in time."
          manual: docs/runbook.md#ringmqtoofewcopies
      - alert: RingmqSlaveBehind
        expr: max by (instance) (ringmq_replica_lag_seconds unless ringmq_is_learner == 1) > 30
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A slave is {{ $value }} s behind, as reported by {{ $labels.instance }}.
          manual: docs/runbook.md#ringmqslavebehind
      - alert: RingmqLearnerBehind
        expr: max by (instance) (ringmq_replica_lag_seconds and ringmq_is_learner == 1) > 30
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The learner at {{ $labels.instance }} is {{ $value }} s behind, which the loss of the first site would lose.
          manual: docs/runbook.md#ringmqlearnerbehind
      - alert: RingmqDamage
        expr: sum by (instance) (ringmq_unrepaired_bytes) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} bytes on the disk of {{ $labels.instance }} are corrupt, and no other broker has them."
          manual: docs/runbook.md#ringmqdamage
      - alert: RingmqCertificateExpires
        expr: min by (instance) (ringmq_certificate_expiry_seconds > 0) - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
          manual: docs/runbook.md#ringmqcertificateexpires
      # The second part is for a controller that has never formed, and has no ID.
      - alert: RingmqNoElections
        expr: max by (controller) (ringmq_controller_has_leader) == 0 or on () max(ringmq_controller_is_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The controller has no quorum of name servers, so no master can be elected if one fails.
          manual: docs/runbook.md#ringmqnoelections
      - alert: RingmqDiskNearlyFull
        expr: ringmq_disk_free_bytes < 2 * ringmq_disk_watermark_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full: {{ $value | humanize1024 }}B are free."
          manual: docs/runbook.md#ringmqdisknearlyfull
      - alert: RingmqSlowDisk
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(ringmq_flush_seconds_bucket[5m]))) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The p99 flush latency of {{ $labels.instance }} is {{ $value | humanizeDuration }}.
          manual: docs/runbook.md#ringmqslowdisk
      - alert: RingmqGroupLate
        expr: max by (consumer_group) (ringmq_consumer_lag_seconds) > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The oldest message of group {{ $labels.consumer_group }} has waited for {{ $value | humanizeDuration }}.
          manual: docs/runbook.md#ringmqgrouplate
      - alert: RingmqGroupFailing
        expr: (sum by (job, namespace, cluster, consumer_group) (ringmq_consumer_recent_failures) > sum by (job, namespace, cluster, consumer_group) (ringmq_consumer_recent_attempts) / 2) >= 10
        labels: {severity: warning}
        annotations:
          summary: Most delivery attempts of group {{ $labels.consumer_group }} fail.
          manual: docs/runbook.md#ringmqgroupfailing
      - alert: RingmqUnreadExpire
        expr: count by (consumer_group, topic) (ringmq_consumer_expiry_seconds or ringmq_consumer_expired_messages) > 0
        labels: {severity: critical}
        annotations:
          summary: Group {{ or $labels.consumer_group "(none yet)" }} loses unread messages of {{ $labels.topic }} to retention.
          manual: docs/runbook.md#ringmqunreadexpire
      - alert: RingmqDeadLetters
        expr: sum(increase(ringmq_dead_letters_total[10m]) unless ringmq_dead_letters_unhandled == 0) > 0
        labels: {severity: warning}
        annotations:
          summary: Messages exhausted their retries and moved to a dead-letter topic.
          manual: docs/runbook.md#ringmqdeadletters
      - alert: RingmqFunctionFaults
        expr: sum by (function) (increase(ringmq_function_faults_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: The filter function {{ $labels.function }} fails, and those messages are delivered.
          manual: docs/runbook.md#ringmqfunctionfaults
      - alert: RingmqFunctionMissing
        expr: sum by (instance) (increase(ringmq_function_missing_total[2m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Consumers of {{ $labels.instance }} wait for a filter function that it does not run.
          manual: docs/runbook.md#ringmqfunctionmissing
      - alert: RingmqOpenTransactions
        expr: sum(increase(ringmq_transactions_given_up_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: Some transactions are still unresolved after the last check-back.
          manual: docs/runbook.md#ringmqopentransactions
      - alert: RingmqClock
        expr: max by (instance) (ringmq_clock_ahead_seconds) > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The clock of {{ $labels.instance }} jumped ahead by {{ $value | humanizeDuration }}.
          manual: docs/runbook.md#ringmqclock
      - alert: RingmqBackupOld
        expr: ringmq_backup_age_seconds > 3 * ringmq_backup_interval_seconds
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The backup at {{ $labels.instance }} has no recent restore point.
          manual: docs/runbook.md#ringmqbackupold
      - alert: RingmqBackupDataOld
        expr: ringmq_backup_data_age_seconds > ringmq_backup_age_seconds + 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The backup at {{ $labels.instance }} copies a broker that is stopped, cut off or lagging.
          manual: docs/runbook.md#ringmqbackupdataold
      - alert: RingmqFault
        expr: sum by (instance) (increase(ringmq_stalled_fetches_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: Consumers of {{ $labels.instance }} waited although there were messages. Please report it.
          manual: docs/runbook.md#ringmqfault
