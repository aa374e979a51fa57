//! A thousand random deeds of an operator on a living relay under load: at the end nothing is lost, doubled or out of
//! order.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use litepost::SqliteStore;
use litepost::StoreError;
use litepost::connection::{AccessMode, ConnectionOptions};
use litepost::{NewEvent, enqueue};
use litepost_core::{BindValue, Seq};
use litepost_store::dead::{self, DeadFilter};
use litepost_store::operations::{OperationScope, Operator};
use rusqlite::Connection;

use crate::desk::Desk;
use crate::operate::operator;

const DEEDS: u32 = 1_000;
const KEYS: i64 = 12;
const COPY: &str = "shop.copy";
const AUDIT: &str = "shop.audit";

/// Numbers from a seed, so that a failure can be repeated.
pub(crate) struct Dice(pub(crate) u64);

impl Dice {
    pub(crate) fn below(&mut self, n: i64) -> i64 {
        // SplitMix64 (Steele, Lea, Flood).
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        i64::try_from((z ^ (z >> 31)) % n.unsigned_abs()).unwrap()
    }
}

/// Commits once per turn, so that the workload does not depend on the machine's speed. Each event has a number of its own, and
/// every fifteenth cannot be applied.
fn produce(path: &Path, turns: Receiver<()>) -> i64 {
    let mut outbox = ConnectionOptions::new(AccessMode::ReadWrite).open(path).unwrap();
    let mut n = 0;
    for () in turns {
        let tx = outbox.transaction().unwrap();
        for _ in 0..4 {
            n += 1;
            let ok = if n % 15 == 0 { -1 } else { 1 };
            let args = [BindValue::Integer(n), BindValue::Integer(ok)];
            let event = NewEvent::statement("stock", "INSERT INTO stock (n, ok) VALUES (?, ?)", args);
            enqueue(&tx, &event.key((n * 7 % KEYS).to_string())).unwrap();
        }
        tx.commit().unwrap();
    }
    n
}

/// One deed; what is refused is refused for a reason that the operator could not know.
fn deed(operator: &mut Operator, dice: &mut Dice) -> Result<(), StoreError> {
    let destination = if dice.below(3) == 0 { AUDIT } else { COPY };
    let key = dice.below(KEYS).to_string();
    let head = operator.read(litepost_store::operations::head)?;
    let recent = |dice: &mut Dice| Seq((head.0 - dice.below(60)).max(1));
    let of_key = DeadFilter { destination: Some(COPY.into()), key: Some(key.clone()), ..DeadFilter::default() };
    match dice.below(10) {
        0 => operator.pause(destination, &OperationScope::Destination).map(drop),
        1 => operator.pause(destination, &OperationScope::Key(key)).map(drop),
        2 => operator.pause(destination, &OperationScope::Topic("stock".into())).map(drop),
        3 => operator.resume(destination, &OperationScope::Destination).map(drop),
        4 => operator.resume(destination, &OperationScope::Topic("stock".into())).map(drop),
        5 => operator.resume(destination, &OperationScope::Key(key)).map(drop),
        6 => operator.skip(destination, &[recent(dice)]).map(drop),
        7 => operator.replay(&DeadFilter { limit: 3, ..of_key }).map(drop),
        8 => operator.replay_in_order(COPY, &key).map(drop),
        _ => operator.discard(&DeadFilter { limit: 2, ..of_key }).map(drop),
    }
}

/// Lets everything flow and waits until nothing more moves.
fn settle(operator: &mut Operator, path: &Path) {
    for destination in [AUDIT, COPY] {
        for pause in operator.read(|snapshot| snapshot.pauses()).unwrap() {
            let scope = match pause.kind.as_str() {
                "topic" => OperationScope::Topic(pause.name),
                "key" => OperationScope::Key(pause.name),
                _ => OperationScope::Destination,
            };
            if pause.destination == destination {
                operator.resume(destination, &scope).unwrap();
            }
        }
        for key in 0..KEYS {
            match operator.resume(destination, &OperationScope::Key(key.to_string())) {
                Ok(_) | Err(StoreError::Refused { .. }) => {}
                Err(error) => panic!("{error}"),
            }
        }
    }
    let look = Connection::open(path).unwrap();
    let (mut previous, mut unchanged) = (0, 0);
    loop {
        // A line that is held again behind another dead letter has to be resumed again.
        let held: Vec<String> = look
            .prepare("SELECT line FROM litepost_blocked WHERE state = 'held' AND destination = 'shop.copy'")
            .and_then(|mut s| s.query_map([], |row| row.get(0))?.collect())
            .unwrap();
        for key in held {
            let _ = operator.resume(COPY, &OperationScope::Key(key));
        }
        let left: i64 = look
            .query_row(
                "SELECT (SELECT count(*) FROM litepost_blocked) + (SELECT count(*) FROM litepost_cursor \
                 WHERE acked < (SELECT max(seq) FROM litepost_outbox))",
                [],
                |row| row.get(0),
            )
            .unwrap();
        if left == 0 {
            return;
        }
        // Each dead letter holds its key for one more round, so only a lack of progress is a failure.
        let dead: i64 = look.query_row("SELECT count(*) FROM litepost_dead", [], |row| row.get(0)).unwrap();
        (previous, unchanged) = (dead, if dead == previous { unchanged + 1 } else { 0 });
        assert!(unchanged < 3_000, "delivery has stalled with {left} blocked rows and lagging cursors");
        std::thread::sleep(Duration::from_millis(20));
    }
}

