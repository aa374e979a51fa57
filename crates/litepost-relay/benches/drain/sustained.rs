//! The rate that users get: a relay process delivers a backlog, writes receipts and prunes, from its start to its exit. Bare
//! SQLite reads and deletes the same rows.

use std::time::Instant;

use litepost::connection::{self, AccessMode};
use litepost_testkit::measure::{Rounds, Targets, figure, quick};
use serde_json::json;

use crate::life::{BATCH, rows};
use crate::outbox::Outbox;
use crate::{per, process};

pub(crate) fn run(events: i64, targets: &mut Targets) {
    let [mut relay, mut bare, mut megabytes] = std::array::from_fn(|_| Rounds::default());
    for _ in 0..if quick() { 1 } else { 5 } {
        let outbox = Outbox::with_backlog(events);
        let config = outbox.configure(true, false);
        relay.add(rate(events, &outbox, || megabytes.add(process::drain(&config, events))));
        let outbox = Outbox::with_backlog(events);
        bare.add(rate(events, &outbox, || read_and_delete(&outbox, events)));
    }
    println!("\n{events} events from start to exit, events/s");
    for (name, rounds) in [("litepost", &relay), ("bare SQLite, batches of 500", &bare)] {
        println!("{name:<46} {:>34}", rounds.shown());
        figure(&json!({ "sustained": name, "backlog": events, "events_per_s": rounds.figure() }));
    }
    targets.rounds_at_least("sustained rate / bare SQLite's", 0.85, &relay.over(&bare));
    targets.rounds_at_most("sustained: peak memory, MB", 64.0, &megabytes);
}

/// Times `drain`, which must leave only the newest event.
fn rate(events: i64, outbox: &Outbox, drain: impl FnOnce()) -> f64 {
    // Otherwise the first sync would also write the backlog to disk.
    std::fs::File::open(outbox.database()).unwrap().sync_all().unwrap();
    let start = Instant::now();
    drain();
    let took = start.elapsed();
    assert_eq!(rows(&connection::open(outbox.database(), AccessMode::ReadOnly).unwrap()), 1);
    1.0 / per(events, took.as_secs_f64())
}

fn read_and_delete(outbox: &Outbox, events: i64) {
    type Row = (i64, String, String, Option<String>, String, String, i64);
    let db = connection::open(outbox.database(), AccessMode::ReadWrite).unwrap();
    db.execute_batch("PRAGMA synchronous = NORMAL; DROP TRIGGER litepost_outbox_delete").unwrap();
    let select = "SELECT seq, id, topic, key, type, payload, created_at FROM litepost_outbox WHERE seq > ?1 LIMIT ?2";
    let mut select = db.prepare(select).unwrap();
    let mut delete = db.prepare("DELETE FROM litepost_outbox WHERE seq <= ?1").unwrap();
    let mut after = 0;
    while after < events {
        let batch = select.query_map([after, BATCH], |row| Row::try_from(row)).unwrap();
        after = batch.map(Result::unwrap).collect::<Vec<_>>().last().unwrap().0;
        delete.execute([after.min(events - 1)]).unwrap();
    }
}
