#!/usr/bin/env bash
# How the files in 0.1.1/ were written. They are never written again: a later release gets a directory of its own.
# Usage: record-0.1.1.sh RELEASED_BINARY_WITH_FAILPOINTS RELEASED_PYTHON_SOURCE EMPTY_DIRECTORY
# POSTGRES_URL names a scratch PostgreSQL database, and MYSQL_URL and MYSQL_SOCKET a scratch MariaDB. Both are emptied.
set -eu
binary=$(readlink -f "$1")
PYTHONPATH=$(readlink -f "$2")
export PYTHONPATH PYTHONDONTWRITEBYTECODE=1
cd "$3"

# The clock is a day slow, so that every retry and near schedule is due when a test runs.
LITEPOST_CLOCK=$(mktemp)
export LITEPOST_CLOCK
trap 'rm "$LITEPOST_CLOCK"' EXIT
echo -86400000 >"$LITEPOST_CLOCK"

litepost() { "$binary" "$@"; }
# The exit status is 1 while blocked, paused or scheduled events remain.
deliver() { litepost run --until-idle || [ $? = 1 ]; }
# Leaves the destinations ahead of their cursors, as a crash does.
deliver_unsaved() { LITEPOST_FAILPOINT=settle.before-commit=errors litepost run --until-idle --timeout 5 || true; }
event() { litepost enqueue --topic "$1" --id "$2" --payload "{\"n\":\"$2\"}" "${@:3}"; }
statement() { litepost enqueue --topic "$1" --type sql --key "$2" --id "$3" --payload "{\"sql\":\"$4\",\"args\":[$5]}"; }
stock() { statement "${3:-stock}" "$1" "${3:+$3-}$1-$2" "INSERT INTO ${3:-stock} (item, n) VALUES (?, ?)" "\"$1\",$2"; }
postgres() { psql -Xq -v ON_ERROR_STOP=1 -d "$POSTGRES_URL" -c "$1"; }
empty_postgres() { postgres 'DROP SCHEMA public CASCADE; CREATE SCHEMA public'; }
dump_postgres() { pg_dump --no-owner --no-privileges --no-comments "$POSTGRES_URL" | grep -Ev '^\\(un)?restrict '; }
mysql() { mariadb --no-defaults --socket "$MYSQL_SOCKET" -u root -D "${MYSQL_URL##*/}" -e "$1"; }
fixture() { mkdir "$1" && (cd "$1" && "${@:2}"); }

# Scheduled, paused, held and unrouted events that are set aside, and a filter that has changed. $1 is the database.
outbox() {
  configure() {
    cat >litepost.toml <<TOML
[app.shop]
database = "$1"
retain_log_days = 36500
retain_unrouted = "never"

[app.shop.sink.audit]
type = "file"
topics = ["orders", "emails", "reminders", "$2"]
connection = { path = "events.jsonl" }

[app.shop.db.stock]
type = "sqlite"
tables = ["stock"]
lanes = 2
max_attempts = 1
on_dead = "hold"
connection = { path = "warehouse.db" }
TOML
  }
  sqlite3 warehouse.db "
    CREATE TABLE stock (item TEXT, n INTEGER);
    CREATE TABLE closed (item TEXT);
    INSERT INTO closed VALUES ('held');
    CREATE TRIGGER refuse BEFORE INSERT ON stock WHEN NEW.item IN (SELECT item FROM closed)
    BEGIN SELECT RAISE(ABORT, 'this item is closed'); END"
  configure "$1" coupons
  litepost migrate
  [ "$1" = shop.db ] || postgres "INSERT INTO litepost_meta VALUES ('partition_events', '4')"
  event orders order-1 --key 501 --aggregate-version 1
  event coupons coupon-1 --key c
  stock bolt 1
  deliver

  litepost pause shop.audit --topic emails --actor operator --reason maintenance
  litepost pause shop.audit --topic coupons --actor operator --reason retired
  for n in 1 2 3; do stock held "$n"; done
  event emails email-1 --key a
  event emails email-2 --key a
  event coupons coupon-2 --key c
  event invoices invoice-1 --key i
  event refunds refund-1 --key r
  event reminders due --key due --deliver-after "$(date --utc --date '12 hours ago' +%FT%TZ)"
  event reminders future --key future --deliver-after 2200-01-01T00:00:00Z
  event orders order-2 --key 501 --aggregate-version 2
  deliver

  # The new filter drops coupons, of which one is pending, and takes refunds, of which one is unrouted and then paused.
  litepost pause shop.audit --topic refunds --actor operator --reason review
  configure "$1" refunds
  event refunds refund-2 --key r
  stock bolt 2
  deliver
  litepost prune --now

  event orders order-3 --key 501 --aggregate-version 3
  stock bolt 3
  deliver_unsaved

  # Pending events. In PostgreSQL, the first is in the next partition, and the others are still in the intake table.
  event orders order-4 --key 501 --aggregate-version 4 --type OrderPaid --header tenant=a --source till --dedup-key paid
  [ "$1" = shop.db ] || postgres "SELECT litepost_move(1, 1000)"
  printf '\0\377' | litepost enqueue --topic orders --key 501 --id binary --payload-file -
  event invoices invoice-2 --key i
  stock bolt 4
}

