//! The rules that every producer meets.

use litepost_core::{Millis, Payload};
use litepost_postgres::{EnqueueLimit, PostgresStore};
use litepost_store::Store as _;

use crate::session::{INSERT, Session, events};
use crate::support::{Outbox, connect};

fn insert(columns: &str, values: &str) -> String {
    format!("INSERT INTO litepost_outbox (topic, payload, {columns}) VALUES ('t', 'p', {values})")
}

#[test]
fn bad_rows_fail_in_the_producers_transaction() {
    let outbox = Outbox::start();
    let db = Session::open(&outbox.server.url());
    outbox.store.set_limit(EnqueueLimit::Payload, Some(2_000)).unwrap();
    outbox.store.set_limit(EnqueueLimit::Headers, Some(1_024)).unwrap();
    db.run(&insert("key, version", "'k', 3"));
    let refused = [
        (format!("{INSERT} VALUES ('', 'p')"), "23L01"),
        (format!("{INSERT} VALUES (NULL, 'p') ON CONFLICT DO NOTHING"), "23L01"),
        (format!("{INSERT} VALUES ('t', NULL)"), "23L02"),
        (insert("headers", "'[1]'"), "23L03"),
        (insert("headers", "'{a: 1}'"), "23L03"),
        (insert("version", "1"), "23L04"),
        (insert("next_version", "true"), "23L04"),
        (insert("key, version", "'k', 0"), "23L04"),
        (insert("key, version", "'k', 3"), "23L05"),
        (insert("key, version", "'k', 2"), "23L05"),
        (format!("{INSERT} VALUES ('t', repeat('é', 1001))"), "23L06"),
        (insert("headers", "json_build_object('a', repeat('x', 1024))"), "23L07"),
        (insert("id", "''"), "23L08"),
        (insert("type", "NULL"), "23L08"),
        (insert("created_at", "NULL"), "23L08"),
        (insert("key", "repeat('k', 2001)"), "23L09"),
        (insert("seq", "7"), "42703"),
        (insert("arrival", "7"), "428C9"),
    ];
    for (sql, code) in refused {
        assert_eq!(db.code(&sql), code, "{sql}");
    }
    db.run(&format!("{INSERT} VALUES ('t', decode(repeat('00', 2000), 'hex'))"));
    db.run("INSERT INTO litepost_outbox (topic, payload, arrival, xact) OVERRIDING SYSTEM VALUE VALUES ('t', 'last', -1, '3')");
    for change in ["UPDATE $ SET topic = 'x'", "DELETE FROM $", "TRUNCATE $"] {
        for table in ["litepost_outbox", "litepost_log_data"] {
            assert_eq!(db.code(&change.replace('$', table)), "23L10", "{change}");
        }
    }
    assert_eq!(outbox.sequence(), 3);
    assert_eq!(db.run("SELECT seq FROM litepost_log WHERE payload = 'last'"), "3");
}

