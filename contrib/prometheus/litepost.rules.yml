groups:
  - name: litepost
    rules:
      - alert: LitepostOutboxUnreadable
        expr: litepost_outbox_readable == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.database }} cannot be read"
          action: "Check the relay's log for permission errors, a full disk or a corrupt file."
      - alert: LitepostStalled
        expr: litepost_destination_state{state="stalled"} == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.destination }} has stopped and needs an operator"
          action: "Run `litepost status` for the cause and the next step."
      - alert: LitepostOldestEventTooOld
        expr: litepost_oldest_pending_age_seconds > 300
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.destination }}: an event has waited for {{ $value | humanizeDuration }}"
          action: "Run `litepost status` to check for an unavailable destination or a blocked key."
      - alert: LitepostDestinationUnavailable
        expr: litepost_destination_state{state="open"} == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.destination }} has been unavailable for ten minutes"
          action: "Run `litepost status` for the cause. Pending events use no attempts during an outage."
      - alert: LitepostDeadLetters
        expr: sum by (destination) (litepost_dead_letters) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.destination }} has {{ $value }} dead letters"
          action: "See `litepost dead list`."
      - alert: LitepostNobodyDelivers
        expr: litepost_lease_held == 0 and on (destination) litepost_oldest_pending_age_seconds > 0
          unless on (destination) litepost_destination_condition{condition=~"unavailable|paused|stopped"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No relay holds lane {{ $labels.lane }} of {{ $labels.destination }}, and events are pending"
          action: "Check that a relay is running with this destination in its configuration."
      - alert: LitepostLeasesChangeHands
        expr: changes(litepost_lease_token[15m]) > 5
        labels: { severity: warning }
        annotations:
          summary: "Lane {{ $labels.lane }} of {{ $labels.destination }} was taken over {{ $value }} times in 15 minutes"
          action: "Check whether a relay is crashing, or is starved of CPU for longer than its lease."
      - alert: LitepostWalLarge
        expr: litepost_wal_bytes > 268435456
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The WAL of {{ $labels.database }} has {{ $value | humanize1024 }}B"
          action: "Find and end the long read transaction that prevents checkpoints."
      - alert: LitepostReaderPinsWal
        expr: min_over_time(litepost_pinned_readers[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} processes hold long read transactions on {{ $labels.database }}"
          action: "Run `litepost doctor` to identify them. The WAL grows until they finish."
      - alert: LitepostKeyBlockedLong
        expr: litepost_blocked_age_seconds > 3600
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A key of {{ $labels.destination }} has waited {{ $value | humanizeDuration }} behind a failed event"
          action: "See `litepost dead list` and the error in `litepost status --json`; fix the cause or skip the event."
      - alert: LitepostDiskNearlyFull
        expr: litepost_disk_free_bytes < 1073741824
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value | humanize1024 }}B are free on the disk of {{ $labels.database }}"
          action: "Free some space. On a full disk, enqueueing and the application's transactions fail."
      - alert: LitepostScheduleLate
        expr: litepost_recurring_next_timestamp_seconds <= timestamp(litepost_recurring_next_timestamp_seconds)
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The recurring event {{ $labels.recurring }} is late"
          action: "Run `litepost status` to see what it waits for."
