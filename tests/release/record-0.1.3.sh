#!/usr/bin/env bash
# How the files in 0.1.3/ were written. They are never written again. The arguments and variables are those of record-0.1.1.sh.
# shellcheck source=record-0.1.2.sh
. "$(dirname "$0")/record-0.1.2.sh"

# With the comments, by which a replica recognises its tables.
dump_postgres() { pg_dump --no-owner --no-privileges "$POSTGRES_URL" | grep -Ev '^\\(un)?restrict '; }

# A ledger with the records of what it has applied. The key `blocked` still waits for its item, and bolt 4 is pending.
# In shop-backup.db, bolt 2, blocked 1 and late 1 are pending. warehouse-backup has only bolt 1.
# $1 is the type, and $2 its connection.
records() {
  cat >litepost.toml <<TOML
[app.shop]
database = "shop.db"
retain = "36500d"
retain_log_days = 36500

[app.shop.db.stock]
type = "$1"
tables = ["stock"]
retry = { first = "2m" }
retain_ledger = "36500d"
connection = { $2 }
TOML
  litepost migrate
  stock bolt 1
  deliver
  dump "$1" warehouse-backup
  stock bolt 2
  stock blocked 1
  stock late 1
  cp shop.db shop-backup.db
  deliver
  "$1" "INSERT INTO items VALUES ('late')"
  litepost retry shop.stock --key late --actor operator
  deliver
  stock bolt 3
  deliver_unsaved
  stock bolt 4
}

sqlite_records() {
  sqlite "${TABLES/serial/integer}"
  records sqlite 'path = "warehouse.db", foreign_keys = true'
}

postgres_records() {
  empty_postgres
  postgres "$TABLES"
  DATABASE_URL=$POSTGRES_URL records postgres 'url = "${DATABASE_URL}"'
  dump postgres warehouse
  rm warehouse-backup.sql
}

