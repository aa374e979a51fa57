//! The plans of what runs often, as it runs: every statement is recorded where it runs, and explained.
//!
//! Invariant: whatever searches the log, the dead letters or the receipts in an unbounded range does it by an index.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on should stop there")]

use std::cell::RefCell;
use std::collections::BTreeSet;

use litepost_core::pipeline::{BlockedGroup, BlockedState, DeadLetter, DeliveryCounters, Settlement};
use litepost_core::{DeadReason, HeaderFilter, Millis, OrderingGroup, OrderingGroupKind, Seq, TopicFilter};
use litepost_store::LaneWrite as _;
use litepost_store::browse::{WaitReason, WaitingList};
use litepost_store::dead::DeadFilter;
use litepost_store::lanes::{DestinationFilter, LeaseClaim, LeaseResponse, RetentionPolicy, StartPosition};
use litepost_store::operations::{AuditAttribution, OperationScope, Operator, RewindTo};
use litepost_store::snapshot::{AsideRead as _, CursorRead as _, DeadRead as _};
use litepost_store::status;
use rusqlite::Connection;
use rusqlite::trace::{TraceEvent, TraceEventCodes};

use crate::connection::{AccessMode, ConnectionOptions};
use crate::lanes::receipts::ReceiptPlan;
use crate::lanes::{CheckpointMode, LaneStore};
use crate::log::LogReader;
use crate::log::scan::LogScanner;
use crate::snapshot::SqliteSnapshot;
use crate::{NewEvent, SqliteStore, enqueue, schema};

const D: &str = "shop.audit";

thread_local! {
    /// What ran on this thread's connections.
    static RAN: RefCell<BTreeSet<String>> = const { RefCell::new(BTreeSet::new()) };
}

/// Records what runs on `connection`: called for every connection that a test opens.
pub(crate) fn watch(connection: &mut Connection) {
    connection.trace_v2(TraceEventCodes::SQLITE_TRACE_STMT, Some(record)).unwrap();
}

#[allow(clippy::needless_pass_by_value, reason = "the signature that the binding asks for")]
fn record(event: TraceEvent<'_>) {
    if let TraceEvent::Stmt(statement, _) = event {
        RAN.with_borrow_mut(|ran| ran.insert(statement.sql().into_owned()));
    }
}

/// What `deed` runs.
fn ran(deed: impl FnOnce()) -> Vec<String> {
    RAN.take();
    deed();
    let is_query = |sql: &String| ["SELECT", "INSERT", "UPDATE", "DELETE", "WITH"].iter().any(|w| sql.starts_with(w));
    RAN.take().into_iter().filter(is_query).collect()
}

/// The steps of `sql` that walk a table that grows, or sort.
fn faults(connection: &Connection, sql: &str) -> Vec<String> {
    let mut statement = connection.prepare(&format!("EXPLAIN QUERY PLAN {sql}")).unwrap();
    // Parameters stay unbound: the plan does not depend on them.
    let mut rows = statement.raw_query();
    let mut found = Vec::new();
    while let Some(row) = rows.next().unwrap() {
        let step: String = row.get(3).unwrap();
        // SQLite names a table as the statement does.
        let walked = step.strip_prefix("SCAN ").and_then(|rest| rest.trim_start_matches("main.").split(' ').next());
        let grows = [
            "litepost_outbox",
            "litepost_dead",
            "litepost_receipt",
            "litepost_version",
            "litepost_skip",
            "r",
            "n",
            "d",
        ];
        if walked.is_some_and(|table| grows.contains(&table)) || step.contains("AUTOMATIC") {
            found.push(step);
        }
    }
    found
}

#[track_caller]
fn all_search(connection: &Connection, statements: &[String], among: &[&str]) {
    for needed in among {
        assert!(statements.iter().any(|sql| sql.contains(needed)), "{needed} did not run: {statements:#?}");
    }
    let found = statements.iter().map(|sql| (sql, faults(connection, sql)));
    let found: Vec<_> = found.filter(|(_, faults)| !faults.is_empty()).collect();
    assert!(found.is_empty(), "{found:#?}");
}

