//! The reader's worker, driven without its thread.

use std::sync::Mutex;

use litepost::SqliteStore;
use litepost::connection::{self, AccessMode, ConnectionOptions};
use litepost_core::HintScope;
use litepost_store::{LaneError, Store};

use super::*;
use crate::OutboxError;
use crate::outbox::WriteHint;
use crate::share::SharedBudget;

/// An outbox whose hints the test gives.
struct Watched(SqliteStore, Mutex<std::sync::Weak<dyn Fn() + Send + Sync>>);

impl Outbox for Watched {
    fn hint_scope(&self) -> &HintScope {
        unreachable!("the reader logs no hints")
    }

    fn store(&self) -> &dyn Store {
        &self.0
    }

    fn watch(&self, hint: WriteHint) -> HintSubscription {
        *self.1.lock().unwrap() = Arc::downgrade(&hint);
        Box::new(hint)
    }

    fn is_replaced(&self) -> bool {
        false
    }

    fn require_settled(&self, _: &[Arc<str>; 2], _: &str, _: Seq) -> Result<(), LaneError> {
        Ok(())
    }
}

type Answer = oneshot::Receiver<Result<Arc<LogChunk>, OutboxError>>;

struct Fixture {
    app: rusqlite::Connection,
    worker: ReaderWorker,
    outbox: Arc<Watched>,
    _folder: tempfile::TempDir,
}

impl Fixture {
    fn new(share: BudgetShare) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("outbox.db");
        let mut app = ConnectionOptions::new(AccessMode::ReadWrite).create(true).open(&path).unwrap();
        connection::enable_wal(&app).unwrap();
        litepost::schema::migrate(&mut app).unwrap();
        let outbox = Arc::new(Watched(SqliteStore::new(path), Mutex::new(std::sync::Weak::<fn()>::new())));
        let (_, worker) = ReaderThread::prepare(outbox.0.log().unwrap(), outbox.clone(), false, share);
        Self { app, worker, outbox, _folder: folder }
    }

    fn alone() -> Self {
        Self::new(Arc::new(SharedBudget::default()).one_more())
    }

    fn commit(&self, events: u32, bytes: u32) {
        let sql = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?1) \
             INSERT INTO litepost_outbox (topic, payload) SELECT 't', printf('%.*c', ?2, 'x') FROM n";
        self.app.execute(sql, [events, bytes]).unwrap();
    }

    fn ask(&mut self, after: i64) -> Answer {
        let (reply, answer) = oneshot::channel();
        self.worker.read(Seq(after), false, reply);
        answer
    }

    fn is_watching(&self) -> bool {
        self.outbox.1.lock().unwrap().strong_count() > 0
    }
}

fn seqs(answer: &mut Answer) -> Option<Vec<i64>> {
    Some(answer.try_recv().ok()?.unwrap().events().iter().map(|event| event.seq.0).collect())
}

#[test]
fn lanes_that_have_caught_up_get_the_next_commits_together_at_the_next_check() {
    let mut f = Fixture::alone();
    f.commit(1, 1);
    assert_eq!(seqs(&mut f.ask(0)), Some(vec![1]));
    f.commit(1, 1);
    let mut answers = [f.ask(1), f.ask(1)];
    f.commit(1, 1);
    assert_eq!(answers.each_mut().map(seqs), [None, None]);
    f.worker.check();
    assert_eq!(answers.each_mut().map(seqs), [Some(vec![2, 3]), Some(vec![2, 3])]);
}

#[test]
fn a_commit_that_was_read_for_one_lane_reaches_a_lane_that_asks_later() {
    let mut f = Fixture::alone();
    f.commit(1, 1);
    f.ask(0);
    let mut first = f.ask(1);
    f.commit(1, 1);
    f.worker.check();
    assert_eq!([seqs(&mut first), seqs(&mut f.ask(1))], [Some(vec![2]), Some(vec![2])]);
}

#[test]
fn a_commit_is_found_without_any_hint() {
    let mut f = Fixture::alone();
    let mut answer = f.ask(0);
    f.worker.check();
    f.commit(1, 1);
    while !f.worker.parked.is_empty() {
        assert!(f.worker.step());
    }
    assert_eq!(seqs(&mut answer), Some(vec![1]));
}

#[test]
fn a_backlog_is_read_without_delay_and_without_a_subscription() {
    let mut f = Fixture::alone();
    let mut answer = f.ask(0);
    f.worker.check();
    assert!(f.is_watching());
    f.commit(300, 1);
    f.worker.check();
    assert_eq!(seqs(&mut answer), Some((1..=256).collect()));
    assert!(!f.is_watching());
    assert_eq!(seqs(&mut f.ask(256)), Some((257..=300).collect()));
}

#[test]
fn a_backlog_of_large_events_is_read_without_delay() {
    let mut f = Fixture::alone();
    f.commit(4, 3 << 20);
    let mut after = 0;
    while after < 4 {
        after = *seqs(&mut f.ask(after)).unwrap().last().unwrap();
    }
    assert_eq!(f.worker.end, Some(Seq(4)));
}

#[test]
fn the_cache_is_bounded_in_bytes_and_chunks_and_is_dropped_when_idle() {
    let all = Arc::new(SharedBudget::default());
    let shares: Vec<BudgetShare> = (0..200).map(|_| all.one_more()).collect();
    let mut f = Fixture::new(shares[0].clone());
    f.commit(100, 10);
    f.commit(10, 100_000);
    let mut read = |after| {
        f.worker.chunk_events = 1;
        f.ask(after);
        (f.worker.cache.len(), f.worker.cache_bytes)
    };
    assert_eq!((0..60).map(&mut read).last().unwrap().0, 1, "no other lane asks");
    read(0);
    assert_eq!((60..100).map(&mut read).last().unwrap().0, CACHE_CHUNKS_MAX, "a lane is behind");
    assert!((100..110).map(read).last().unwrap().1 <= shares[0].cache_bytes());
    f.worker.chunk_events = 10;
    let large = f.worker.read_log(Seq(100)).unwrap().unwrap();
    assert!((1..=2).contains(&large.events().len()), "{}", large.events().len());
    let _waiting = f.ask(110);
    (0..20).for_each(|_| f.worker.check());
    assert!(f.worker.cache.is_empty());
}

#[test]
fn a_lane_that_is_taken_again_gets_no_pruned_event_from_memory() {
    let mut f = Fixture::alone();
    f.commit(2, 1);
    f.worker.take_up(false).unwrap();
    assert_eq!(seqs(&mut f.ask(0)), Some(vec![1, 2]));
    f.app.execute_batch("DROP TRIGGER litepost_outbox_delete; DELETE FROM litepost_outbox WHERE seq = 1").unwrap();
    f.worker.take_up(false).unwrap();
    assert_eq!(seqs(&mut f.ask(0)), Some(vec![2]));
}
