//! Connections that can keep a transaction open, and producers that compete for the same keys.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::runtime::Runtime;
use tokio_postgres::{Client, Error, NoTls, SimpleQueryMessage};

pub(super) struct Session {
    client: Client,
    runtime: Runtime,
}

impl Session {
    #[track_caller]
    pub(super) fn open(url: &str) -> Self {
        Self::try_open(url).unwrap()
    }

    fn try_open(url: &str) -> Result<Self, Error> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (client, connection) = runtime.block_on(tokio_postgres::connect(url, NoTls))?;
        runtime.spawn(connection);
        Ok(Self { client, runtime })
    }

    /// The rows as text.
    #[track_caller]
    pub(super) fn run(&self, sql: &str) -> Vec<Vec<String>> {
        self.try_run(sql).unwrap()
    }

    fn try_run(&self, sql: &str) -> Result<Vec<Vec<String>>, Error> {
        let rows = self.runtime.block_on(self.client.simple_query(sql))?.into_iter().filter_map(|message| {
            let SimpleQueryMessage::Row(row) = message else { return None };
            Some((0..row.len()).map(|index| row.get(index).unwrap_or_default().to_owned()).collect())
        });
        Ok(rows.collect())
    }
}

/// A seeded sequence of numbers (Knuth's MMIX generator).
pub(crate) struct Random(pub(crate) u64);

impl Random {
    pub(crate) fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(self.0 >> 33).unwrap() % limit
    }
}

/// Three threads that post to the accounts 0 to 7, roll some transactions back, and reconnect after errors.
pub(super) struct Producers(Vec<(mpsc::Sender<()>, JoinHandle<usize>)>);

impl Producers {
    pub(super) fn start(url: &str) -> Self {
        let start = |seed| {
            let (url, (stop, stopped)) = (url.to_owned(), mpsc::channel());
            (stop, std::thread::spawn(move || produce(&url, Random(seed), &stopped)))
        };
        Self((1..=3).map(start).collect())
    }

    /// Returns the number of errors.
    pub(super) fn stop(self) -> usize {
        let threads: Vec<_> = self.0.into_iter().map(|(_, thread)| thread).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).sum()
    }
}

fn produce(url: &str, mut random: Random, stopped: &mpsc::Receiver<()>) -> usize {
    let (mut kept, mut errors) = (None, 0);
    while stopped.recv_timeout(Duration::from_millis(15)) == Err(RecvTimeoutError::Timeout) {
        let transaction = kept.take().map_or_else(|| Session::try_open(url), Ok).and_then(|session| {
            // The pause lets other producers commit first.
            session.try_run(&format!(
                "BEGIN; SELECT post({}), pg_sleep({} / 1000.0)",
                random.below(8),
                random.below(30)
            ))?;
            session.try_run(if random.below(7) == 0 { "ROLLBACK" } else { "COMMIT" })?;
            Ok(session)
        });
        kept = transaction.ok();
        errors += usize::from(kept.is_none());
    }
    errors
}