struct Place {
    _folder: tempfile::TempDir,
    path: std::path::PathBuf,
    app: Connection,
}

/// A file as litepost makes it; and ones whose application has indexes on the log, with statistics of when it was pruned.
fn places() -> impl Iterator<Item = Place> {
    let stale = |columns: &str| format!("CREATE INDEX theirs ON litepost_outbox ({columns}); ANALYZE");
    let indexed = ["topic", "created_at", "key, topic, id"].map(stale);
    [String::new(), "ANALYZE".into()].into_iter().chain(indexed).map(|sql| place(&sql))
}

/// Two thousand events, after a relay's housekeeping; `after_the_first` runs while there is one.
fn place(after_the_first: &str) -> Place {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("app.db");
    let mut app = ConnectionOptions::new(AccessMode::ReadWrite).create(true).open(&path).unwrap();
    schema::migrate(&mut app).unwrap();
    // The reader's statement can be explained only where its function is known.
    LogScanner::on(&app).unwrap();
    app.execute_batch("INSERT INTO litepost_outbox (topic, key, payload) VALUES ('orders', 1, '{}')").unwrap();
    app.execute_batch(after_the_first).unwrap();
    app.execute_batch(
        "INSERT INTO litepost_outbox (topic, key, payload) WITH RECURSIVE n(i) AS \
         (SELECT 2 UNION ALL SELECT i + 1 FROM n WHERE i < 2000) SELECT 'orders', i % 7, '{}' FROM n",
    )
    .unwrap();
    LaneStore::open(&path).unwrap().drop_stale_statistics().unwrap();
    // EXPLAIN alone does not notice a change of the schema.
    schema::require_known(&app).unwrap();
    Place { _folder: folder, path, app }
}

/// 90 events are settled, one of them as a dead letter.
fn deliver(store: &mut LaneStore) {
    let claim = LeaseClaim { owner: "o".into(), holder_json: "{}".into(), lease_ms: 1_000 };
    let LeaseResponse::Granted(lease) = store.acquire(D, 0, &claim, None).unwrap() else { panic!("not granted") };
    let line = OrderingGroup { kind: OrderingGroupKind::Key, name: "3".into() };
    let waits = BlockedGroup {
        first: Seq(87),
        waiting: 1,
        state: BlockedState::Backoff,
        attempts: 1,
        error_code: None,
        error: None,
        blocked_at: Millis(1),
        next_attempt: Millis(2),
    };
    let letter = DeadLetter { seq: Seq(87), reason: DeadReason::Permanent, attempts: 1, error_code: None, error: None };
    let first = Settlement {
        acked: Seq(90),
        added: DeliveryCounters { delivered: 89, ..DeliveryCounters::default() },
        blocked: vec![(line.clone(), waits)],
        ..Settlement::default()
    };
    let second = Settlement {
        acked: Seq(90),
        added: DeliveryCounters { dead: 1, ..DeliveryCounters::default() },
        released: vec![line],
        dead: vec![letter],
        ..Settlement::default()
    };
    store.settle(&[(&lease, &first)], Millis(1)).unwrap();
    store.settle(&[(&lease, &second)], Millis(1)).unwrap();
    assert!(store.renew(&lease).unwrap());
    store.load(D, 0).unwrap();
    assert!(store.release(&lease).unwrap());
}

