# Prepares the folder in which options are tried. `litepost` is the binary under test.
set -eu

create_outbox() {
    mkdir targets
    sqlite3 targets/stock.db "CREATE TABLE orders (n CHECK (n >= 0)); CREATE TABLE refunds (n CHECK (n >= 0))"
    sqlite3 targets/books.db "CREATE TABLE invoices (n CHECK (n >= 0))"
    cat > litepost.toml <<'END'
[app.shop]
database = "shop.db"
retain = "never"

[app.shop.db.stock]
type = "sqlite"
tables = ["orders", "refunds"]
max_attempts = 1
on_dead = "hold"
connection = { path = "targets/stock.db" }

[app.shop.db.books]
type = "sqlite"
tables = ["invoices"]
retry = { first = "100d", cap = "100d" }
connection = { path = "targets/books.db" }

[app.shop.sink.mail]
type = "file"
topics = ["mails"]
connection = { path = "targets/mail.jsonl" }

[app.shop.sink.idle]
type = "file"
topics = ["reports"]
connection = { path = "targets/idle.jsonl" }

[app.shop.recurring.report]
cron = "0 0 29 2 *"
topic = "reports"
END
    litepost migrate
}

# Reads rows of position, topic, key, amount and due time. A destination's table rejects a negative amount.
enqueue() {
    while read -r position topic key amount due; do
        echo "INSERT INTO litepost_outbox (id, topic, key, type, payload, headers, dedup_key, deliver_after, created_at) VALUES (
            '$site-$topic-$key-' || char(96 + $position), '$topic', '$key', iif('$topic' = 'mails', 'Note', 'sql'),
            json_object('sql', 'INSERT INTO $topic VALUES ($amount) -- $site'), json_object('site', '$site'),
            iif('$due' = '', NULL, '$key'), unixepoch(nullif('$due', '')) * 1000,
            unixepoch('2020-01-01', '+$position days') * 1000);"
    done | sqlite3 shop.db
}

deliver() {
    litepost run --until-idle --timeout 60 || [ $? = 1 ]
}

# An outbox with something for every command. Outputs are compared without their numbers, so its names have no digits.
prepare_site() {
    site=$1
    create_outbox
    enqueue <<END
1 mails dee 1
2 orders ann -1
3 orders bob -1
4 refunds $site -1
5 orders dan -1
6 refunds eve -1
7 orders ann 1
8 invoices gus -1
9 invoices $site -1
10 invoices gus 1
11 orders ivy 1
12 mails jon 1 2090-01-01
13 mails $site 1 2090-01-02
14 orders kim 1 2090-01-03
15 strays lou 1
16 waifs $site 1
END
    deliver

    # Dead letters 1 and 2 share an error. 6 and 7 differ from the others in every field. 4, 5 and 7 are resolved.
    enqueue <<END
17 mails max 1
18 mails max 1
END
    litepost skip shop.mail 17 18 --actor "$site"
    deliver
    litepost dead discard 4 5 7
    sqlite3 shop.db "UPDATE litepost_dead SET dead_at = unixepoch('2021-01-01', dead_id || ' days') * 1000, error = '$site';
        UPDATE litepost_dead SET error_code = '$site' WHERE dead_id = 3;
        UPDATE litepost_dead SET dead_at = unixepoch('2022-01-01') * 1000, error_code = 'ODD' WHERE dead_id > 5;
        UPDATE litepost_blocked SET next_attempt = unixepoch('2090-01-01') * 1000 WHERE state = 'backoff'"

    litepost pause shop.mail
    litepost pause shop.mail --topic mails
    litepost pause shop.books --key zed
    enqueue <<END
19 orders ned 1
20 refunds ned 1
21 orders oli 1
22 mails oli 1
END
}

prepare_site main
sqlite3 shop.db "CREATE TABLE free_pages AS SELECT zeroblob(20000); DROP TABLE free_pages"
cp shop.db copy.db
printf '[app.other]\ndatabase = "twin/shop.db"\n' | cat litepost.toml - > two.toml
sed 's/shop\.sink\.idle/shop.sink.renamed/' litepost.toml > renamed.toml

