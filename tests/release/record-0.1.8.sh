#!/usr/bin/env bash
# How the files in 0.1.8/ were written. They are never written again. The arguments and POSTGRES_URL are those of record-0.1.1.sh.
# A stored traceback names the directory and the Python source, which were /srv/shop and /srv/python.
# shellcheck source=record-0.1.7.sh
. "$(dirname "$0")/record-0.1.7.sh"

job() { litepost enqueue --topic jobs --type "$1" --key "$1" --id "$1-$2" --payload "{\"number\":$2}"; }

# The jobs and the mail program fail while the file `closed` exists. Otherwise they append a line to a file.
write_programs() {
  cat >shop.py <<'PYTHON'
from pathlib import Path

import litepost

jobs = litepost.Jobs()


def record(name, error):
    if Path("closed").exists():
        raise error
    with open("jobs.txt", "a") as log:
        log.write(f"{name}\n")


@jobs.job(max_attempts=25, retry_delay=3600)
def export(number):
    record(f"export-{number}", ValueError("the report is locked"))


@jobs.job(max_attempts=1)
def charge(number):
    record(f"charge-{number}", ValueError("the card is declined"))
PYTHON
  cat >mail.py <<'PYTHON'
import json
import sys
from pathlib import Path

for message in map(json.loads, sys.stdin):
    if "hello" in message:
        reply = {"ready": {"protocol": 1}}
    elif Path("closed").exists():
        reply = {"batch": message["batch"], "unavailable": "the server is down", "retry_after_ms": 3_600_000}
    else:
        with open("mails.txt", "a") as mails:
            mails.writelines(f"{event['id']}\n" for event in message["events"])
        reply = {"batch": message["batch"], "outcomes": [{"ok": True}] * len(message["events"])}
    print(json.dumps(reply), flush=True)
PYTHON
}

# Each kind of stored error, beside pending, paused and scheduled events. $1 is the database.
#   audit  has delivered order-1. order-2 is pending, invoice-1 is paused, and two reminders are scheduled.
#   jobs   has the blocked job export-1, with export-2 after it, and the dead letter charge-1. Both errors have a traceback.
#   mail   is in an outage with a next attempt in an hour, and has mail-1 pending.
#   stock  has stopped, because its database was restored and lacks bolt 2. bolt 3 is pending.
stored_errors() {
  cat >litepost.toml <<TOML
[app.shop]
database = "$1"
retain = "36500d"
retain_log_days = 36500

[app.shop.sink.audit]
type = "file"
topics = ["orders", "invoices", "reminders"]
connection.path = "events.jsonl"

[app.shop.sink.jobs]
type = "handler"
topics = ["jobs"]
ordering = "keyed"
connection.python = "shop:jobs"

[app.shop.sink.mail]
type = "exec"
topics = ["mails"]
connection.command = ["python3", "mail.py"]

[app.shop.db.stock]
type = "sqlite"
tables = ["stock"]
retain_ledger = "36500d"
connection.path = "warehouse.db"
TOML
  write_programs
  sqlite "CREATE TABLE stock (item TEXT, n INTEGER)"
  set_clock 2026-03-01T00:00Z
  litepost migrate
  event orders order-1 --key 501
  stock bolt 1
  deliver

  dump sqlite warehouse-backup
  stock bolt 2
  deliver
  sqlite ".restore warehouse-backup.db"
  rm warehouse-backup.db

  touch closed
  litepost pause shop.audit --topic invoices --actor operator --reason maintenance
  event invoices invoice-1 --key i
  event reminders due --key due --deliver-after 2026-03-02T00:00:00Z
  event reminders future --key future --deliver-after 2200-01-01T00:00:00Z
  job export 1
  job export 2
  job charge 1
  event mails mail-1 --key m
  stock bolt 3
  litepost run --until-idle --timeout 10 || [ $? = 1 ]
  rm closed

  event orders order-2 --key 501
}

# Later releases reuse the functions.
[ "${BASH_SOURCE[0]}" = "$0" ] || return 0

fixture sqlite-errors stored_errors shop.db
fixture postgres-errors in_postgres stored_errors

find . -name '*.db' -exec sqlite3 {} 'PRAGMA wal_checkpoint(TRUNCATE)' \;
find . \( -name '*.lock' -o -name '*-reserve' \) -delete
