//! A blocking connection that can keep a transaction open.

use litepost_core::Seq;
use litepost_store::LogRead;
use tokio::runtime::Runtime;
use tokio_postgres::{Client, SimpleQueryMessage};

pub(crate) const INSERT: &str = "INSERT INTO litepost_outbox (topic, payload)";

pub(crate) struct Session {
    client: Client,
    runtime: Runtime,
}

impl Session {
    pub(crate) fn open(url: &str) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        Self { client: runtime.block_on(crate::support::client(url)), runtime }
    }

    /// The rows as psql prints them, or the SQLSTATE and the message.
    pub(crate) fn attempt(&self, sql: &str) -> Result<String, String> {
        let messages = self.runtime.block_on(self.client.simple_query(sql)).map_err(|error| {
            error
                .as_db_error()
                .map_or_else(|| error.to_string(), |error| format!("{} {}", error.code().code(), error.message()))
        })?;
        let rows = messages.iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => {
                Some((0..row.len()).map(|index| row.get(index).unwrap_or_default()).collect::<Vec<_>>().join("|"))
            }
            _ => None,
        });
        Ok(rows.collect::<Vec<_>>().join("\n"))
    }

    #[track_caller]
    pub(crate) fn run(&self, sql: &str) -> String {
        self.attempt(sql).unwrap()
    }

    /// The SQLSTATE with which `sql` fails.
    #[track_caller]
    pub(crate) fn code(&self, sql: &str) -> String {
        self.attempt(sql).expect_err(sql)[..5].to_owned()
    }

    #[track_caller]
    pub(crate) fn enqueue(&self, payload: &str) {
        self.run(&format!("{INSERT} VALUES ('t', '{payload}')"));
    }

    /// The payloads in the log, in order.
    pub(crate) fn log(&self) -> String {
        self.run("SELECT string_agg(convert_from(payload, 'UTF8'), ' ' ORDER BY seq) FROM litepost_log")
    }

    /// Waits until another session waits for a lock.
    pub(crate) fn await_waiter(&self) {
        eventually(|| self.run("SELECT count(*) > 0 FROM pg_locks WHERE NOT granted") == "t");
    }
}

#[track_caller]
pub(crate) fn eventually(holds: impl FnMut() -> bool) {
    litepost_testkit::until("the condition holds", holds);
}

pub(crate) fn events(log: &mut dyn LogRead) -> Vec<litepost_core::Event> {
    log.read_stored_after(Seq::ZERO, 10_000, usize::MAX).unwrap().events().to_vec()
}
