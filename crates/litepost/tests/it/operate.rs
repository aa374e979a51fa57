//! Operations that need SQL to set up or to check. The rest is in the conformance suite.

use std::time::Duration;

use litepost::SqliteStore;
use litepost::StoreError;
use litepost::lanes::LaneStore;
use litepost_core::pipeline::{BlockedGroup, BlockedState, DeadLetter, DeliveryCounters, Settlement};
use litepost_core::{DeadReason, LaneAssignment, Millis, OrderingGroup, OrderingGroupKind, Seq, SeqRanges};
use litepost_store::dead::DeadFilter;
use litepost_store::lanes::{Lease, LeaseClaim, LeaseResponse, StartPosition};
use litepost_store::operations::{AuditAttribution, CursorMove, NewBody, Operator};
use rusqlite::Connection;

use crate::support::{File, file, fill, open};

const D: &str = "shop.audit";

/// A file with events of ten keys (event `n` has the key `k{(n - 1) % 10}`) and one destination.
struct Desk {
    file: File,
    app: Connection,
    store: LaneStore,
}

impl Desk {
    fn new(events: usize, split: impl Into<LaneAssignment>) -> Self {
        let file = file();
        fill(&file.path, events);
        let mut store = LaneStore::open(&file.path).unwrap();
        store.register(D, split, StartPosition::Earliest).unwrap();
        Self { app: open(&file.path), file, store }
    }

    fn operator(&self) -> Operator {
        let who = AuditAttribution { actor: "ann".into(), reason: Some("why".into()) };
        Operator::open(&SqliteStore::new(&self.file.path), who).unwrap().patience(Duration::from_millis(40))
    }

    fn acquire(&mut self, lane: u32, lease_ms: i64) -> Lease {
        let claim = LeaseClaim { owner: "relay".into(), holder_json: "{\"host\":\"elsewhere\"}".into(), lease_ms };
        match self.store.acquire(D, lane, &claim, None).unwrap() {
            LeaseResponse::Granted(lease) => lease,
            other => panic!("not granted: {other:?}"),
        }
    }

    /// A relay that comes, writes this and goes.
    fn settle(&mut self, lane: u32, settlement: &Settlement) {
        let lease = self.acquire(lane, 1_000);
        self.store.settle(&[(&lease, settlement)], Millis(1)).unwrap();
        assert!(self.store.release(&lease).unwrap());
    }

    /// Everything up to `acked` is delivered, except these dead letters.
    fn delivered(&mut self, acked: i64, dead: &[(i64, DeadReason)]) {
        let mut settlement = Settlement { acked: Seq(acked), ..Settlement::default() };
        for &(seq, reason) in dead {
            settlement.dead.push(letter(seq, reason));
            match reason {
                DeadReason::Expired => settlement.added.expired += 1,
                DeadReason::Skipped => settlement.added.skipped += 1,
                _ => settlement.added.dead += 1,
            }
        }
        let delivered = acked - i64::try_from(dead.len()).unwrap();
        settlement.added.delivered = delivered;
        settlement.delivered = vec![("orders".into(), delivered)];
        self.settle(0, &settlement);
    }

    fn number(&self, sql: &str) -> i64 {
        self.app.query_row(sql, [], |row| row.get(0)).unwrap()
    }

    fn texts(&self, sql: &str) -> Vec<String> {
        let mut statement = self.app.prepare(sql).unwrap();
        statement.query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect()
    }

    #[track_caller]
    fn healthy(&self) {
        let found = litepost::verify(&self.app).unwrap();
        assert!(found.is_healthy(), "{:?}", found.problems);
    }
}

fn letter(seq: i64, reason: DeadReason) -> DeadLetter {
    DeadLetter { seq: Seq(seq), reason, attempts: 3, error_code: Some("500".into()), error: Some("no".into()) }
}

fn key(name: &str) -> OrderingGroup {
    OrderingGroup { kind: OrderingGroupKind::Key, name: name.into() }
}

fn waits(first: i64, waiting: i64, state: BlockedState) -> BlockedGroup {
    BlockedGroup {
        first: Seq(first),
        waiting,
        state,
        attempts: 1,
        error_code: None,
        error: Some("no".into()),
        blocked_at: Millis(5),
        next_attempt: Millis(7),
    }
}

#[track_caller]
fn refused<T: std::fmt::Debug>(answer: Result<T, StoreError>) -> String {
    let error = answer.unwrap_err();
    assert!(!error.hint().is_empty());
    error.to_string()
}

/// Thirty events: 1 to 20 passed, of which 4 and 14 (key `k3`) wait; 25 and 26 settled above.
fn under_way() -> Desk {
    let mut desk = Desk::new(30, 1);
    let mut above = SeqRanges::default();
    above.insert_range(Seq(25), Seq(26));
    let settlement = Settlement {
        acked: Seq(20),
        acked_above: above,
        added: DeliveryCounters { delivered: 20, ..DeliveryCounters::default() },
        delivered: vec![("orders".into(), 20)],
        blocked: vec![(key("k3"), waits(4, 2, BlockedState::Backoff))],
        ..Settlement::default()
    };
    desk.settle(0, &settlement);
    desk.healthy();
    desk
}

