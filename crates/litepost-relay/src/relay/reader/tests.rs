//! What a reader keeps, without its thread.

use litepost::connection::{self, Access, Options};
use litepost::schema;

use super::super::share::Shares;
use super::*;

#[test]
fn commits_that_follow_closely_are_read_together_and_none_is_missed() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("outbox.db");
    let outbox = Options::new(Access::ReadWrite).create(true).open(&path).unwrap();
    connection::enable_wal(&outbox).unwrap();
    schema::migrate(&mut Options::new(Access::ReadWrite).open(&path).unwrap()).unwrap();
    let commit = || {
        outbox.execute("INSERT INTO litepost_outbox (topic, payload) VALUES ('t', 'p')", []).unwrap();
    };
    let share = Arc::new(Shares::default()).one_more();
    let (_handle, mut worker) = Reader::prepare(LogReader::open(&path).unwrap(), &path, false, &Wakes::new(), share);
    let ask = |worker: &mut Worker, after| {
        let (reply, answer) = oneshot::channel();
        worker.read(Seq(after), false, reply);
        answer
    };
    let seqs = |chunk: Arc<Chunk>| chunk.events().iter().map(|event| event.seq.0).collect::<Vec<_>>();
    let until_answered = |worker: &mut Worker, answer: &mut oneshot::Receiver<_>| loop {
        match answer.try_recv() {
            Ok(chunk) => return seqs(Result::expect(chunk, "an answer")),
            Err(_) => worker.wait(),
        }
    };

    let mut first = ask(&mut worker, 0);
    let before = worker.calm_until;
    commit();
    assert_eq!(until_answered(&mut worker, &mut first), [1]);
    assert!(worker.calm_until > before, "others may follow");

    // (Long enough for any machine to come here meanwhile.)
    worker.calm_until = clock::instant() + Duration::from_secs(2);
    let mut second = ask(&mut worker, 1);
    commit();
    worker.wait();
    assert!(second.try_recv().is_err(), "it was not listened for");
    commit();
    assert_eq!(until_answered(&mut worker, &mut second), [2, 3]);
}

/// What was heard of may have been the next commit's write, and behind its sync nothing is written any more.
#[test]
fn a_commit_that_was_found_ends_no_looking() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("outbox.db");
    let mut outbox = Options::new(Access::ReadWrite).create(true).open(&path).unwrap();
    connection::enable_wal(&outbox).unwrap();
    schema::migrate(&mut outbox).unwrap();
    outbox.execute_batch("CREATE TABLE orders (total)").unwrap();
    let share = Arc::new(Shares::default()).one_more();
    let (_handle, mut worker) = Reader::prepare(LogReader::open(&path).unwrap(), &path, false, &Wakes::new(), share);
    let (reply, _answer) = oneshot::channel();
    worker.read(Seq::ZERO, false, reply);
    let before = worker.version;
    outbox.execute("INSERT INTO orders VALUES (1)", []).unwrap();
    while worker.version == before {
        worker.wait();
    }
    assert!(worker.look.is_some(), "the commit was no event, and the next is heard of by nobody");
    // They come to an end, and nobody who waits for nothing is looked for.
    while worker.look.is_some() {
        worker.wait();
    }
}

#[test]
fn what_is_kept_has_a_bound_in_bytes_and_in_chunks_and_goes_when_nobody_asks() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("outbox.db");
    let mut outbox = Options::new(Access::ReadWrite).create(true).open(&path).unwrap();
    connection::enable_wal(&outbox).unwrap();
    schema::migrate(&mut outbox).unwrap();
    let sql = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 110) \
         INSERT INTO litepost_outbox (topic, payload) SELECT 't', printf('%.*c', iif(i > 100, 100000, 10), 'x') FROM n";
    outbox.execute(sql, []).unwrap();
    let all = Arc::new(Shares::default());
    let shares: Vec<Share> = (0..200).map(|_| all.one_more()).collect();
    let (_handle, mut worker) =
        Reader::prepare(LogReader::open(&path).unwrap(), &path, false, &Wakes::new(), shares[0].clone());
    let mut read = |after| {
        worker.chunk_events = 1;
        worker.read(Seq(after), false, oneshot::channel().0);
        (worker.cache.len(), worker.cache_bytes)
    };
    assert_eq!((0..60).map(&mut read).last().unwrap().0, 1, "nobody else asks");
    read(0);
    assert_eq!((60..100).map(&mut read).last().unwrap().0, CACHE_CHUNKS_MAX, "somebody is behind");
    assert!((100..110).map(read).last().unwrap().1 <= shares[0].cache_bytes());
    worker.chunk_events = 10;
    let large = worker.read_log(Seq(100)).unwrap().unwrap();
    assert!((1..=2).contains(&large.events().len()), "{}", large.events().len());
    worker.heard(Heard::Nothing);
    assert!(worker.cache.is_empty());
}

