#!/usr/bin/env bash
# How the files in format-1/ were written. They are never written again: a later format gets a directory of its own.
# Usage: record-format-1.sh RELEASED_BINARY_WITH_FAILPOINTS EMPTY_DIRECTORY
set -eu
binary=$(readlink -f "$1")
cd "$2"
litepost() { "$binary" "$@"; }
event() { litepost enqueue --topic "$1" --id "$2" --payload "{\"n\":\"$2\"}" "${@:3}"; }
stock() {
  litepost enqueue --topic stock --type sql --key "$1" --id "$1-$2" \
    --payload "{\"sql\":\"INSERT INTO stock (item, n) VALUES (?, ?)\",\"args\":[\"$1\",$2]}"
}
configure() {
  cat >litepost.toml <<TOML
[app.shop]
database = "shop.db"
retain_log_days = 36500

[app.shop.sink.audit]
type = "file"
topics = ["orders", "emails", "reminders"]
connection = { path = "events.jsonl" }

[app.shop.db.stock]
type = "sqlite"
tables = ["stock"]
retry = { first = "$2", max_attempts = $1 }
connection = { path = "warehouse.db" }
TOML
}

sqlite3 shop.db 'PRAGMA journal_mode = WAL'
sqlite3 warehouse.db "
  CREATE TABLE stock (item TEXT, n INTEGER);
  CREATE TABLE closed (item TEXT);
  INSERT INTO closed VALUES ('dead'), ('blocked');
  CREATE TRIGGER refuse BEFORE INSERT ON stock WHEN NEW.item IN (SELECT item FROM closed)
  BEGIN SELECT RAISE(ABORT, 'this item is closed'); END"
configure 1 1s
litepost migrate

# Delivered and pruned events, and a dead letter.
event orders order-1 --key 501 --aggregate-version 1
event orders order-2 --key 501 --aggregate-version 2
stock bolt 1
stock dead 1
litepost run --until-idle || true

# A blocked key, a paused topic and two scheduled events.
configure 10 2m
litepost pause shop.audit --topic emails --actor operator --reason maintenance
stock blocked 1
stock blocked 2
stock bolt 2
event emails email-1 --key a
event emails email-2 --key a
event reminders due --key due --deliver-after "$(date --utc --date '1 minute' +%FT%TZ)"
event reminders future --key future --deliver-after 2200-01-01T00:00:00Z
litepost run --until-idle || true

# Delivered, but the cursor does not know: the state after a crash.
event orders order-3 --key 501 --aggregate-version 3
stock bolt 3
LITEPOST_FAILPOINT=settle.before-commit=errors litepost run --until-idle --timeout 2 || true

# Pending events.
event orders order-4 --key 501 --aggregate-version 4 --type OrderPaid --header tenant=a --source till --dedup-key paid
printf '\0\377' | litepost enqueue --topic orders --key 501 --id binary --payload-file -
stock bolt 4

litepost inbox schema --dialect sqlite | sqlite3 consumer.db
for id in order-1 order-2; do litepost inbox claim --url sqlite:consumer.db --scope mail --id "$id"; done

for file in *.db; do sqlite3 "$file" 'PRAGMA wal_checkpoint(TRUNCATE)'; done