mysql_records() {
  local database=${MYSQL_URL##*/}
  mysql "DROP DATABASE $database; CREATE DATABASE $database; USE $database; $TABLES"
  DATABASE_URL=$MYSQL_URL records mysql 'url = "${DATABASE_URL}"'
  dump mysql warehouse
  rm warehouse-backup.sql
}

# The relay has stopped the destination, because the database $1 was restored in place.
stop_after_restore() {
  sqlite_records
  sqlite3 "$1.db" ".restore $1-backup.db"
  deliver
  rm ./*-backup.db
}

# A sink of each type without a ledger, named for its topic. Only `stdout` has events: three delivered, and two pending.
receivers() {
  sink() { printf '\n[app.shop.sink.old_%s]\ntype = "%s"\ntopics = ["%s"%s]\n%s\n' "$1" "$1" "$1" "${3:-}" "$2"; }
  {
    printf '[app.shop]\ndatabase = "shop.db"\nretain = "36500d"\nretain_log_days = 36500\n'
    sink stdout 'connection = {}' ', "emails"'
    sink file 'connection.path = "events.jsonl"'
    sink exec 'connection.command = ["./deliver", "--all"]'
    sink handler $'start = "earliest"\nconnection.python = "jobs:run"'
    sink webhook $'start = "now"\nconnection = { url = "http://user:pass@127.0.0.1:1/hook?token=a&shop=b", allow_private_addresses = true }'
    sink nats 'connection = { url = "nats://127.0.0.1:1", stream = "S", subject = "s.{topic}" }'
    sink rabbitmq 'connection = { url = "amqp://127.0.0.1:1", exchange = "e", routing_key = "{topic}" }'
    sink mqtt 'connection = { url = "mqtt://127.0.0.1:1", topic = "m/{topic}" }'
    sink kafka 'connection = { brokers = "127.0.0.1:1", topic = "k" }'
  } >litepost.toml
  litepost migrate
  event stdout order-1 --key o
  event emails email-1 --key e
  event emails email-2 --key e
  deliver
  event stdout order-2 --key o
  event emails email-3 --key e
}

# `where` has left out the events named small. The cursor is still before small-2, whose key has a later event in the file.
# $1 is the database.
left_out() {
  cat >litepost.toml <<TOML
[app.shop]
database = "$1"
retain = "36500d"
retain_log_days = 36500

[app.shop.sink.audit]
type = "file"
where = "payload ->> 'n' LIKE 'large%'"
connection = { path = "events.jsonl" }
TOML
  litepost migrate
  for id in small-1 large-1; do event orders "$id" --key o; done
  deliver
  for id in small-2 large-2; do event orders "$id" --key o; done
  deliver_unsaved
  for id in small-3 large-3; do event orders "$id" --key o; done
}

postgres_left_out() {
  empty_postgres
  DATABASE_URL=$POSTGRES_URL left_out '${DATABASE_URL}'
  dump postgres outbox
}

# A replica whose source has stored a time zone, and another for one column. Visit 2 is logged, and not yet replicated.
time_zones() {
  empty_postgres
  sqlite3 shop.db "PRAGMA journal_mode = WAL;
    CREATE TABLE visits (id INTEGER PRIMARY KEY, local TIMESTAMPTZ, created TIMESTAMPTZ, note TEXT);
    INSERT INTO visits VALUES (1, '2026-07-01 09:00:00', '2026-07-01 09:00:00', 'first')"
  litepost replicate shop.db "$POSTGRES_URL" --name shop.copy --until-idle --time-zone America/Chicago --time-zone visits.created=UTC
  sqlite3 shop.db "INSERT INTO visits VALUES (2, '2026-01-01 09:00:00', '2026-01-01 09:00:00', 'second')"
  dump postgres target
}

# Three sources in shared tables. Only acme.db has the column `currency`, bolt.db has a logged change, and device.db was removed.
shared() {
  empty_postgres
  mkdir tenants
  for file in tenants/acme.db tenants/bolt.db device.db; do
    sqlite3 $file "PRAGMA journal_mode = WAL;
      CREATE TABLE orders (id INTEGER PRIMARY KEY, total INTEGER); INSERT INTO orders VALUES (1, 40), (2, 50)"
  done
  cat >litepost.toml <<'TOML'
[app.shop]
database = "tenants/*.db"

[app.shop.replica.all]
type = "postgres"
source_column = "tenant"
connection.url = "${DATABASE_URL}"
TOML
  sqlite3 tenants/acme.db "ALTER TABLE orders ADD COLUMN currency TEXT DEFAULT 'EUR'"
  DATABASE_URL=$POSTGRES_URL litepost replicate --until-idle
  litepost replicate device.db "$POSTGRES_URL" --name shop.device --source-column tenant --source pump-17 --until-idle
  litepost replicate "$POSTGRES_URL" --remove-source pump-17
  sqlite3 tenants/bolt.db "DELETE FROM orders WHERE id = 2; INSERT INTO orders VALUES (3, 60)"
  dump postgres target
}

# Later releases reuse the functions.
[ "${BASH_SOURCE[0]}" = "$0" ] || return 0

fixture sqlite-records sqlite_records
fixture postgres-records postgres_records
fixture mysql-records mysql_records
fixture outbox-behind stop_after_restore shop
fixture destination-behind stop_after_restore warehouse
fixture receivers receivers
fixture sqlite-left-out left_out shop.db
fixture postgres-left-out postgres_left_out
fixture time-zones time_zones
fixture shared shared
fixture sqlite-outbox outbox shop.db
fixture replica replica
fixture changes changes
fixture writer writer

rm sqlite-records/warehouse-backup.db
find . \( -name '*.db' -o -name '*.state' \) -exec sqlite3 {} 'PRAGMA wal_checkpoint(TRUNCATE)' \;
find . \( -name '*.lock' -o -name '*-reserve' \) -delete
gzip --best --no-name replica/*.db