/// An outbox of so many events.
fn outbox(path: &Path, events: u32) -> rusqlite::Connection {
    let mut outbox = Options::new(Access::ReadWrite).create(true).open(path).unwrap();
    schema::migrate(&mut outbox).unwrap();
    let sql = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?1) \
         INSERT INTO litepost_outbox (topic, payload) SELECT 't', 'p' FROM n";
    outbox.execute(sql, [events]).unwrap();
    outbox
}

/// A reader that has read nothing, and is to begin early.
fn early(path: &Path) -> Worker {
    let share = Arc::new(Shares::default()).one_more();
    let (_handle, mut worker) = Reader::prepare(LogReader::open(path).unwrap(), path, true, &Wakes::new(), share);
    worker.early = Early::behind(Seq::ZERO);
    worker
}

fn ends(chunk: &Chunk) -> (i64, i64) {
    (chunk.events()[0].seq.0, chunk.events().last().unwrap().seq.0)
}

fn ask(worker: &mut Worker, after: i64) -> (i64, i64) {
    let (reply, mut answer) = oneshot::channel();
    worker.read(Seq(after), false, reply);
    ends(&answer.try_recv().unwrap().unwrap())
}

#[test]
fn what_is_read_before_a_lane_is_taken_is_handed_out_from_then_on() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("outbox.db");
    outbox(&path, 1_200);
    let reader = || {
        let mut worker = early(&path);
        while worker.early.read(&mut worker.log, &worker.share) {}
        worker
    };

    let mut worker = reader();
    assert!(worker.early(Seq::ZERO).is_none(), "no sync has made it durable");
    worker.take_up(false).unwrap();
    let asked = [0, 512, 1_024].map(|after| ask(&mut worker, after));
    assert_eq!(asked, [(1, 512), (513, 1_024), (1_025, 1_200)]);
    // Another one that is behind reads the file.
    assert_eq!(ask(&mut worker, 0).0, 1);

    let mut worker = reader();
    worker.take_up(false).unwrap();
    assert_eq!(worker.early(Seq(600)).map(|piece| ends(&piece)), Some((513, 1_024)), "a lane that is further");
}

#[test]
fn what_was_read_early_of_a_log_that_is_another_one_by_now_is_nobodys() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("outbox.db");
    let older = outbox(&folder.path().join("older.db"), 100);
    let restore = |over: &mut rusqlite::Connection| {
        rusqlite::backup::Backup::new(&older, over).unwrap().step(-1).unwrap();
    };

    let mut file = outbox(&path, 1_200);
    let mut worker = early(&path);
    assert!(worker.early.read(&mut worker.log, &worker.share));
    restore(&mut file);
    assert!(!worker.early.read(&mut worker.log, &worker.share));
    worker.take_up(false).unwrap();
    assert_eq!(ask(&mut worker, 0), (1, 100));

    // While another relay has the lanes.
    drop(file);
    std::fs::remove_file(&path).unwrap();
    let mut file = outbox(&path, 1_200);
    let mut worker = early(&path);
    assert!(worker.early.read(&mut worker.log, &worker.share));
    worker.wait();
    restore(&mut file);
    worker.take_up(false).unwrap();
    assert_eq!(ask(&mut worker, 0), (1, 100));
}

#[test]
fn a_lane_that_is_taken_again_gets_no_pruned_event_from_memory() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("outbox.db");
    let mut outbox = Options::new(Access::ReadWrite).create(true).open(&path).unwrap();
    schema::migrate(&mut outbox).unwrap();
    outbox.execute("INSERT INTO litepost_outbox (topic, payload) VALUES ('t', 'p'), ('t', 'q')", []).unwrap();
    let share = Arc::new(Shares::default()).one_more();
    let (_handle, mut worker) = Reader::prepare(LogReader::open(&path).unwrap(), &path, false, &Wakes::new(), share);
    let mut take_and_read = || {
        worker.take_up(false).unwrap();
        let (reply, mut answer) = oneshot::channel();
        worker.read(Seq::ZERO, false, reply);
        answer.try_recv().unwrap().unwrap().events().iter().map(|event| event.seq.0).collect::<Vec<_>>()
    };
    assert_eq!(take_and_read(), [1, 2]);
    outbox.execute_batch("DROP TRIGGER litepost_outbox_delete; DELETE FROM litepost_outbox WHERE seq = 1").unwrap();
    assert_eq!(take_and_read(), [2]);
}
