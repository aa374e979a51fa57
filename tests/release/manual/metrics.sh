#!/usr/bin/env bash
# Prints the metrics of a relay that has a handler, a dead letter, a replica and a recurring event. Run it in an empty directory.
set -euo pipefail

cat >litepost.toml <<TOML
[app.shop]
database = "shop.db"

[app.shop.sink.handler]
type = "handler"
topics = ["jobs"]
max_attempts = 1
connection.python = "shop:handle"

[app.shop.replica.copy]
type = "sqlite"
connection.path = "copy.db"

[app.shop.recurring.report]
cron = "30 2 * * *"
topic = "jobs"
TOML
printf 'def handle(event):\n    assert event.key != "fails"\n' >shop.py
sqlite3 shop.db "PRAGMA journal_mode = WAL; CREATE TABLE orders (id INTEGER PRIMARY KEY); INSERT INTO orders VALUES (1)" >&2
litepost migrate >&2

port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
litepost run --admin "127.0.0.1:$port" >&2 &
trap 'kill $!; wait' EXIT

# Prints the metrics once one of their lines matches $1, or after 30 seconds.
scrape() {
  for _ in $(seq 150); do
    if curl --silent "http://127.0.0.1:$port/metrics" >samples && grep --quiet "$1" samples; then break; fi
    sleep 0.2
  done
  cat samples
}

scrape '^litepost_replica_lag_seconds'

# The running relay syncs these commits, and measures that.
for key in succeeds fails; do litepost enqueue --topic jobs --type job --key "$key" --payload '{}' >&2; done
scrape '^litepost_dead_letters.* 1$'
