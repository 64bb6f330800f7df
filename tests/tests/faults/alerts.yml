# `promtool test rules`: each alert comes while its cause is there, and ends after it.
rule_files: [rules.yml]
evaluation_interval: 30s
tests:
  - interval: 30s
    input_series:
      - {series: 'ringmq_shard_failed{instance="a",shard="0"}', values: '0x10 1x10 0x10'}
      - {series: 'ringmq_shard_refuses_messages{instance="a",shard="0"}', values: '0x10 1x10 0x10'}
      - {series: 'ringmq_stored_weaker_total{instance="a",shard="0"}', values: '5x10 5+1x5 10x30'}
      - {series: 'ringmq_replica_lag_seconds{instance="a",shard="0"}', values: '0x10 60x10 0x10'}
      - {series: 'ringmq_is_learner{instance="a",shard="0"}', values: '0x40'}
      - {series: 'ringmq_replica_lag_seconds{instance="far",shard="0"}', values: '0x10 90x10 0x10'}
      - {series: 'ringmq_is_learner{instance="far",shard="0"}', values: '1x40'}
      - {series: 'ringmq_unrepaired_bytes{instance="a",shard="0"}', values: '0x10 4096x15 0x10'}
      - {series: 'ringmq_controller_is_leader{instance="n1"}', values: '1x10 0x10 0x10'}
      - {series: 'ringmq_controller_is_leader{instance="n2"}', values: '0x10 0x10 1x10'}
      - {series: 'ringmq_certificate_expiry_seconds{instance="a"}', values: '0x10 86400x10 9000000000x10'}
      - {series: 'ringmq_namesrv_brokers_away{instance="n1"}', values: '0x10 1x10 0x10'}
      - {series: 'up{instance="a",job="ringmq"}', values: '1x10 0x10 1x10'}
      - {series: 'ringmq_connections{instance="a",job="ringmq",node_id="broker-a"}', values: '7x10 _x10 7x10'}
      - {series: 'up{instance="other",job="web"}', values: '0x40'}
      - {series: 'ringmq_disk_free_bytes{instance="a"}', values: '4096x10 1536x15 4096x10'}
      - {series: 'ringmq_disk_watermark_bytes{instance="a"}', values: '1024x40'}
      - {series: 'ringmq_flush_seconds_bucket{instance="a",le="0.5"}', values: '0+100x10 1000+0x20 1000+100x30'}
      - {series: 'ringmq_flush_seconds_bucket{instance="a",le="1.0"}', values: '0+100x10 1000+100x20 3000+100x30'}
      - {series: 'ringmq_flush_seconds_bucket{instance="a",le="+Inf"}', values: '0+100x10 1000+100x20 3000+100x30'}
      - {series: 'ringmq_consumer_lag_seconds{instance="a",consumer_group="billing",topic="t"}', values: '0x10 660x15 0x10'}
      - {series: 'ringmq_consumer_recent_attempts{instance="a",consumer_group="billing",topic="t"}', values: '100x10 100x10 9x10'}
      - {series: 'ringmq_consumer_recent_failures{instance="a",consumer_group="billing",topic="t"}', values: '50x10 51x10 9x10'}
      - {series: 'ringmq_dead_letters_total{instance="a",shard="0"}', values: '5x10 6x40'}
      - {series: 'ringmq_transactions_given_up_total{instance="a",shard="0"}', values: '0x10 1x40'}
      - {series: 'ringmq_clock_ahead_seconds{instance="a",shard="0"}', values: '0x10 3600x10 0x10'}
      - {series: 'ringmq_stalled_fetches_total{instance="a",shard="0"}', values: '0x10 1x40'}
    alert_rule_test:
      - {eval_time: 4m, alertname: RingmqStopped}
      - eval_time: 8m
        alertname: RingmqStopped
        exp_alerts:
          - exp_labels: {severity: critical, instance: a, shard: "0"}
            exp_annotations:
              summary: A shard of a has stopped writing after a disk error.
              manual: docs/runbook.md#ringmqstopped
      - {eval_time: 13m, alertname: RingmqStopped}
      - {eval_time: 4m, alertname: RingmqRefusesMessages}
      - eval_time: 8m
        alertname: RingmqRefusesMessages
        exp_alerts:
          - exp_labels: {severity: critical, instance: a, shard: "0"}
            exp_annotations:
              summary: "a rejects messages: its disk is full, or it is waiting for unreachable slaves."
              manual: docs/runbook.md#ringmqrefusesmessages
      - {eval_time: 13m, alertname: RingmqRefusesMessages}
      - {eval_time: 4m, alertname: RingmqTooFewCopies}
      - eval_time: 8m
        alertname: RingmqTooFewCopies
        exp_alerts:
          - exp_labels: {severity: critical, instance: a}
            exp_annotations:
              summary: "a stores messages under-replicated (below min_in_sync) or not flushed in time."
              manual: docs/runbook.md#ringmqtoofewcopies
      - {eval_time: 20m, alertname: RingmqTooFewCopies}
      - {eval_time: 4m, alertname: RingmqSlaveBehind}
      - eval_time: 8m
        alertname: RingmqSlaveBehind
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: A slave is 60 s behind, as reported by a.
              manual: docs/runbook.md#ringmqslavebehind
      - {eval_time: 13m, alertname: RingmqSlaveBehind}
      - {eval_time: 4m, alertname: RingmqLearnerBehind}
      - eval_time: 8m
        alertname: RingmqLearnerBehind
        exp_alerts:
          - exp_labels: {severity: warning, instance: far}
            exp_annotations:
              summary: The learner at far is 90 s behind, which the loss of the first site would lose.
              manual: docs/runbook.md#ringmqlearnerbehind
      - {eval_time: 13m, alertname: RingmqLearnerBehind}
      - {eval_time: 6m, alertname: RingmqDamage}
      - eval_time: 12m
        alertname: RingmqDamage
        exp_alerts:
          - exp_labels: {severity: critical, instance: a}
            exp_annotations:
              summary: "4096 bytes on the disk of a are corrupt, and no other broker has them."
              manual: docs/runbook.md#ringmqdamage
      - {eval_time: 15m, alertname: RingmqDamage}
      - {eval_time: 4m, alertname: RingmqNoElections}
      - eval_time: 8m
        alertname: RingmqNoElections
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: The controller has no quorum of name servers, so no master can be elected if one fails.
              manual: docs/runbook.md#ringmqnoelections
      - {eval_time: 13m, alertname: RingmqNoElections}
      - {eval_time: 4m, alertname: RingmqCertificateExpires}
      - eval_time: 8m
        alertname: RingmqCertificateExpires
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: The certificate of a expires in 23h 52m 0s.
              manual: docs/runbook.md#ringmqcertificateexpires
      - {eval_time: 13m, alertname: RingmqCertificateExpires}
      - {eval_time: 4m, alertname: RingmqBrokerAway}
      - eval_time: 9m
        alertname: RingmqBrokerAway
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "Offline brokers: 1. Messages that only they have are not delivered."
              manual: docs/runbook.md#ringmqbrokeraway
      - {eval_time: 13m, alertname: RingmqBrokerAway}
      - {eval_time: 4m, alertname: RingmqSilent}
      - eval_time: 9m
        alertname: RingmqSilent
        exp_alerts:
          - exp_labels: {severity: critical, instance: a, job: ringmq}
            exp_annotations:
              summary: "a cannot be scraped: it is down or unreachable."
              manual: docs/runbook.md#ringmqsilent
      - {eval_time: 13m, alertname: RingmqSilent}
      - {eval_time: 4m, alertname: RingmqDiskNearlyFull}
      - eval_time: 12m
        alertname: RingmqDiskNearlyFull
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: "The disk of a is nearly full: 1.5kiB are free."
              manual: docs/runbook.md#ringmqdisknearlyfull
      - {eval_time: 15m, alertname: RingmqDiskNearlyFull}
      - {eval_time: 4m, alertname: RingmqSlowDisk}
      - eval_time: 15m
        alertname: RingmqSlowDisk
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: "The p99 flush latency of a is 995ms."
              manual: docs/runbook.md#ringmqslowdisk
      - {eval_time: 30m, alertname: RingmqSlowDisk}
      - {eval_time: 4m, alertname: RingmqGroupLate}
      - eval_time: 12m
        alertname: RingmqGroupLate
        exp_alerts:
          - exp_labels: {severity: warning, consumer_group: billing}
            exp_annotations:
              summary: "The oldest message of group billing has waited for 11m 0s."
              manual: docs/runbook.md#ringmqgrouplate
      - {eval_time: 15m, alertname: RingmqGroupLate}
      - {eval_time: 5m, alertname: RingmqGroupFailing}
      - eval_time: 6m
        alertname: RingmqGroupFailing
        exp_alerts:
          - exp_labels: {severity: warning, consumer_group: billing}
            exp_annotations:
              summary: "Most delivery attempts of group billing fail."
              manual: docs/runbook.md#ringmqgroupfailing
      - {eval_time: 12m, alertname: RingmqGroupFailing}
      - {eval_time: 4m, alertname: RingmqDeadLetters}
      - eval_time: 8m
        alertname: RingmqDeadLetters
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "Messages exhausted their retries and moved to a dead-letter topic."
              manual: docs/runbook.md#ringmqdeadletters
      - {eval_time: 20m, alertname: RingmqDeadLetters}
      - {eval_time: 4m, alertname: RingmqOpenTransactions}
      - eval_time: 8m
        alertname: RingmqOpenTransactions
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "Some transactions are still unresolved after the last check-back."
              manual: docs/runbook.md#ringmqopentransactions
      - {eval_time: 20m, alertname: RingmqOpenTransactions}
      - {eval_time: 4m, alertname: RingmqClock}
      - eval_time: 8m
        alertname: RingmqClock
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: "The clock of a jumped ahead by 1h 0m 0s."
              manual: docs/runbook.md#ringmqclock
      - {eval_time: 13m, alertname: RingmqClock}
      - {eval_time: 4m, alertname: RingmqFault}
      - eval_time: 8m
        alertname: RingmqFault
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: "Consumers of a waited although there were messages. Please report it."
              manual: docs/runbook.md#ringmqfault
      - {eval_time: 20m, alertname: RingmqFault}
  # An expiry is announced at five minutes, and its loss is reported from ten to fifteen.
  - interval: 30s
    input_series:
      - {series: 'ringmq_consumer_expiry_seconds{instance="a",consumer_group="billing",topic="orders"}', values: '_x10 300-30x9 stale'}
      - {series: 'ringmq_consumer_expired_messages{instance="a",consumer_group="billing",topic="orders"}', values: '_x20 7x9 stale'}
    alert_rule_test:
      - {eval_time: 4m, alertname: RingmqUnreadExpire}
      - eval_time: 6m
        alertname: RingmqUnreadExpire
        exp_alerts:
          - exp_labels: {severity: critical, consumer_group: billing, topic: orders}
            exp_annotations:
              summary: "Group billing loses unread messages of orders to retention."
              manual: docs/runbook.md#ringmqunreadexpire
      - eval_time: 13m
        alertname: RingmqUnreadExpire
        exp_alerts:
          - exp_labels: {severity: critical, consumer_group: billing, topic: orders}
            exp_annotations:
              summary: "Group billing loses unread messages of orders to retention."
              manual: docs/runbook.md#ringmqunreadexpire
      - {eval_time: 17m, alertname: RingmqUnreadExpire}
  # The topic has no group.
  - interval: 30s
    input_series:
      - {series: 'ringmq_consumer_expiry_seconds{instance="a",topic="orders"}', values: '300x9'}
    alert_rule_test:
      - eval_time: 3m
        alertname: RingmqUnreadExpire
        exp_alerts:
          - exp_labels: {severity: critical, topic: orders}
            exp_annotations:
              summary: "Group (none yet) loses unread messages of orders to retention."
              manual: docs/runbook.md#ringmqunreadexpire
  # The letter is handled after two minutes.
  - interval: 30s
    input_series:
      - {series: 'ringmq_dead_letters_total{instance="a",shard="0"}', values: '5x10 6x40'}
      - {series: 'ringmq_dead_letters_unhandled{instance="a",shard="0"}', values: '0x10 1x3 0x36'}
    alert_rule_test:
      - eval_time: 7m
        alertname: RingmqDeadLetters
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "Messages exhausted their retries and moved to a dead-letter topic."
              manual: docs/runbook.md#ringmqdeadletters
      - {eval_time: 9m, alertname: RingmqDeadLetters}
  # One fault; and consumers that wait for a function, at b only for a moment.
  - interval: 30s
    input_series:
      - {series: 'ringmq_function_faults_total{instance="a",shard="0",function="f",kind="trap"}', values: '0x10 1x40'}
      - {series: 'ringmq_function_missing_total{instance="a",shard="0"}', values: '0+60x20 1200x30'}
      - {series: 'ringmq_function_missing_total{instance="b",shard="0"}', values: '0x12 2x38'}
    alert_rule_test:
      - eval_time: 7m
        alertname: RingmqFunctionFaults
        exp_alerts:
          - exp_labels: {severity: warning, function: f}
            exp_annotations:
              summary: "The filter function f fails, and those messages are delivered."
              manual: docs/runbook.md#ringmqfunctionfaults
      - eval_time: 7m
        alertname: RingmqFunctionMissing
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: "Consumers of a wait for a filter function that it does not run."
              manual: docs/runbook.md#ringmqfunctionmissing
      - {eval_time: 20m, alertname: RingmqFunctionFaults}
      - {eval_time: 20m, alertname: RingmqFunctionMissing}
  - interval: 30s
    input_series:
      - {series: 'ringmq_gateway_connections{instance="g",job="ringmq",protocol="mqtt"}', values: '3x10'}
      - {series: 'up{instance="g",job="ringmq"}', values: '1x10 0x20'}
    alert_rule_test:
      - {eval_time: 4m, alertname: RingmqSilent}
      - eval_time: 14m
        alertname: RingmqSilent
        exp_alerts:
          - exp_labels: {severity: critical, instance: g, job: ringmq}
            exp_annotations:
              summary: "g cannot be scraped: it is down or unreachable."
              manual: docs/runbook.md#ringmqsilent
  - interval: 1m
    input_series:
      - {series: 'ringmq_backup_age_seconds{instance="b"}', values: '0+60x12 30x5'}
      - {series: 'ringmq_backup_interval_seconds{instance="b"}', values: '60x18'}
    alert_rule_test:
      - {eval_time: 7m, alertname: RingmqBackupOld}
      - eval_time: 11m
        alertname: RingmqBackupOld
        exp_alerts:
          - exp_labels: {severity: warning, instance: b}
            exp_annotations:
              summary: "The backup at b has no recent restore point."
              manual: docs/runbook.md#ringmqbackupold
      - {eval_time: 15m, alertname: RingmqBackupOld}
  - interval: 1m
    input_series:
      - {series: 'ringmq_backup_age_seconds{instance="b"}', values: '30x18'}
      - {series: 'ringmq_backup_data_age_seconds{instance="b"}', values: '31x2 60+60x9 31x5'}
    alert_rule_test:
      - {eval_time: 7m, alertname: RingmqBackupDataOld}
      - eval_time: 11m
        alertname: RingmqBackupDataOld
        exp_alerts:
          - exp_labels: {severity: warning, instance: b}
            exp_annotations:
              summary: "The backup at b copies a broker that is stopped, cut off or lagging."
              manual: docs/runbook.md#ringmqbackupdataold
      - {eval_time: 15m, alertname: RingmqBackupDataOld}
  # Two installations. From five to fifteen minutes, one of production's name servers is no target, and the others have no leader.
  - interval: 30s
    input_series:
      - {series: 'ringmq_controller_is_leader{instance="s1"}', values: '1x40'}
      - {series: 'ringmq_controller_has_leader{instance="s1",controller="5a"}', values: '1x40'}
      - {series: 'ringmq_controller_voters{instance="s1",controller="5a"}', values: '1x40'}
      - {series: 'ringmq_controller_is_leader{instance="p1"}', values: '1x9 0x19 1x10'}
      - {series: 'ringmq_controller_has_leader{instance="p1",controller="b7"}', values: '1x9 0x19 1x10'}
      - {series: 'ringmq_controller_voters{instance="p1",controller="b7"}', values: '3x40'}
      - {series: 'ringmq_controller_voters{instance="p2",controller="b7"}', values: '3x40'}
      - {series: 'ringmq_controller_voters{instance="p3",controller="b7"}', values: '3x9 stale _x19 3x10'}
      - {series: 'ringmq_consumer_recent_attempts{namespace="staging",consumer_group="billing"}', values: '900x40'}
      - {series: 'ringmq_consumer_recent_failures{namespace="staging",consumer_group="billing"}', values: '0x40'}
      - {series: 'ringmq_consumer_recent_attempts{namespace="shop",consumer_group="billing"}', values: '90x40'}
      - {series: 'ringmq_consumer_recent_failures{namespace="shop",consumer_group="billing"}', values: '90x40'}
    alert_rule_test:
      - {eval_time: 4m, alertname: RingmqNoElections}
      - eval_time: 9m
        alertname: RingmqNoElections
        exp_alerts:
          - exp_labels: {severity: critical, controller: b7}
            exp_annotations:
              summary: The controller has no quorum of name servers, so no master can be elected if one fails.
              manual: docs/runbook.md#ringmqnoelections
      - {eval_time: 17m, alertname: RingmqNoElections}
      - {eval_time: 4m, alertname: RingmqNameServerMissing}
      - eval_time: 9m
        alertname: RingmqNameServerMissing
        exp_alerts:
          - exp_labels: {severity: warning, controller: b7}
            exp_annotations:
              summary: The controller misses a name server, and has 2 left.
              manual: docs/runbook.md#ringmqnameservermissing
      - {eval_time: 17m, alertname: RingmqNameServerMissing}
      - eval_time: 4m
        alertname: RingmqGroupFailing
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, consumer_group: billing}
            exp_annotations:
              summary: "Most delivery attempts of group billing fail."
              manual: docs/runbook.md#ringmqgroupfailing
  # From five to fifteen minutes, no name server has a pod. The new one has another address. Broker b is still starting.
  - interval: 30s
    input_series:
      - {series: 'ringmq_namesrv_connections{instance="n1",job="ringmq",service="mq-names"}', values: '3x9 stale'}
      - {series: 'up{instance="n1",job="ringmq",service="mq-names"}', values: '1x9 stale'}
      - {series: 'up{instance="n2",job="ringmq",service="mq-names"}', values: '_x30 1x10'}
      - {series: 'ringmq_connections{instance="a",job="ringmq",service="mq-brokers"}', values: '3x40'}
      - {series: 'up{instance="a",job="ringmq",service="mq-brokers"}', values: '1x40'}
      - {series: 'ringmq_namesrv_links{instance="a",job="ringmq"}', values: '1x9 0x19 1x10'}
      - {series: 'ringmq_namesrv_configured{instance="a",job="ringmq"}', values: '1x40'}
      - {series: 'ringmq_ready{instance="a",job="ringmq"}', values: '1x40'}
      - {series: 'ringmq_namesrv_links{instance="b",job="ringmq"}', values: '0x40'}
      - {series: 'ringmq_namesrv_configured{instance="b",job="ringmq"}', values: '1x40'}
      - {series: 'ringmq_ready{instance="b",job="ringmq"}', values: '0x40'}
    alert_rule_test:
      - {eval_time: 4m, alertname: RingmqNoTargets}
      - eval_time: 12m
        alertname: RingmqNoTargets
        exp_alerts:
          - exp_labels: {severity: critical, job: ringmq, service: mq-names}
            exp_annotations:
              summary: All servers of mq-names have disappeared from the targets of Prometheus.
              manual: docs/runbook.md#ringmqnotargets
      - {eval_time: 17m, alertname: RingmqNoTargets}
      - {eval_time: 4m, alertname: RingmqNameServerMissing}
      - eval_time: 12m
        alertname: RingmqNameServerMissing
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, job: ringmq}
            exp_annotations:
              summary: a misses a name server, and has 0 left.
              manual: docs/runbook.md#ringmqnameservermissing
      - {eval_time: 17m, alertname: RingmqNameServerMissing}