postgres_outbox() {
  empty_postgres
  DATABASE_URL=$POSTGRES_URL outbox '${DATABASE_URL}'
  dump_postgres >outbox.sql
}

# A ledger that is ahead of its cursors, also for a key that was applied late. Another key is still blocked.
# $1 is the type, and $2 a further table with outbox_seq.
ledger() {
  cat >litepost.toml <<TOML
[app.shop]
database = "shop.db"
retain_log_days = 36500

[app.shop.db.stock]
type = "$1"
tables = ["stock"${2:+, { name = \"$2\", dedupe = \"outbox_seq\" \}}]
retry = { first = "2m" }
connection = { url = "\${DATABASE_URL}" }
TOML
  each() { stock bolt "$1" && stock nut "$1" && if [ -n "$2" ]; then stock bolt "$1" "$2"; fi; }
  litepost migrate
  stock blocked 1
  stock blocked 2
  stock late 1
  each 1 "${2:-}"
  deliver
  "$1" "INSERT INTO items VALUES ('late')"
  litepost retry shop.stock --key late
  each 2 "${2:-}"
  deliver_unsaved
  each 3 "${2:-}"
}

TABLES="CREATE TABLE items (item varchar(20) PRIMARY KEY); INSERT INTO items VALUES ('bolt'), ('nut');
  CREATE TABLE stock (id serial PRIMARY KEY, item varchar(20), n integer, FOREIGN KEY (item) REFERENCES items (item))"

postgres_ledger() {
  empty_postgres
  postgres "$TABLES; CREATE TABLE numbered (id serial PRIMARY KEY, item text, n integer)"
  DATABASE_URL=$POSTGRES_URL ledger postgres numbered
  dump_postgres >warehouse.sql
}

mysql_ledger() {
  local database=${MYSQL_URL##*/}
  mysql "DROP DATABASE $database; CREATE DATABASE $database; USE $database; $TABLES"
  DATABASE_URL=$MYSQL_URL ledger mysql
  mariadb-dump --no-defaults --socket "$MYSQL_SOCKET" -u root --compact "$database" | grep -v 'sandbox mode' >warehouse.sql
}

# A first copy that has committed only some of `files`. It commits after twelve reads of 3 MiB, and then a NULL key stops it.
replica() {
  cat >litepost.toml <<TOML
[app.shop]
database = "shop.db"

[app.shop.replica.copy]
type = "sqlite"
exclude = ["users.password"]
connection = { path = "copy.db" }
TOML
  sqlite3 shop.db "PRAGMA journal_mode = WAL;
    CREATE TABLE files (id INTEGER PRIMARY KEY, name TEXT UNIQUE, content BLOB);
    CREATE TABLE users (name TEXT PRIMARY KEY, visits INTEGER, password TEXT);
    INSERT INTO files SELECT value, 'f' || value, zeroblob(iif(value <= 12, 3 << 20, 1)) FROM generate_series(1, 15);
    INSERT INTO users VALUES (NULL, 0, ''), ('ada', 1, 'secret'), ('bob', 2, 'secret')"
  litepost replicate --config litepost.toml --until-idle && exit 1
  # Logged changes before and after the copy's position.
  sqlite3 shop.db "DELETE FROM users WHERE name IS NULL; UPDATE users SET visits = 3 WHERE name = 'bob';
    UPDATE files SET name = 'renamed' WHERE id = 2; DELETE FROM files WHERE id IN (3, 14)"
}

# Change triggers, with delivered and pending changes.
changes() {
  cat >litepost.toml <<TOML
[app.shop]
database = "shop.db"
retain_log_days = 36500
changes = ["orders", { name = "users", exclude = ["password"], topic = "people" }]

[app.shop.sink.audit]
type = "file"
connection = { path = "events.jsonl" }
TOML
  sqlite3 shop.db "PRAGMA journal_mode = WAL;
    CREATE TABLE orders (id INTEGER PRIMARY KEY, total REAL);
    CREATE TABLE users (name TEXT PRIMARY KEY, photo BLOB, password TEXT)"
  litepost migrate
  sqlite3 shop.db "INSERT INTO orders VALUES (1, 9.5)"
  deliver
  sqlite3 shop.db "UPDATE orders SET total = 10.5; INSERT INTO users VALUES ('ada', x'00ff', 'secret')"
}

# A writer_class whose journal has confirmed statements that are not settled, and a batch that a kill cut short.
writer() {
  cat >litepost.toml <<TOML
[app.shop]
db_dir = "data"
retain_log_days = 36500

[app.shop.db.copy]
writer_class = "writer:Writer"
tables = ["stock"]
connection = { path = "warehouse.db" }
TOML
  cat >writer.py <<'PYTHON'
"""A writer that commits each statement by itself."""

import os
import sqlite3
import time
from pathlib import Path


class Writer:
    def __init__(self, path):
        self._db = sqlite3.connect(path, timeout=30, isolation_level=None)

    async def write_batch(self, stmts):
        return [self._execute(sql, args) for sql, args in stmts]

    def _execute(self, sql, args):
        if "last" in args and Path("hang").exists():
            Path("hang").write_text(str(os.getpid()))
            time.sleep(600)
        try:
            cursor = self._db.execute(sql, args)
            return {"ok": True, "rows": cursor.fetchall(), "rows_affected": cursor.rowcount}
        except sqlite3.Error as error:
            return {"ok": False, "error": str(error)}
PYTHON
  sqlite3 warehouse.db "CREATE TABLE stock (item TEXT, n INTEGER)"
  stock bolt 1
  stock counter 0
  deliver

  stock bolt 2
  statement stock counter add "UPDATE stock SET n = n + 1 WHERE item = ?" '"counter"'
  stock bolt 3
  deliver_unsaved

  # The writer applies two of these three.
  stock bolt 4
  stock bolt 5
  stock last 1
  touch hang
  LITEPOST_FAILPOINT=settle.before-commit=errors "$binary" run &
  until [ -s hang ]; do sleep 0.1; done
  kill -KILL $! "$(cat hang)"
  wait $! || true
  rm hang
  stock bolt 6
}

# Later releases reuse the functions.
[ "${BASH_SOURCE[0]}" = "$0" ] || return 0

fixture sqlite-outbox outbox shop.db
fixture postgres-outbox postgres_outbox
fixture postgres-ledger postgres_ledger
fixture mysql-ledger mysql_ledger
fixture replica replica
fixture changes changes
fixture writer writer

find . \( -name '*.db' -o -name '*.state' \) -exec sqlite3 {} 'PRAGMA wal_checkpoint(TRUNCATE)' \;
find . -name '*.lock' -delete
gzip --best --no-name replica/*.db