#[test]
fn what_a_relay_runs_all_the_time_searches() {
    for place in places() {
        let statements = ran(|| {
            let mut store = LaneStore::open(&place.path).unwrap();
            store.register(D, 1, StartPosition::Earliest).unwrap();
            let mut reader = LogReader::open(&place.path).unwrap();
            assert_eq!(reader.read_after(Seq(10), 20, 1 << 20).unwrap().events().len(), 20);
            assert_eq!(reader.fetch(&[Seq(5)]).unwrap().len(), 1);
            assert_eq!((reader.head().unwrap(), reader.tail().unwrap()), (Seq(2_000), Some(Seq(1))));
            litepost_store::ledger::LaneHistory::read(&SqliteSnapshot::begin(reader.connection()).unwrap(), D).unwrap();
            deliver(&mut store);
            // The store runs this on another thread, where nothing is recorded.
            ReceiptPlan::read(&place.app, 0, Millis(3), 50).unwrap();
            // Days apart: a receipt, a second one, and the first one's end.
            for day in 1..=3 {
                store.write_receipts(1_000, Millis(day * 86_400_000), 50).unwrap();
            }
            let keep = RetentionPolicy { retain_receipts_ms: Some(1_000), ..RetentionPolicy::default() };
            assert!(store.prune(keep, Millis(3), 50).unwrap() > 0);
            store.checkpoint(CheckpointMode::Passive).unwrap();
        });
        all_search(
            &place.app,
            &statements,
            &[
                "DELETE FROM main.litepost_outbox",
                "INTO main.litepost_dead",
                "INTO main.litepost_receipt",
                "DELETE FROM main.litepost_receipt",
                "seq > ?1",
                "only_for) IS NOT NULL",
            ],
        );
    }
}

#[test]
fn an_insert_and_its_guards_search() {
    for mut place in places() {
        let statements = ran(|| {
            let tx = place.app.transaction().unwrap();
            let event = NewEvent::new("orders", "{}").key("k").version(1).dedup_key("d");
            enqueue(&tx, &event).unwrap();
            assert_eq!(
                enqueue(&tx, &NewEvent::new("orders", "{}").key("k").next_version()).unwrap().version(),
                Some(2)
            );
            tx.commit().unwrap();
        });
        // The plan of an INSERT shows those of its triggers.
        all_search(&place.app, &statements, &["litepost_outbox", "RETURNING seq, version"]);
    }
}

#[test]
fn what_an_operator_asks_for_searches() {
    for place in places() {
        let mut store = LaneStore::open(&place.path).unwrap();
        store.register(D, 1, StartPosition::Earliest).unwrap();
        deliver(&mut store);
        let statements = ran(|| {
            let mut operator = Operator::open(&SqliteStore::new(&place.path), AuditAttribution::default()).unwrap();
            operator.read(|snapshot| status::read(snapshot, Millis(5))).unwrap();
            operator.pause(D, &OperationScope::Key("k".into())).unwrap();
            operator.skip(D, &[Seq(95)]).unwrap();
            let of_one = DeadFilter { destination: Some(D.into()), ..DeadFilter::default() };
            assert_eq!(operator.read(|snapshot| snapshot.dead_letters(&of_one)).unwrap().len(), 1);
            let mut operator = operator.with_filters(vec![DestinationFilter {
                destination: D.into(),
                topics: TopicFilter::parse(["*"]).unwrap(),
                headers: HeaderFilter::default(),
                statements_only: false,
            }]);
            assert_eq!(operator.replay(&of_one).unwrap().len(), 1);
            operator.rewind(D, RewindTo::Seq(Seq(91))).unwrap();
        });
        all_search(&place.app, &statements, &["INTO main.litepost_outbox", "litepost_dead", "litepost_skip"]);
    }
}

#[test]
fn list_filters_use_an_index() {
    let place = place("");
    let snapshot = SqliteSnapshot::begin(&place.app).unwrap();
    let plan = |read: &dyn Fn()| -> String {
        let sql = format!("EXPLAIN QUERY PLAN {}", ran(read).iter().find(|sql| sql.contains('?')).unwrap());
        place.app.prepare(&sql).unwrap().raw_query().next().unwrap().unwrap().get(3).unwrap()
    };
    let by_id = DeadFilter { ids: vec![7], destination: Some(D.into()), ..DeadFilter::default() };
    let plans = [
        plan(&|| assert_eq!(snapshot.dead_letters(&by_id).unwrap(), [])),
        plan(&|| assert_eq!(snapshot.count_blocked(WaitingList::new(WaitReason::Blocked, Some(D))).unwrap(), 0)),
        plan(&|| assert_eq!(snapshot.count_unrouted(Some("orders")).unwrap(), 0)),
    ];
    for (plan, search) in plans.iter().zip(["(rowid=?)", "(destination=? AND lane=? AND state=?)", "(topic=?)"]) {
        assert!(plan.ends_with(search), "{plan}");
    }
}
