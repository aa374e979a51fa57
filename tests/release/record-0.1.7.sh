#!/usr/bin/env bash
# How the files in 0.1.7/ were written. They are never written again. The arguments are those of record-0.1.1.sh.
# shellcheck source=record-0.1.5.sh
. "$(dirname "$0")/record-0.1.5.sh"

# A cutover to copy.db that was killed after it had made the source read-only.
unfinished_cutover() {
  sqlite3 shop.db "PRAGMA journal_mode = WAL;
    CREATE TABLE orders (id INTEGER PRIMARY KEY, total INTEGER); INSERT INTO orders VALUES (1, 10), (2, 20)"
  litepost replicate shop.db copy.db --name copy --until-idle
  LITEPOST_FAILPOINT=cutover.after-fence=abort litepost replicate shop.db copy.db --name copy --cutover || [ $? = 134 ]
}

# The same cutover, finished.
finished_cutover() {
  unfinished_cutover
  litepost replicate shop.db copy.db --name copy --cutover
}

# Later releases reuse the functions.
[ "${BASH_SOURCE[0]}" = "$0" ] || return 0

fixture unfinished-cutover unfinished_cutover
fixture finished-cutover finished_cutover

find . -name '*.db' -exec sqlite3 {} 'PRAGMA wal_checkpoint(TRUNCATE)' \;
find . \( -name '*.lock' -o -name '*-reserve' \) -delete
