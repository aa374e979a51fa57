//! Growth, and what is reported about it.

use litepost_core::Seq;
use litepost_store::Store as _;

use crate::session::{INSERT, Session};
use crate::support::{Outbox, format_1};

const PARTITIONS: &str = "SELECT array_agg(first_seq ORDER BY first_seq) FROM litepost_partitions()";

#[test]
fn pruned_events_are_deleted_without_waiting_for_anyone() {
    let outbox = Outbox::start();
    let [db, reader, producer] = [(); 3].map(|()| Session::open(&outbox.server.url()));
    db.run("INSERT INTO litepost_meta VALUES ('max_pending_bytes', '1000000')");
    // The lock that pg_dump takes.
    reader
        .run("BEGIN; LOCK litepost_log_data, litepost_head, litepost_outbox IN ACCESS SHARE MODE; TABLE litepost_log");
    producer.run("BEGIN");
    producer.enqueue("open");
    for _ in 0..7 {
        db.run(&format!("{INSERT} SELECT 't', repeat('x', 100) FROM generate_series(1, 5)"));
        outbox.sequence();
    }
    db.run(
        "INSERT INTO litepost_aside SELECT * FROM litepost_log WHERE seq IN (4, 12); \
            INSERT INTO litepost_meta VALUES ('aside_upto', '25'); UPDATE litepost_head SET pruned = 25",
    );
    assert!(outbox.store.health().unwrap().log_bloat_bytes > 0);
    outbox.store.reclaim().unwrap();
    assert_eq!(db.run("SELECT min(seq) FROM litepost_log_data"), "26");
    reader.run("COMMIT");
    assert_eq!(db.run("SELECT * FROM litepost_pending()"), "10|1000");

    let mut log = outbox.store.log().unwrap();
    let mut read = |after| {
        let chunk = log.read_stored_after(Seq(after), 3, usize::MAX).unwrap();
        (chunk.events().iter().map(|event| event.seq.0).collect::<Vec<_>>(), chunk.pruned_upto().0)
    };
    assert_eq!([0, 12, 25].map(&mut read), [(vec![4, 12], 25), (vec![26, 27, 28], 25), (vec![26, 27, 28], 0)]);
    let fetched = log.fetch(&[30, 22, 12].map(Seq)).unwrap();
    assert_eq!(fetched.iter().map(|event| event.seq.0).collect::<Vec<_>>(), [12, 30]);

    let problems = || -> Vec<_> {
        outbox
            .store
            .health()
            .unwrap()
            .findings()
            .iter()
            .filter(|found| found.problem)
            .map(|found| found.check)
            .collect()
    };
    producer.run("ROLLBACK");
    assert_eq!(problems(), ["fsync"]);
    db.run(
        "ALTER TABLE litepost_outbox ALTER arrival SET CACHE 20; \
            INSERT INTO litepost_outbox (topic, payload, created_at) VALUES ('t', 'old', 1)",
    );
    assert_eq!(problems(), ["sequencer", "identity_cache", "fsync"]);
}

#[test]
fn a_migrated_log_keeps_its_events_and_privileges_and_needs_no_ddl() {
    let outbox = Outbox::of_format_1();
    let [db, old] = [(); 2].map(|()| Session::open(&outbox.server.url()));
    let append = |first: i64, last: i64| {
        db.run(&format!("{INSERT} SELECT 't', n FROM generate_series({first}, {last}) n"));
        assert_eq!(outbox.sequence_in_any_format(), last);
    };
    db.run(
        "INSERT INTO litepost_meta VALUES ('partition_events', '4'); CREATE ROLE reader; CREATE ROLE stranger; \
         GRANT SELECT ON litepost_log_data TO reader; ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO stranger; \
         ALTER TABLE litepost_log_data ENABLE ROW LEVEL SECURITY; CREATE POLICY few ON litepost_log_data TO reader USING (seq > 7)",
    );
    append(1, 3);
    old.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT");
    append(4, 9);
    let upgrade = litepost_postgres::schema::ddl().replace(&format_1(), "");
    assert_eq!(old.code(&upgrade), "40001", "its snapshot lacks events");
    old.run("ROLLBACK");
    db.run("UPDATE litepost_head SET pruned = 2");
    outbox.store.migrate().unwrap();
    assert_eq!((db.log().as_str(), db.run(PARTITIONS).as_str()), ("3 4 5 6 7 8 9", ""));
    assert_eq!(old.run("SET ROLE reader; SELECT count(*) FROM litepost_log_data"), "2");
    assert_eq!(old.code("RESET ROLE; SET ROLE stranger; TABLE litepost_log_data"), "42501");

    db.run(
        "CREATE FUNCTION refuse() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'DDL'; END $$; \
         CREATE EVENT TRIGGER no_ddl ON ddl_command_start EXECUTE FUNCTION refuse()",
    );
    old.run("RESET ROLE; BEGIN ISOLATION LEVEL REPEATABLE READ; LOCK litepost_log_data IN ACCESS SHARE MODE; SELECT");
    append(10, 25_000);
    for (pruned, left) in [(5, "6|24995"), (24_990, "24991|10")] {
        db.run(&format!("UPDATE litepost_head SET pruned = {pruned}"));
        outbox.store.reclaim().unwrap();
        assert_eq!(db.run("SELECT min(seq), count(*) FROM litepost_log_data"), left);
    }
    assert_eq!(db.run("SELECT * FROM litepost_pending()"), "10|50");
    assert_eq!(old.run("SELECT count(*) FROM litepost_log"), "7");
}
