//! Pruning and the WAL as somebody else sees them: other people's triggers fire, nobody waits for what is not worth it.

use litepost::lanes::{CheckpointMode, LaneStore};
use litepost_core::pipeline::{DeliveryCounters, Settlement};
use litepost_core::{Millis, Seq};
use litepost_store::lanes::{LeaseClaim, LeaseResponse, RetentionPolicy, StartPosition};

use crate::support::{File, count, file, file_with, fill, open};

const D: &str = "shop.audit";

/// A store whose log has so many events more, all of them delivered.
fn delivered(file: &File, events: i64) -> LaneStore {
    fill(&file.path, usize::try_from(events).unwrap());
    let mut store = LaneStore::open(&file.path).unwrap();
    store.register(D, 1, StartPosition::Earliest).unwrap();
    let claim = LeaseClaim { owner: "a".into(), holder_json: "{}".into(), lease_ms: 1000 };
    let LeaseResponse::Granted(lease) = store.acquire(D, 0, &claim, None).unwrap() else { panic!("not granted") };
    let added = DeliveryCounters { delivered: events, ..DeliveryCounters::default() };
    let newest = "SELECT coalesce(max(seq), 0) FROM litepost_outbox";
    let acked = Seq(open(&file.path).query_row(newest, [], |row| row.get(0)).unwrap());
    store.settle(&[(&lease, &Settlement { acked, added, ..Settlement::default() })], Millis(0)).unwrap();
    store
}

fn prune(store: &mut LaneStore, limit: u32) -> u32 {
    store.prune(RetentionPolicy::default(), Millis(i64::MAX), limit).unwrap()
}

#[test]
fn a_trigger_that_somebody_else_has_on_the_log_sees_what_is_pruned() {
    // The second looks like one of litepost's own.
    ["archived", "litepost_outbox_archive"].into_iter().for_each(archived_by);
}

fn archived_by(trigger: &str) {
    let file = file();
    let mut store = delivered(&file, 30);
    assert_eq!(prune(&mut store, 10), 10);
    let app = open(&file.path);
    app.execute_batch(&format!(
        "CREATE TABLE archive (seq INTEGER PRIMARY KEY);
         CREATE TRIGGER {trigger} AFTER DELETE ON LitePost_Outbox BEGIN INSERT INTO archive VALUES (OLD.seq); END;",
    ))
    .unwrap();
    assert_eq!(prune(&mut store, 10), 10);
    let archived = || -> (i64, i64) {
        app.query_row("SELECT coalesce(min(seq), 0), count(*) FROM archive", [], |r| Ok((r.get(0)?, r.get(1)?)))
            .unwrap()
    };
    assert_eq!(archived(), (11, 10), "made while the relay was pruning");
    app.execute_batch(&format!("DROP TRIGGER {trigger}")).unwrap();
    assert_eq!(prune(&mut store, 500), 9);
    assert_eq!((archived(), count(&file.path)), ((11, 10), 1));
    let pruned = |row: &rusqlite::Row<'_>| Ok((row.get::<_, String>(0)?, row.get::<_, i64>(1)?));
    let books = app.query_row("SELECT topic, events FROM litepost_pruned", [], pruned).unwrap();
    assert_eq!(books, ("orders".to_owned(), 29));
}

#[test]
fn one_step_frees_no_more_than_a_megabyte_of_payload_but_for_a_larger_event() {
    let file = file();
    let app = open(&file.path);
    let half: i64 = 512 * 1024;
    for bytes in [half, half, half, half + 1, 4 * half, 10, 10, 10] {
        app.execute("INSERT INTO litepost_outbox (topic, payload) VALUES ('t', printf('%.*c', ?1, 'x'))", [bytes])
            .unwrap();
    }
    let mut store = delivered(&file, 0);
    let steps: Vec<u32> = std::iter::from_fn(|| Some(prune(&mut store, 500)).filter(|rows| *rows > 0)).collect();
    assert_eq!(steps, [2, 1, 1, 1, 2]);
}