#[test]
fn adopt_moves_only_what_is_beyond_the_log_and_makes_the_file_another_one() {
    let mut desk = under_way();
    desk.store.register("shop.beyond", 1, StartPosition::Earliest).unwrap();
    desk.app
        .execute_batch(
            "UPDATE litepost_cursor SET acked = 40, delivered = 40, reached = 40 WHERE destination = 'shop.beyond';
             INSERT INTO litepost_tally (destination, topic, delivered) VALUES ('shop.beyond', 'orders', 40);
             INSERT INTO litepost_receipt VALUES ('shop.beyond', 0, 1, 30, 1, 1, 1, '', 1, 1), ('shop.beyond', 0, 31, 40, 1, 1, 1, '', 1, 1);
             INSERT INTO litepost_split VALUES ('shop.audit', 0, 1, 'key', '', 1, 1, 1, '')",
        )
        .unwrap();
    let was = desk.texts("SELECT value FROM litepost_meta WHERE name = 'incarnation'");
    let lease = desk.acquire(0, 20);
    let mut patient = desk.operator().patience(Duration::from_secs(60));
    let done = patient.adopt().unwrap();
    let moved = |from, to, taken| CursorMove {
        destination: "shop.beyond".into(),
        lane: 0,
        from: Seq(from),
        to: Seq(to),
        taken_for_delivered: taken,
    };
    assert_eq!((done.epoch, done.lanes), (2, vec![moved(40, 30, 0)]));
    assert!(!desk.store.renew(&lease).unwrap(), "the earlier holder has lost its lease");
    assert_ne!(desk.texts("SELECT value FROM litepost_meta WHERE name = 'incarnation'"), was);
    assert_eq!(
        desk.texts("SELECT acked || ' ' || reached FROM litepost_cursor ORDER BY destination"),
        ["20 0", "30 0"]
    );
    assert_eq!(desk.number("SELECT count(*) FROM litepost_split"), 0);
    assert_eq!(desk.texts("SELECT CAST(last_seq AS TEXT) FROM litepost_receipt"), ["30"], "what the log does not hold");
    assert_eq!(desk.number("SELECT count(*) FROM litepost_blocked"), 1, "what waits still does");
    let again = desk.operator().adopt().unwrap();
    assert_eq!((again.epoch, again.lanes), (3, vec![]), "one that stands at the end is not beyond it");
}

#[test]
fn from_a_copy_nobody_delivers_so_that_nobody_is_waited_for() {
    let mut desk = under_way();
    litepost::incarnation::claim(&mut desk.app, &desk.file.path).unwrap();
    let lease = desk.acquire(0, 600_000);
    assert!(refused(desk.operator().adopt()).contains("is held by"));
    desk.app.execute_batch("UPDATE litepost_meta SET value = '0:0' WHERE name = 'file_mark'").unwrap();
    assert_eq!(desk.operator().adopt().unwrap().epoch, 2);
    assert!(!desk.store.renew(&lease).unwrap());
    litepost::incarnation::claim(&mut desk.app, &desk.file.path).unwrap();
    let marked = litepost::incarnation::marked(&desk.app, &desk.file.path).unwrap();
    assert_eq!(marked, litepost::incarnation::CopyStatus::Same, "it carries its own mark now");
    // A file that was copied beside it is another one, whatever it says.
    desk.store.claim_file(&desk.file.path).unwrap();
    desk.app.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(())).unwrap();
    let copy = desk.file.path.with_file_name("copy.db");
    std::fs::copy(&desk.file.path, &copy).unwrap();
    let error = LaneStore::open(&copy).unwrap().claim_file(&copy).unwrap_err();
    assert!(matches!(error, StoreError::CopiedFile { .. }), "{error}");
}

/// Twenty events, all passed; 3 expired, 5 and 15 (key `k4`) are dead.
fn desk() -> Desk {
    let mut desk = Desk::new(20, 1);
    desk.delivered(20, &[(3, DeadReason::Expired), (15, DeadReason::Permanent), (5, DeadReason::MaxAttempts)]);
    desk.healthy();
    desk
}

#[test]
fn an_edit_changes_what_it_names_and_nothing_else() {
    let body = |payload: Option<&str>, headers: Option<Option<&str>>| NewBody {
        payload: payload.map(|text| litepost_store::StoredValue::Text(text.to_owned())),
        headers: headers.map(|headers| headers.map(str::to_owned)),
    };
    let with = r#"{"a":"b"}"#;
    for (new, expected) in [
        (body(None, None), r#"{"n":4} {"old":"x"}"#),
        (body(Some("7"), None), r#"7 {"old":"x"}"#),
        (body(None, Some(None)), r#"{"n":4} -"#),
        (body(Some("8"), Some(Some(with))), r#"8 {"a":"b"}"#),
    ] {
        let desk = desk();
        desk.app.execute_batch(r#"UPDATE litepost_dead SET headers = '{"old":"x"}'"#).unwrap();
        let done = desk.operator().replay_edited(3, &new).unwrap();
        assert_eq!((done.seq, done.replayed_as), (Seq(5), Seq(21)));
        let row = "SELECT payload || ' ' || coalesce(headers, '-') FROM litepost_outbox WHERE seq = 21";
        assert_eq!(desk.texts(row), [expected]);
        let kept = "SELECT payload || headers FROM litepost_dead WHERE dead_id = 3";
        assert_eq!(desk.texts(kept), [r#"{"n":4}{"old":"x"}"#], "the letter keeps the old one");
    }
}

#[test]
fn a_replay_is_for_a_destination_that_is_known_and_of_its_own_letters_alone() {
    let mut desk = desk();
    desk.store.register("shop.other", 1, StartPosition::Now).unwrap();
    desk.app.execute_batch("UPDATE litepost_dead SET destination = 'shop.other' WHERE seq = 5").unwrap();
    let done = desk.operator().replay_in_order(D, "k4").unwrap();
    assert_eq!(done.replayed.iter().map(|one| one.seq.0).collect::<Vec<_>>(), [15]);
    desk.app.execute_batch("DELETE FROM litepost_cursor WHERE destination = 'shop.other'").unwrap();
    let nobody = refused(desk.operator().replay(&DeadFilter::default()));
    assert_eq!(nobody, "destination shop.other of dead letter 3 is no longer registered");
}