#[test]
fn payloads_and_times_are_read_as_they_were_meant() {
    let outbox = Outbox::start();
    let db = Session::open(&outbox.server.url());
    db.run(&format!(
        r#"{INSERT} VALUES ('t', '\x00ff'::bytea); {INSERT} VALUES ('t', ''::bytea); {INSERT} VALUES ('t', '\xyz');
           {INSERT} VALUES ('t', '{{"é": "\n"}}'::jsonb);
           INSERT INTO litepost_outbox (topic, payload, is_binary) VALUES ('t', '\x41', false);
           SET bytea_output = escape; {INSERT} VALUES ('t', '"\n"');
           INSERT INTO litepost_outbox (topic, payload, is_binary) VALUES ('t', '\x005c41'::bytea, true)"#
    ));
    assert_eq!(db.code(&format!(r"{INSERT} VALUES ('t', '\x005c41'::bytea)")), "23L02");
    db.run(&insert(
        "key, headers, source, created_at, deliver_after, expires_at",
        "'', '', '', 1700000000, 0, 1700000000000000",
    ));
    outbox.sequence();
    let read = events(&mut *outbox.store.log_with_source(Some("shop")).unwrap());
    let (text, blob) =
        (|text: &'static str| Payload::Text(text.into()), |bytes: &'static [u8]| Payload::Blob(bytes.into()));
    assert_eq!(
        read.iter().map(|event| event.payload.clone()).collect::<Vec<_>>(),
        [
            blob(b"\0\xff"),
            blob(b""),
            text(r"\xyz"),
            text(r#"{"é": "\n"}"#),
            text(r"\x41"),
            text(r#""\n""#),
            blob(b"\0\\A"),
            text("p")
        ]
    );
    let (last, time) = (&read[7], Millis(1_700_000_000_000));
    assert_eq!((last.key.as_deref(), last.headers.as_deref(), last.source.as_deref()), (None, None, Some("shop")));
    assert_eq!((last.created_at, last.deliver_after, last.expires_at), (time, None, Some(time)));
    let id = uuid::Uuid::parse_str(&read[0].id).unwrap();
    assert_eq!(
        (id.get_version_num(), id.get_variant(), id.to_string()),
        (7, uuid::Variant::RFC4122, read[0].id.to_string())
    );

    for encoding in ["LATIN1", "SQL_ASCII"] {
        db.run(&format!("CREATE DATABASE \"{encoding}\" TEMPLATE template0 ENCODING '{encoding}'"));
        let url = format!("{}/{encoding}", outbox.server.url().rsplit_once('/').unwrap().0);
        let (store, other) = (PostgresStore::new("other", connect(&url)), Session::open(&url));
        store.migrate().unwrap();
        other.run(&format!("{INSERT} VALUES ('ü', 'é')"));
        if encoding == "SQL_ASCII" {
            assert_eq!(other.code(&format!(r"{INSERT} VALUES ('t', E'\xe9')")), "22021");
        }
        store.sequence_all().unwrap();
        let read = events(&mut *store.log().unwrap());
        assert_eq!(
            read.iter().map(|event| (&*event.topic, event.payload.as_str())).collect::<Vec<_>>(),
            [("ü", Some("é"))]
        );
    }
}

#[test]
fn deduplication_and_versions_hold_under_concurrency() {
    let outbox = Outbox::start();
    let [first, second] = [(); 2].map(|()| Session::open(&outbox.server.url()));
    let levels = [("READ COMMITTED", Ok("t")), ("REPEATABLE READ", Err("40001")), ("SERIALIZABLE", Err("40001"))];
    for (level, expected) in levels {
        let enqueue = format!("SELECT duplicate FROM litepost_enqueue('t', 'p', false, dedup_key => '{level}')");
        assert_eq!(first.run(&format!("BEGIN ISOLATION LEVEL {level}; {enqueue}")), "f");
        let outcome = std::thread::scope(|scope| {
            let racing = scope.spawn(|| second.attempt(&format!("SET TRANSACTION ISOLATION LEVEL {level}; {enqueue}")));
            first.await_waiter();
            first.run("COMMIT");
            racing.join().unwrap()
        });
        assert_eq!(outcome.as_deref().map_err(|error| &error[..5]), expected);
        assert_eq!(second.run(&enqueue), "t");
    }
    assert_eq!(outbox.sequence(), 3);

    // The second producer begins its INSERT before the first one's last, and gets the later version.
    let next = insert("key, next_version", "'k', true");
    first.run(&format!("BEGIN; {next}"));
    std::thread::scope(|scope| {
        scope.spawn(|| second.run(&next));
        first.await_waiter();
        first.run(&format!("{next}; COMMIT"));
    });
    outbox.sequence();
    assert_eq!(first.run("SELECT array_agg(version ORDER BY seq) FROM litepost_log WHERE key = 'k'"), "{1,2,3}");

    let at =
        |time: i64| first.run(&format!("{} RETURNING 1", insert("dedup_key, created_at", &format!("'w', {time}"))));
    assert_eq!([0, 86_399_999, 86_400_000, -5].map(at), ["1", "", "1", ""]);
    first.run("UPDATE litepost_dedup SET used_at = used_at - 86400001 WHERE cardinality(times) = 1");
    outbox.store.reclaim().unwrap();
    assert_eq!(first.run("SELECT count(*) FROM litepost_dedup"), "1");
}

#[test]
fn pending_limits_count_the_intake_and_the_log() {
    let outbox = Outbox::start();
    let db = Session::open(&outbox.server.url());
    let fill = |count: u32, bytes: u32| {
        db.attempt(&format!("{INSERT} SELECT 't', repeat('x', {bytes}) FROM generate_series(1, {count})"))
    };
    let acknowledge = |seq: i64| db.run(&format!("UPDATE litepost_cursor SET acked = {seq}"));
    db.run("INSERT INTO litepost_cursor (destination, lane, lanes, start_after, acked, updated_at) VALUES ('a.b', 0, 1, 0, 0, 0)");
    outbox.store.set_limit(EnqueueLimit::Pending, Some(1_000)).unwrap();
    db.run(&insert("dedup_key", "'d'"));
    fill(5, 1).unwrap();
    outbox.sequence();
    outbox.store.set_limit(EnqueueLimit::Pending, Some(10)).unwrap();
    let full = "53L01 litepost: outbox is full: max_pending is 10, and at least that many events wait for delivery";
    assert_eq!(fill(5, 1).unwrap_err(), full);
    fill(4, 1).unwrap();
    assert_eq!(fill(1, 1).unwrap_err(), full);
    db.run(&insert("dedup_key", "'d'"));
    let replay = "SELECT litepost_append('i', 't', NULL, '', 'p', false, NULL, NULL, NULL, NULL, 1, NULL, NULL, 'a.b')";
    assert_eq!(db.run(replay), "");
    acknowledge(6);
    assert_eq!(db.run(replay), "7");
    acknowledge(0);
    assert_eq!(fill(1, 1).unwrap_err(), full, "after a rewind");

    outbox.store.set_limit(EnqueueLimit::Pending, None).unwrap();
    acknowledge(outbox.sequence());
    outbox.store.set_limit(EnqueueLimit::PendingBytes, Some(30_000)).unwrap();
    fill(4, 3_000).unwrap();
    outbox.sequence();
    fill(6, 3_000).unwrap();
    assert!(fill(1, 1).unwrap_err().starts_with("53L02 litepost: outbox is full: max_pending_bytes is 30000,"));
    acknowledge(12);
    assert_eq!(db.run("SELECT * FROM litepost_pending()"), "9|27000");
    fill(1, 1).unwrap();
    assert_eq!(
        [EnqueueLimit::Pending, EnqueueLimit::PendingBytes].map(|limit| outbox.store.limit(limit).unwrap()),
        [None, Some(30_000)]
    );
}
