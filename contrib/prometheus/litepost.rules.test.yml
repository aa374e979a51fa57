# promtool test rules contrib/prometheus/litepost.rules.test.yml: each alert fires for what it is about, after its time,
# and neither before nor after the remedy.
rule_files:
  - litepost.rules.yml
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - series: litepost_outbox_readable{database="shop.db"}
        values: "1x5 0x20 1x20"
      - series: litepost_destination_state{destination="shop.audit",state="stalled"}
        values: "0x5 1x20 0x20"
      - series: litepost_destination_state{destination="shop.audit",state="open"}
        values: "0x5 1x20 0x20"
      - series: litepost_oldest_pending_age_seconds{destination="shop.audit"}
        values: "0x5 301x20 1x20"
      - series: litepost_dead_letters{destination="shop.audit",reason="max_attempts"}
        values: "0x5 2x20 0x20"
      - series: litepost_lease_held{destination="shop.audit",lane="0"}
        values: "1x5 0x20 1x20"
      - series: litepost_pending_events{destination="shop.audit"}
        values: "7x47"
      - series: litepost_lease_token{destination="shop.audit",lane="0"}
        values: "1x5 2+1x20 22x20"
      - series: litepost_wal_bytes{database="shop.db"}
        values: "4096x5 536870912x20 4096x20"
      - series: litepost_pinned_readers{database="shop.db"}
        values: "0x5 1x20 0x20"
      - series: litepost_blocked_age_seconds{destination="shop.audit"}
        values: "0x5 7200x20 0x20"
      - series: litepost_disk_free_bytes{database="shop.db"}
        values: "2147483648x5 536870912x20 2147483648x20"
    alert_rule_test:
      # While all is well, and before an alert's time has passed.
      - { eval_time: 5m, alertname: LitepostOutboxUnreadable }
      - { eval_time: 5m, alertname: LitepostStalled }
      - { eval_time: 10m, alertname: LitepostOldestEventTooOld }
      - { eval_time: 15m, alertname: LitepostDestinationUnavailable }
      - { eval_time: 6m, alertname: LitepostDeadLetters }
      - { eval_time: 6m, alertname: LitepostNobodyDelivers }
      - { eval_time: 10m, alertname: LitepostLeasesChangeHands }
      - { eval_time: 15m, alertname: LitepostWalLarge }
      - { eval_time: 14m, alertname: LitepostReaderPinsWal }
      - { eval_time: 10m, alertname: LitepostKeyBlockedLong }
      - { eval_time: 10m, alertname: LitepostDiskNearlyFull }
      # The remedies take effect in minute 27. Takeovers count for 15 minutes.
      - { eval_time: 27m, alertname: LitepostOutboxUnreadable }
      - { eval_time: 27m, alertname: LitepostStalled }
      - { eval_time: 27m, alertname: LitepostOldestEventTooOld }
      - { eval_time: 27m, alertname: LitepostDestinationUnavailable }
      - { eval_time: 27m, alertname: LitepostDeadLetters }
      - { eval_time: 27m, alertname: LitepostNobodyDelivers }
      - { eval_time: 27m, alertname: LitepostWalLarge }
      - { eval_time: 27m, alertname: LitepostReaderPinsWal }
      - { eval_time: 27m, alertname: LitepostKeyBlockedLong }
      - { eval_time: 27m, alertname: LitepostDiskNearlyFull }
      - { eval_time: 37m, alertname: LitepostLeasesChangeHands }
      # In each alert's situation.
      - eval_time: 8m
        alertname: LitepostOutboxUnreadable
        exp_alerts:
          - exp_labels: { severity: critical, database: shop.db }
            exp_annotations:
              summary: "shop.db cannot be read"
              action: "Check the relay's log for permission errors, a full disk or a corrupt file."
      - eval_time: 6m
        alertname: LitepostStalled
        exp_alerts:
          - exp_labels: { severity: critical, destination: shop.audit, state: stalled }
            exp_annotations:
              summary: "shop.audit has stopped and needs an operator"
              action: "Run `litepost status` for the cause and the next step."
      - eval_time: 12m
        alertname: LitepostOldestEventTooOld
        exp_alerts:
          - exp_labels: { severity: warning, destination: shop.audit }
            exp_annotations:
              summary: "shop.audit: an event has waited for 5m 1s"
              action: "Run `litepost status` to check for an unavailable destination or a blocked key."
      - eval_time: 17m
        alertname: LitepostDestinationUnavailable
        exp_alerts:
          - exp_labels: { severity: warning, destination: shop.audit, state: open }
            exp_annotations:
              summary: "shop.audit has been unavailable for ten minutes"
              action: "Run `litepost status` for the cause. Pending events use no attempts during an outage."
      - eval_time: 8m
        alertname: LitepostDeadLetters
        exp_alerts:
          - exp_labels: { severity: warning, destination: shop.audit }
            exp_annotations: { summary: "shop.audit has 2 dead letters", action: "See `litepost dead list`." }
      - eval_time: 8m
        alertname: LitepostNobodyDelivers
        exp_alerts:
          - exp_labels: { severity: critical, destination: shop.audit, lane: "0" }
            exp_annotations:
              summary: "No relay holds lane 0 of shop.audit, and events are pending"
              action: "Check that a relay is running with this destination in its configuration."
      - eval_time: 12m
        alertname: LitepostLeasesChangeHands
        exp_alerts:
          - exp_labels: { severity: warning, destination: shop.audit, lane: "0" }
            exp_annotations:
              summary: "Lane 0 of shop.audit was taken over 7 times in 15 minutes"
              action: "Check whether a relay is crashing, or is starved of CPU for longer than its lease."
      - eval_time: 17m
        alertname: LitepostWalLarge
        exp_alerts:
          - exp_labels: { severity: warning, database: shop.db }
            exp_annotations:
              summary: "The WAL of shop.db has 512MiB"
              action: "Find and end the long read transaction that prevents checkpoints."
      - eval_time: 12m
        alertname: LitepostDiskNearlyFull
        exp_alerts:
          - exp_labels: { severity: critical, database: shop.db }
            exp_annotations:
              summary: "512MiB are free on the disk of shop.db"
              action: "Free some space. On a full disk, enqueueing and the application's transactions fail."
      - eval_time: 17m
        alertname: LitepostReaderPinsWal
        exp_alerts:
          - exp_labels: { severity: warning, database: shop.db }
            exp_annotations:
              summary: "1 processes hold long read transactions on shop.db"
              action: "Run `litepost doctor` to identify them. The WAL grows until they finish."
      - eval_time: 12m
        alertname: LitepostKeyBlockedLong
        exp_alerts:
          - exp_labels: { severity: warning, destination: shop.audit }
            exp_annotations:
              summary: "A key of shop.audit has waited 2h 0m 0s behind a failed event"
              action: "See `litepost dead list` and the error in `litepost status --json`; fix the cause or skip the event."
  - interval: 1m
    input_series:
      - series: litepost_recurring_next_timestamp_seconds{recurring="shop.late"}
        values: "0+60x16 3600x3"
      - series: litepost_recurring_next_timestamp_seconds{recurring="shop.punctual"}
        values: "60+60x20"
    alert_rule_test:
      - eval_time: 14m
        alertname: LitepostScheduleLate
      - eval_time: 17m
        alertname: LitepostScheduleLate
      - eval_time: 16m
        alertname: LitepostScheduleLate
        exp_alerts:
          - exp_labels: { severity: warning, recurring: shop.late }
            exp_annotations:
              summary: "The recurring event shop.late is late"
              action: "Run `litepost status` to see what it waits for."
