#!/usr/bin/env bash
# How the files in 0.1.4/ were written. They are never written again. The arguments and POSTGRES_URL are those of record-0.1.1.sh.
# shellcheck source=record-0.1.3.sh
. "$(dirname "$0")/record-0.1.3.sh"

set_clock() { echo $((($(date -d "$1" +%s) - $(date +%s)) * 1000)) >"$LITEPOST_CLOCK"; }

# A nightly report. That of 1 March is delivered, and that of 2 March is pending. $1 is the database.
recurring() {
  cat >litepost.toml <<TOML
[app.shop]
database = "$1"
retain = "36500d"
retain_log_days = 36500

[app.shop.recurring.report]
cron = "30 2 * * *"
time_zone = "Europe/Berlin"
topic = "tasks"
type = "Report"
payload = { args = [7] }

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
  litepost resume shop.audit --actor operator
  set_clock yesterday
}

# The topic `emails` has moved from the sink `audit`, which delivered email-1, to `mail`, which delivered email-2. The scheduled event
# `reminder` has moved with it. email-3 and order-2 are pending. before.toml is the earlier configuration. $1 is the database.
moved_topic() {
  app() { printf '[app.shop]\ndatabase = "%s"\nstart = "continue"\nretain = "36500d"\nretain_log_days = 36500\n' "$1"; }
  sink() { printf '\n[app.shop.sink.%s]\ntype = "file"\ntopics = [%s]\nconnection.path = "%s"\n' "$@"; }
  { app "$1" && sink audit '"orders", "emails"' events.jsonl; } | tee before.toml >litepost.toml
  litepost migrate
  event emails reminder --key r --deliver-after "$(date --utc --date '12 hours ago' +%FT%TZ)"
  event emails email-1 --key e
  event orders order-1 --key o
  deliver
  event emails email-2 --key e
  { app "$1" && sink audit '"orders"' events.jsonl && sink mail '"emails"' mail.jsonl; } >litepost.toml
  deliver
  event emails email-3 --key e
  event orders order-2 --key o
}

# Runs the function $1 with an outbox in PostgreSQL.
in_postgres() {
  empty_postgres
  DATABASE_URL=$POSTGRES_URL "$1" '${DATABASE_URL}'
  dump postgres outbox
}

# Later releases reuse the functions.
[ "${BASH_SOURCE[0]}" = "$0" ] || return 0

fixture sqlite-recurring recurring shop.db
fixture postgres-recurring in_postgres recurring
fixture sqlite-moved-topic moved_topic shop.db
fixture postgres-moved-topic in_postgres moved_topic

find . -name '*.db' -exec sqlite3 {} 'PRAGMA wal_checkpoint(TRUNCATE)' \;
find . \( -name '*.lock' -o -name '*-reserve' \) -delete
