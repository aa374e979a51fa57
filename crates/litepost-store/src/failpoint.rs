//! Places where a test may end the process, have something fail, or wait: one at each commit and each effect outside.
//!
//! Called wherever a [`Failpoint`] is named; armed by the environment variable `LITEPOST_FAILPOINT`, and only in a build with
//! the feature `failpoints`. Invariant: without the feature [`hit`] is `false`, known when compiling; each point has a
//! run in the crash tests of `litepost-cli`, which list [`Failpoint::ALL`].

macro_rules! points {
    ($($(#[doc = $text:literal])+ $variant:ident = $name:literal,)+) => {
        /// A place that a test can arm.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum Failpoint {
            $($(#[doc = $text])+ $variant,)+
        }

        impl Failpoint {
            /// Every point.
            pub const ALL: &'static [Self] = &[$(Self::$variant,)+];

            /// As the environment names it.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)+
                }
            }
        }
    };
}

points! {
    /// The event's row is inserted, its transaction is open.
    EnqueueInserted = "enqueue.inserted",
    /// A producer is about to commit.
    EnqueueBeforeCommit = "enqueue.before-commit",
    /// A producer has committed and does not know it yet.
    EnqueueAfterCommit = "enqueue.after-commit",
    /// A destination's lanes are about to be registered.
    RegisterBeforeCommit = "register.before-commit",
    /// A destination's lanes are registered.
    RegisterAfterCommit = "register.after-commit",
    /// A lane is about to be taken.
    AcquireBeforeCommit = "acquire.before-commit",
    /// A lane is taken.
    AcquireAfterCommit = "acquire.after-commit",
    /// A pulse is about to be shown.
    RenewBeforeCommit = "renew.before-commit",
    /// A pulse is shown.
    RenewAfterCommit = "renew.after-commit",
    /// A lane is about to be given back.
    ReleaseBeforeCommit = "release.before-commit",
    /// A lane is given back.
    ReleaseAfterCommit = "release.after-commit",
    /// A settlement is about to be committed.
    SettleBeforeCommit = "settle.before-commit",
    /// A settlement is committed, and not synced.
    SettleAfterCommit = "settle.after-commit",
    /// Rows nobody needs are about to be gone.
    PruneBeforeCommit = "prune.before-commit",
    /// Rows nobody needs are gone.
    PruneAfterCommit = "prune.after-commit",
    /// The WAL is about to be moved into the database.
    CheckpointBefore = "checkpoint.before",
    /// The WAL is moved.
    CheckpointAfter = "checkpoint.after",
    /// What was read is about to be synced.
    ReadBeforeSync = "read.before-sync",
    /// What was read is synced, and not handed out.
    ReadAfterSync = "read.after-sync",
    /// A batch is about to go to its destination.
    DeliverBefore = "deliver.before",
    /// The destination has answered, nothing is written of it.
    DeliverAfter = "deliver.after",
    /// The file destination is about to append.
    FileBeforeWrite = "file.before-write",
    /// Lines are appended, and not synced.
    FileBeforeSync = "file.before-sync",
    /// Lines are synced.
    FileAfterSync = "file.after-sync",
    /// A SQLite target holds the batch and its ledger in an open transaction.
    LedgerBeforeCommit = "ledger.before-commit",
    /// A SQLite target has committed.
    LedgerAfterCommit = "ledger.after-commit",
    /// A batch with its ledger is about to go to a database server.
    RemoteBeforeApply = "remote.before-apply",
    /// A database server has committed.
    RemoteAfterApply = "remote.after-apply",
    /// Rows of sqloutbox are in the log, and not committed.
    BridgeBeforeCommit = "bridge.before-commit",
    /// Rows of sqloutbox are moved.
    BridgeAfterCommit = "bridge.after-commit",
    /// What an operator does is about to be committed.
    OperateBeforeCommit = "operate.before-commit",
    /// What an operator does is committed.
    OperateAfterCommit = "operate.after-commit",
    /// A cutover has made the source's tables read-only.
    CutoverAfterFence = "cutover.after-fence",
    /// A cutover has found the target equal to the source.
    CutoverAfterComparison = "cutover.after-comparison",
    /// The target has committed the handover of its tables.
    CutoverAfterTables = "cutover.after-tables",
    /// The inboxes are copied.
    CutoverAfterInbox = "cutover.after-inbox",
    /// The source's destinations are paused.
    CutoverAfterPause = "cutover.after-pause",
    /// The source's outbox is closed, and the target has not committed its rows.
    CutoverAfterClosing = "cutover.after-closing",
    /// The target has committed the outbox.
    CutoverAfterMove = "cutover.after-move",
}

/// Whether the caller shall fail here as if what it does had failed. Ends the process or waits when armed so.
#[cfg(not(feature = "failpoints"))]
pub const fn hit(_: Failpoint) -> bool {
    false
}

#[cfg(feature = "failpoints")]
pub use armed::hit;

/// How far a test has set the wall clock, milliseconds; never in a build without failpoints.
#[cfg(not(feature = "failpoints"))]
pub const fn clock_ms() -> i64 {
    0
}

#[cfg(feature = "failpoints")]
pub use armed::clock_ms;

/// The length of a timer that tests wait for. With failpoints, `LITEPOST_SHORT_TIMERS` shortens it to a tenth.
pub fn timer_ms(usual: u32) -> u32 {
    let is_short = cfg!(feature = "failpoints") && std::env::var_os("LITEPOST_SHORT_TIMERS").is_some();
    if is_short { usual / 10 } else { usual }
}

/// Whether the relay closes every file as soon as it is idle. With failpoints, `LITEPOST_CLOSE_IDLE` asks for that.
pub fn closes_idle_files() -> bool {
    cfg!(feature = "failpoints") && std::env::var_os("LITEPOST_CLOSE_IDLE").is_some()
}

/// With failpoints, `LITEPOST_SLOW_PROBES` holds back the result of each check of a closed file for three seconds. Blocks.
pub fn delay_probe() {
    if cfg!(feature = "failpoints") && std::env::var_os("LITEPOST_SLOW_PROBES").is_some() {
        std::thread::sleep(std::time::Duration::from_secs(3));
    }
}

/// Fails with an I/O error when armed so.
pub fn pass(point: Failpoint, doing: &'static str) -> Result<(), crate::StoreError> {
    // SQLITE_IOERR, which a full or failing disk gives, and which may pass.
    if hit(point) { Err(crate::StoreError::Io { doing, code: 10 }) } else { Ok(()) }
}

#[cfg(feature = "failpoints")]
mod armed {
    use std::sync::OnceLock;
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::Duration;

    use super::Failpoint;

    /// How long `delay` waits.
    const DELAY: Duration = Duration::from_millis(300);

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(super) enum FailpointAction {
        Abort,
        Error,
        Errors,
        Delay,
    }

    #[derive(Debug)]
    pub(super) struct ArmedFailpoint {
        pub(super) point: Failpoint,
        pub(super) nth: u64,
        pub(super) deed: FailpointAction,
        seen: AtomicU64,
    }

    static ARMED: OnceLock<Vec<ArmedFailpoint>> = OnceLock::new();

    /// Whether the caller shall fail here as if what it does had failed. Ends the process or waits when armed so.
    pub fn hit(point: Failpoint) -> bool {
        let armed = ARMED.get_or_init(|| {
            let text = std::env::var("LITEPOST_FAILPOINT").unwrap_or_default();
            // A point that does not exist would never fire, and its test would pass for nothing.
            parse(&text).unwrap_or_else(|why| panic!("LITEPOST_FAILPOINT: {why}"))
        });
        armed.iter().filter(|armed| armed.point == point).fold(false, |fails, armed| fails | armed.fires())
    }

    /// How far a test has set the wall clock, milliseconds: what the file that `LITEPOST_CLOCK` names holds now, so that the
    /// clock of a process that runs can be set, forwards and back. 0 while there is none.
    pub fn clock_ms() -> i64 {
        static FILE: OnceLock<Option<std::ffi::OsString>> = OnceLock::new();
        let Some(file) = FILE.get_or_init(|| std::env::var_os("LITEPOST_CLOCK")) else { return 0 };
        std::fs::read_to_string(file).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0)
    }

    impl ArmedFailpoint {
        fn fires(&self) -> bool {
            let seen = self.seen.fetch_add(1, Ordering::Relaxed) + 1;
            if seen < self.nth || (seen > self.nth && self.deed != FailpointAction::Errors) {
                return false;
            }
            match self.deed {
                FailpointAction::Abort => std::process::abort(),
                FailpointAction::Delay => std::thread::sleep(DELAY),
                FailpointAction::Error | FailpointAction::Errors => {}
            }
            self.deed != FailpointAction::Delay
        }
    }

    /// Reads `name[:nth]=abort|error|errors|delay`, several with `;` between them. `error` fails once, `errors` from
    /// then on.
    pub(super) fn parse(text: &str) -> Result<Vec<ArmedFailpoint>, String> {
        text.split(';').map(str::trim).filter(|part| !part.is_empty()).map(parse_one).collect()
    }

    fn parse_one(part: &str) -> Result<ArmedFailpoint, String> {
        let (place, deed) = part.split_once('=').ok_or_else(|| format!("{part:?} is not name[:nth]=action"))?;
        let (name, nth) = match place.split_once(':') {
            Some((name, nth)) => (name, nth.parse().map_err(|_| format!("{nth:?} is not a number"))?),
            None => (place, 1),
        };
        let point = Failpoint::ALL.iter().find(|point| point.name() == name);
        let point = *point.ok_or_else(|| format!("unknown failpoint {name:?}"))?;
        let deed = match deed {
            "abort" => FailpointAction::Abort,
            "error" => FailpointAction::Error,
            "errors" => FailpointAction::Errors,
            "delay" => FailpointAction::Delay,
            other => return Err(format!("unknown action {other:?}; expected abort, error, errors or delay")),
        };
        Ok(ArmedFailpoint { point, nth, deed, seen: AtomicU64::new(0) })
    }
}

#[cfg(all(test, feature = "failpoints"))]
mod tests {
    use super::armed::{FailpointAction, parse};
    use super::*;

    #[test]
    fn what_is_armed_is_what_was_written() {
        let armed = parse("settle.before-commit:3=abort; prune.after-commit=delay").unwrap();
        let read: Vec<_> = armed.iter().map(|a| (a.point, a.nth, a.deed)).collect();
        assert_eq!(
            read,
            [
                (Failpoint::SettleBeforeCommit, 3, FailpointAction::Abort),
                (Failpoint::PruneAfterCommit, 1, FailpointAction::Delay)
            ]
        );
        for wrong in ["settle=abort", "prune.after-commit", "prune.after-commit:x=abort", "prune.after-commit=boom"] {
            parse(wrong).unwrap_err();
        }
    }
}