# The same again, for the options that select an outbox.
(mkdir twin && cd twin && prepare_site twin && sed 's/shop\.sink\.idle/shop.sink.renamed/' litepost.toml > renamed.toml)

# An outbox without pending events.
(mkdir drained && cd drained && create_outbox && deliver)

# An outbox that lacks event 4, and whose destination has lost event 2.
(
    mkdir damaged && cd damaged && site=damaged && create_outbox
    echo "1 orders ann 1" | enqueue && deliver && cp targets/stock.db targets/backup
    printf '2 orders ann 2\n3 mails bob 1\n' | enqueue && deliver && mv targets/backup targets/stock.db
    printf '4 mails bob 1\n5 mails bob 1\n' | enqueue
    guard=$(sqlite3 shop.db "SELECT sql FROM sqlite_schema WHERE name = 'litepost_outbox_delete'")
    sqlite3 shop.db "DROP TRIGGER litepost_outbox_delete; DELETE FROM litepost_outbox WHERE seq = 4; $guard"
)

# Statements that give the lanes of these outboxes to another relay.
for site in . drained damaged; do
    echo "ATTACH '$PWD/$site/shop.db' AS site; UPDATE site.litepost_cursor SET owner = 'other', lease_ms = 30000; DETACH site;"
done > lease.sql

# Sources for replication: a new one, one with a single replica, and one with two, of which replica.db lacks its rows.
mkdir data
for source in new single replicated; do
    sqlite3 data/$source.db "CREATE TABLE users (id INTEGER PRIMARY KEY, name TEXT); INSERT INTO users VALUES (1, 'ann');
        CREATE TABLE logs (id INTEGER PRIMARY KEY); INSERT INTO logs VALUES (1); CREATE INDEX users_by_name ON users (name)"
done
litepost migrate --database data/single.db
litepost replicate data/single.db data/only.db --until-idle
litepost replicate data/replicated.db data/equal.db --until-idle
litepost replicate data/replicated.db data/replica.db --until-idle
sqlite3 data/replica.db "DELETE FROM users; DELETE FROM logs"

# Sources for `import`: a status-column outbox, and a file of sqloutbox.
sqlite3 data/status.db "CREATE TABLE outbox (id INTEGER PRIMARY KEY, topic, payload, other, status);
    INSERT INTO outbox VALUES (1, 'orders', 'a', 'b', 'pending'), (2, 'orders', 'c', 'd', 'pending'), (3, 'orders', 'e', 'f', 'published');
    CREATE TABLE jobs (id INTEGER PRIMARY KEY, topic, payload, status); INSERT INTO jobs VALUES (1, 'jobs', 'g', 'pending')"
mkdir data/sqloutbox
sqlite3 data/sqloutbox/orders.db "CREATE TABLE outbox_queue (seq INTEGER PRIMARY KEY AUTOINCREMENT, created_at, namespace, source,
        tag, payload, prev_seq INTEGER UNIQUE, synced DEFAULT 0);
    CREATE TABLE outbox_sync_log (seq INTEGER PRIMARY KEY, namespace, synced_at);
    INSERT INTO outbox_queue (created_at, namespace, source, tag, payload)
    SELECT '2020-01-01T00:00:00+00:00', value, '', 'SELECT 1', '[]' FROM json_each('[\"orders\", \"refunds\", \"invoices\"]')"
cat > data/old.toml <<'END'
[app.old]
db_dir = "sqloutbox"
db.copy = { type = "sqlite", tables = ["orders"], connection = { path = "old.db" } }
END

# Change events, input for `enqueue`, and an inbox with old markers.
printf '[app.shop]\ndatabase = "new.db"\nchanges = ["users"]\n' > data/changes.toml
printf 'not JSON\n{"payload": "a"}\n' > data/broken.jsonl
for table in inbox other; do
    litepost inbox schema --dialect sqlite --table $table | sqlite3 data/inbox.db
done
for marker in "ship a" "ship b" "bill a"; do
    set -- $marker
    litepost inbox claim --url sqlite:data/inbox.db --scope "$1" --id "$2"
done
