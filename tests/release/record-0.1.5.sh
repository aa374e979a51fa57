#!/usr/bin/env bash
# How the files in 0.1.5/ were written. They are never written again. The arguments and POSTGRES_URL are those of record-0.1.1.sh.
# shellcheck source=record-0.1.4.sh
. "$(dirname "$0")/record-0.1.4.sh"

# A nightly report with `wait_for`. That of 1 March is delivered, that of 2 March is pending at the paused sink, and that of 3 March
# waits for it. $1 is the database.
wait_for() {
  cat >litepost.toml <<TOML
[app.shop]
database = "$1"
retain = "36500d"
retain_log_days = 36500

[app.shop.recurring.report]
cron = "30 2 * * *"
time_zone = "Europe/Berlin"
topic = "tasks"
wait_for = "audit"

[app.shop.sink.audit]
type = "file"
connection.path = "events.jsonl"
TOML
  set_clock 2026-03-01T00:00Z
  litepost migrate
  deliver
  set_clock 2026-03-01T12:00Z
  deliver
  litepost pause shop.audit --actor operator
  set_clock 2026-03-02T12:00Z
  deliver
  set_clock 2026-03-03T12:00Z
  deliver
  set_clock yesterday
}

# Later releases reuse the functions.
[ "${BASH_SOURCE[0]}" = "$0" ] || return 0

fixture sqlite-wait-for wait_for shop.db
fixture postgres-wait-for in_postgres wait_for

find . -name '*.db' -exec sqlite3 {} 'PRAGMA wal_checkpoint(TRUNCATE)' \;
find . \( -name '*.lock' -o -name '*-reserve' \) -delete