#[test]
fn an_event_from_the_future_stops_no_pruning() {
    let file = file();
    let now = 1_800_000_000_000_i64;
    let ahead = "INSERT INTO litepost_outbox (topic, payload, dedup_key, created_at) VALUES ('t', '', 'daily', ?1)";
    open(&file.path).execute(ahead, [now + 400 * 86_400_000]).unwrap();
    let mut store = delivered(&file, 20);
    assert_eq!(store.prune(RetentionPolicy::default(), Millis(now), 500).unwrap(), 20);
}

/// A negative one says that a replay stands for the event.
#[test]
fn an_operators_marks_go_with_their_events() {
    let file = file();
    let mut store = delivered(&file, 10);
    open(&file.path).execute_batch("INSERT INTO litepost_skip VALUES ('shop.audit', 3), ('shop.audit', -4)").unwrap();
    assert_eq!(prune(&mut store, 100), 9);
    let left = "SELECT count(*) FROM litepost_skip";
    assert_eq!(open(&file.path).query_row(left, [], |row| row.get::<_, i64>(0)), Ok(0));
}

#[test]
fn pruning_in_steps_comes_to_the_end_of_what_was_settled() {
    let file = file();
    let mut store = delivered(&file, 300);
    let mut step = || store.prune_some(RetentionPolicy::default(), Millis(i64::MAX)).unwrap().rows;
    let first = step();
    assert!((1..299).contains(&first), "the first one is careful: {first}");
    assert_eq!(first + std::iter::from_fn(|| Some(step()).filter(|rows| *rows > 0)).sum::<u32>(), 299);
}

#[test]
fn free_pages_go_back_to_the_file_system_where_the_file_was_made_for_it() {
    for (pragmas, shrinks) in
        [("PRAGMA auto_vacuum = INCREMENTAL; PRAGMA journal_mode = WAL", true), ("PRAGMA journal_mode = WAL", false)]
    {
        let file = file_with(pragmas);
        let mut store = delivered(&file, 10_000);
        while prune(&mut store, 500) > 0 {}
        store.checkpoint(CheckpointMode::Truncate).unwrap();
        store.begin_wal_anew().unwrap();
        let size = || i64::try_from(std::fs::metadata(&file.path).unwrap().len()).unwrap();
        let (before, wal) = (size(), store.wal().unwrap());
        let vacuumed = store.vacuum().unwrap();
        assert_eq!((vacuumed.can_shrink, before - size()), (shrinks, vacuumed.freed_bytes));
        assert_eq!((vacuumed.freed_bytes > 128 * 4_096, vacuumed.free_bytes == 0), (shrinks, shrinks), "{vacuumed:?}");
        assert_eq!(store.wal().unwrap() == wal, !shrinks, "nothing is moved for nothing");
    }
}

#[test]
fn looking_at_the_wal_moves_nothing() {
    let file = file();
    let mut store = delivered(&file, 100);
    let before = store.wal().unwrap();
    assert!(before.wal_frames > 0 && before.moved == 0, "{before:?}");
    assert_eq!(store.wal().unwrap(), before);
    let moved = store.checkpoint(CheckpointMode::Passive).unwrap();
    assert_eq!((moved.wal_frames, moved.moved), (before.wal_frames, before.wal_frames));
    assert_eq!(store.wal().unwrap(), moved);
}

#[test]
fn whoever_moved_the_wal_begins_it_anew_unless_somebody_is_writing() {
    let file = file();
    let mut store = delivered(&file, 100);
    let moved = store.checkpoint(CheckpointMode::Passive).unwrap();
    let mut app = open(&file.path);
    let writing = app.transaction_with_behavior(rusqlite::TransactionBehavior::Immediate).unwrap();
    store.begin_wal_anew().unwrap();
    assert_eq!(store.wal().unwrap(), moved, "a writer begins it itself, and is not waited for");
    drop(writing);
    for _ in 0..2 {
        let before = store.wal().unwrap();
        store.begin_wal_anew().unwrap();
        assert_ne!(store.wal().unwrap(), before);
    }
    let begun = store.wal().unwrap();
    assert!(begun.wal_frames < moved.wal_frames && begun.moved == 0, "{begun:?}");
}