impl Desk {
    /// A target that remembers in which order it was written to.
    fn outbox_target(&self) {
        let target = Connection::open(self.path("copy.db")).unwrap();
        target
            .execute_batch(
                "CREATE TABLE stock (at INTEGER PRIMARY KEY AUTOINCREMENT, n INTEGER, ok INTEGER CHECK (ok > 0))",
            )
            .unwrap();
    }

    /// The numbers that were dead letters of a destination at some time, by whether they were replayed at the end.
    fn letters(&self, destination: &str) -> (BTreeSet<i64>, BTreeSet<i64>) {
        let filter = DeadFilter { destination: Some(destination.into()), ..DeadFilter::default() };
        let (mut all, mut appended) = (BTreeSet::new(), BTreeSet::new());
        for letter in SqliteStore::read_through(&self.outbox, |snapshot| snapshot.dead_letters(&filter)).unwrap() {
            let whole = SqliteStore::read_through(&self.outbox, |snapshot| dead::show(snapshot, letter.dead_id))
                .unwrap()
                .unwrap();
            let litepost_store::StoredValue::Text(payload) = whole.payload else { panic!("no text") };
            let n = number_of(&payload);
            all.insert(n);
            if letter.replayed_as.is_some_and(|seq| seq != letter.seq) {
                appended.insert(n);
            }
        }
        (all, appended)
    }
}

fn number_of(payload: &str) -> i64 {
    let event: serde_json::Value = serde_json::from_str(payload).unwrap();
    event["args"][0].as_i64().unwrap()
}

/// Exactly once, in order, and every event is either there or a dead letter.
fn check_copy(desk: &Desk, written: i64) {
    let target = Connection::open(desk.path("copy.db")).unwrap();
    let applied: Vec<i64> = target
        .prepare("SELECT n FROM stock ORDER BY at")
        .and_then(|mut s| s.query_map([], |row| row.get(0))?.collect())
        .unwrap();
    let there: BTreeSet<i64> = applied.iter().copied().collect();
    assert_eq!(there.len(), applied.len(), "something was applied twice");
    let (letters, appended) = desk.letters(COPY);
    for n in 1..=written {
        assert!(there.contains(&n) || letters.contains(&n), "{n} is lost");
        assert!(n % 15 != 0 || !there.contains(&n), "{n} cannot have been applied");
    }
    in_order(applied.into_iter().filter(|n| !appended.contains(n)));
}

fn check_audit(desk: &Desk, written: i64) {
    let got: Vec<i64> = desk.audit().iter().map(|payload| number_of(payload)).collect();
    let there: BTreeSet<i64> = got.iter().copied().collect();
    assert_eq!(there.len(), got.len(), "the file has something twice");
    let (letters, appended) = desk.letters(AUDIT);
    for n in 1..=written {
        assert!(there.contains(&n) || letters.contains(&n), "{n} is lost");
    }
    in_order(got.into_iter().filter(|n| !appended.contains(n)));
}

fn in_order(numbers: impl Iterator<Item = i64>) {
    let mut last: BTreeMap<i64, i64> = BTreeMap::new();
    for n in numbers {
        if let Some(before) = last.insert(n * 7 % KEYS, n) {
            assert!(before < n, "key {}: {n} came after {before}", n * 7 % KEYS);
        }
    }
}

mod system {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_thousand_random_deeds_lose_double_and_reorder_nothing() {
        let desk = Desk::new();
        desk.outbox_target();
        let copy = "on_dead = \"hold\"\nretry = { first = \"1ms\", cap = \"5ms\", max_attempts = 2 }";
        desk.config("retain = \"1h\"", Some(""), Some(copy));
        let relay = desk.start();
        let path: PathBuf = desk.path("shop.db");
        desk.until("it is registered", |d| d.number("SELECT count(*) FROM litepost_cursor") == 2).await;
        let ((turn, turns), at) = (sync_channel(1), path.clone());
        let producer = std::thread::spawn(move || produce(&at, turns));
        let deeds = tokio::task::spawn_blocking(move || {
            let mut operator = operator(&path);
            let mut dice = Dice(4711);
            let mut done = BTreeMap::new();
            for _ in 0..DEEDS {
                turn.send(()).unwrap();
                let outcome = match deed(&mut operator, &mut dice) {
                    Ok(()) => "done",
                    Err(StoreError::Refused { .. } | StoreError::EventMissing { .. }) => "refused",
                    Err(error) => panic!("{error}"),
                };
                *done.entry(outcome).or_insert(0) += 1;
            }
            drop(turn);
            let written = producer.join().unwrap();
            settle(&mut operator, &path);
            (done, written)
        });
        let (done, written) = deeds.await.unwrap();
        relay.stop().await;
        println!("{done:?}, {written} events");
        assert!(done["done"] > DEEDS / 2, "{done:?}");
        desk.verify();
        check_copy(&desk, written);
        check_audit(&desk, written);
    }
}
