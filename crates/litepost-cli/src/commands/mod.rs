//! One file per command.

mod absent;
pub(crate) mod audit;
pub(crate) mod backup;
pub(crate) mod bench;
pub(crate) mod cancel;
pub(crate) mod check;
pub(crate) mod completions;
pub(crate) mod dead;
pub(crate) mod dead_letter;
pub(crate) mod decrypt;
pub(crate) mod demo;
pub(crate) mod demo_app;
pub(crate) mod doctor;
pub(crate) mod drain;
pub(crate) mod enqueue;
pub(crate) mod forget;
pub(crate) mod import;
pub(crate) mod inbox;
pub(crate) mod incarnation;
pub(crate) mod init;
pub(crate) mod locate;
mod lost;
pub(crate) mod man;
pub(crate) mod migrate;
pub(crate) mod pause;
pub(crate) mod preflight;
pub(crate) mod prune;
pub(crate) mod reload;
pub(crate) mod rename;
pub(crate) mod replicate;
pub(crate) mod retry;
pub(crate) mod rewind;
pub(crate) mod run;
mod run_admin;
pub(crate) mod schema;
pub(crate) mod sinks;
pub(crate) mod skip;
pub(crate) mod status;
pub(crate) mod tail;
#[cfg(feature = "top")]
pub(crate) mod top;
#[cfg(all(feature = "torture", target_os = "linux"))]
pub(crate) mod torture;
pub(crate) mod verify;
pub(crate) mod waiting;

#[cfg(not(feature = "top"))]
pub(crate) use self::absent::top;
#[cfg(not(all(feature = "torture", target_os = "linux")))]
pub(crate) use self::absent::torture;
