#!/usr/bin/env bash
# How the files in 0.1.2/ were written. They are never written again. The arguments and variables are those of record-0.1.1.sh,
# whose installations this writes in the formats of 0.1.2, with the file destination's journal.
# shellcheck source=record-0.1.1.sh
. "$(dirname "$0")/record-0.1.1.sh"

sqlite() { sqlite3 warehouse.db "$1"; }
dump() {
  case $1 in
  sqlite) sqlite ".backup $2.db" ;;
  postgres) dump_postgres >"$2.sql" ;;
  mysql) mariadb-dump --no-defaults --socket "$MYSQL_SOCKET" -u root --compact "${MYSQL_URL##*/}" | grep -v 'sandbox mode' >"$2.sql" ;;
  esac
}

# A ledger with gaps, stamps and an adoption, which is ahead of its cursor. The key `blocked` still waits for its item.
# shop-backup.db is from before the first delivery. warehouse-backup is from after the adoption, and lacks only late 1 and what follows.
# $1 is the type, and $2 its connection.
history() {
  cat >litepost.toml <<TOML
[app.shop]
database = "shop.db"
retain = "36500d"
retain_log_days = 36500

[app.shop.db.stock]
type = "$1"
tables = ["stock"]
retry = { first = "2m" }
connection = { $2 }
TOML
  litepost migrate
  stock blocked 1
  stock blocked 2
  stock late 1
  stock bolt 1
  litepost backup --database shop.db shop-backup.db
  deliver
  litepost adopt --in-place --actor operator
  stock bolt 2
  deliver
  dump "$1" warehouse-backup
  "$1" "INSERT INTO items VALUES ('late')"
  litepost retry shop.stock --key late --actor operator
  deliver
  stock bolt 3
  deliver_unsaved
  stock bolt 4
}

sqlite_ledger() {
  sqlite "${TABLES/serial/integer}"
  history sqlite 'path = "warehouse.db", foreign_keys = true'
}

postgres_ledger() {
  empty_postgres
  postgres "$TABLES"
  DATABASE_URL=$POSTGRES_URL history postgres 'url = "${DATABASE_URL}"'
  dump postgres warehouse
}

mysql_ledger() {
  local database=${MYSQL_URL##*/}
  mysql "DROP DATABASE $database; CREATE DATABASE $database; USE $database; $TABLES"
  DATABASE_URL=$MYSQL_URL history mysql 'url = "${DATABASE_URL}"'
  dump mysql warehouse
}

# The destination was restored from its backup, and the relay has stopped it.
stopped() {
  sqlite_ledger
  sqlite ".restore warehouse-backup.db"
  deliver
  rm ./*-backup.db
}

# Scheduled events, of which the first is cancelled. $1 is the database.
cancelled() {
  cat >litepost.toml <<TOML
[app.shop]
database = "$1"
retain_log_days = 36500

[app.shop.sink.audit]
type = "file"
connection = { path = "events.jsonl" }
TOML
  litepost migrate
  local soon
  soon=$(date --utc --date '20 seconds' +%FT%TZ)
  for id in cancelled kept; do event reminders "$id" --key "$id" --deliver-after "$soon"; done
  event reminders future --key future --deliver-after 2200-01-01T00:00:00Z
  litepost cancel cancelled --actor operator
  deliver
}

postgres_cancelled() {
  empty_postgres
  DATABASE_URL=$POSTGRES_URL cancelled '${DATABASE_URL}'
  dump postgres outbox
}

# Later releases reuse the functions.
[ "${BASH_SOURCE[0]}" = "$0" ] || return 0

fixture sqlite-outbox outbox shop.db
fixture postgres-outbox postgres_outbox
fixture sqlite-cancelled cancelled shop.db
fixture postgres-cancelled postgres_cancelled
fixture sqlite-ledger sqlite_ledger
fixture postgres-ledger postgres_ledger
fixture mysql-ledger mysql_ledger
fixture stopped stopped
fixture replica replica
fixture changes changes
fixture writer writer

find . \( -name '*.db' -o -name '*.state' \) -exec sqlite3 {} 'PRAGMA wal_checkpoint(TRUNCATE)' \;
find . -name '*.lock' -delete
gzip --best --no-name replica/*.db
