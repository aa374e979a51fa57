//! Breaks a litepost installation on purpose, and checks from outside that nothing is lost.
//!
//! Called by `litepost torture`. Producers and relays are processes of the real binary; a [`TorturePlan`] that follows from a
//! seed kills, freezes and starves them, and breaks the network and the servers behind them. Invariant: what was committed is known only from the producers' own journals
//! and what was delivered only from the destinations; litepost's tables are asked for nothing but dead letters and its
//! own books.
#![cfg(target_os = "linux")]

mod check;
mod clock;
pub mod disk;
mod fault_actions;
mod files;
mod network;
mod plan;
mod postgres_outbox;
mod producer;
mod proxy;
mod reap;
mod receiver;
mod run;
mod server;
mod session;
mod shrink;
mod soak;
mod stage;
mod timeouts;

pub use check::Violation;
pub use network::NetworkFaultCounts;
pub use plan::{FaultAction, FaultTargets, ProducerRate, RemoteDestination, ScheduledFault, TorturePlan};
pub use producer::produce;
pub use run::{PostgresTarget, TortureReport, TortureSetup, torture, torture_postgres};
pub use shrink::shortest;
pub use soak::{SoakReport, SoakSample, soak};
pub use {plan::SeededRng, shrink::shortest_list};

/// Why a run could not be carried out; not that it found something.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TortureError {
    /// A file or a process.
    #[error("{what}: {error}")]
    Io {
        /// What was tried.
        what: String,
        /// The system's words.
        error: std::io::Error,
    },
    /// A database of the run.
    #[error("test database error: {0}")]
    Sqlite(#[from] rusqlite::Error),
    /// The PostgreSQL server that was named.
    #[error("PostgreSQL: {0}")]
    Postgres(#[from] tokio_postgres::Error),
    /// A PostgreSQL of the run's own was asked for.
    #[error("PostgreSQL programs (initdb, postgres) not found in PATH or under /usr/lib/postgresql")]
    NoPostgres,
    /// The outbox.
    #[error("the outbox: {0}")]
    Store(#[from] litepost::StoreError),
    /// The command that prepares or drains ended badly.
    #[error("litepost {arguments} exited with {status}: {stderr}")]
    Command {
        /// Its arguments.
        arguments: String,
        /// How it ended.
        status: std::process::ExitStatus,
        /// What it said.
        stderr: String,
    },
    /// The given PostgreSQL database cannot hold the run's outbox.
    #[error("cannot put the outbox into PostgreSQL: {0}")]
    PostgresOutbox(&'static str),
}

impl TortureError {
    /// What to do next.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Postgres(_) => "check the URL and that the database is writable",
            Self::NoPostgres => "install PostgreSQL, or pass a database URL with --postgres",
            Self::PostgresOutbox(_) => {
                "pass a postgres:// URL that leads directly to the server, or use --own-postgres"
            }
            Self::Io { .. } => "check the free disk space and this user's resource limits",
            _ => "run again with --folder DIR to keep the files, then inspect them",
        }
    }

    pub(crate) fn io(what: impl Into<String>) -> impl FnOnce(std::io::Error) -> Self {
        let what = what.into();
        move |error| Self::Io { what, error }
    }
}
