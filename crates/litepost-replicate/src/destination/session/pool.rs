//! The few connections that all sources of a process share.
//!
//! Invariants: a source holds a connection only for one query or transaction. Transactions that are sent in parts never hold
//! all connections, so a copy does not delay small changes.

use std::sync::{Arc, Weak};
use std::time::Duration;

use litepost_core::{Millis, Unavailable, UnavailableKind};
use litepost_store::clock;
use parking_lot::{Condvar, Mutex};

use super::{StepFault, TargetSession, TransactionStep, unavailable};
use crate::Error;
use crate::destination::ReplicaOwner;
use crate::destination::dialect::ServerProfile;
use crate::table::SourceRow;

const MAX_CONNECTIONS: usize = 6;
const MAX_LONG_TRANSACTIONS: usize = 3;
/// An unused connection is closed after one to two times this long, so that idle devices hold none.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest wait of a query or small transaction for a connection.
const MAX_CONNECTION_WAIT: Duration = Duration::from_secs(60);

type ConnectFn = dyn Fn() -> Result<Box<dyn TargetSession>, Error> + Send + Sync;

pub(in crate::destination) struct SessionPool {
    connect: Box<ConnectFn>,
    state: Mutex<PoolState>,
    state_changed: Condvar,
}

#[derive(Default)]
struct PoolState {
    /// With the time of their last use; the newest is last.
    idle_sessions: Vec<(Box<dyn TargetSession>, Millis)>,
    borrowed_count: usize,
    /// The borrowed connections whose transaction is sent in parts.
    long_transaction_count: usize,
    /// Whether new long transactions have to wait.
    is_draining: bool,
    /// Whether a thread is closing the idle connections.
    has_cleanup_thread: bool,
    /// Why the last connection failed, and whether another attempt is under way.
    outage: Option<(Unavailable, bool)>,
}

struct ConnectionPermit {
    pool: Arc<SessionPool>,
    is_long_transaction: bool,
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut state = self.pool.state.lock();
        state.borrowed_count -= 1;
        state.long_transaction_count -= usize::from(self.is_long_transaction);
        self.pool.state_changed.notify_all();
    }
}

/// Dropping it closes the connection.
struct BorrowedSession {
    session: Box<dyn TargetSession>,
    permit: ConnectionPermit,
    is_reused: bool,
}

impl BorrowedSession {
    fn return_to_pool(self) {
        let mut state = self.permit.pool.state.lock();
        state.idle_sessions.push((self.session, clock::mono()));

        if !state.has_cleanup_thread {
            let pool = Arc::downgrade(&self.permit.pool);
            let thread = std::thread::Builder::new();
            state.has_cleanup_thread =
                thread.name("litepost-pool".into()).spawn(move || close_idle_sessions(&pool)).is_ok();
        }
    }
}

/// Closes the connections that stay unused for a whole period, until none is idle or the pool is dropped.
fn close_idle_sessions(pool: &Weak<SessionPool>) {
    loop {
        let sleep_started_at = clock::mono();
        std::thread::sleep(IDLE_TIMEOUT);

        let Some(pool) = pool.upgrade() else { return };
        let mut state = pool.state.lock();
        state.idle_sessions.retain(|(_, last_used_at)| *last_used_at > sleep_started_at);
        if state.idle_sessions.is_empty() {
            state.has_cleanup_thread = false;
            return;
        }
    }
}

impl SessionPool {
    pub(in crate::destination) fn new(connect: Box<ConnectFn>) -> Arc<Self> {
        Arc::new(Self { connect, state: Mutex::default(), state_changed: Condvar::new() })
    }

    /// A session that borrows its connections from this pool.
    pub(in crate::destination) fn session(self: &Arc<Self>) -> Result<Box<dyn TargetSession>, Error> {
        let is_long_transaction = false;
        let borrowed_session = self.borrow_session(is_long_transaction)?;
        let server = borrowed_session.session.server().clone();
        borrowed_session.return_to_pool();
        Ok(Box::new(PooledSession { pool: Arc::clone(self), server, timeout_factor: 1, transaction_session: None }))
    }

    /// Runs `work` once the long transactions have ended, or after `timeout`. New ones wait meanwhile.
    pub(in crate::destination) fn run_between_long_transactions<T>(
        &self,
        timeout: Duration,
        work: impl FnOnce() -> T,
    ) -> T {
        self.state.lock().is_draining = true;
        self.state_changed.wait_while_for(&mut self.state.lock(), |state| state.long_transaction_count > 0, timeout);

        let result = work();

        self.state.lock().is_draining = false;
        self.state_changed.notify_all();
        result
    }

    /// Waits for capacity, then reuses the newest idle connection or opens one.
    fn borrow_session(self: &Arc<Self>, is_long_transaction: bool) -> Result<BorrowedSession, Error> {
        let is_full = |state: &mut PoolState| {
            state.borrowed_count == MAX_CONNECTIONS
                || (is_long_transaction && (state.long_transaction_count == MAX_LONG_TRANSACTIONS || state.is_draining))
        };
        let timeout = if is_long_transaction { super::WHOLE_TABLE_TIMEOUT } else { MAX_CONNECTION_WAIT };
        let mut state = self.state.lock();
        let wait_result = self.state_changed.wait_while_for(&mut state, is_full, timeout);
        if wait_result.timed_out() {
            return Err(unavailable(UnavailableKind::Busy, "all connections to the target are in use").into());
        }

        state.borrowed_count += 1;
        state.long_transaction_count += usize::from(is_long_transaction);
        let idle_session = state.idle_sessions.pop().map(|(session, _)| session);
        drop(state);

        // Dropping the permit lowers the counts again, also if the connection fails.
        let permit = ConnectionPermit { pool: Arc::clone(self), is_long_transaction };
        let is_reused = idle_session.is_some();
        let session = idle_session.map_or_else(|| self.open_session(), Ok)?;
        Ok(BorrowedSession { session, permit, is_reused })
    }

    /// Connects. During an outage, only one source at a time waits for the server, and the others get its last error.
    fn open_session(&self) -> Result<Box<dyn TargetSession>, Error> {
        if let Some((outage, is_probing)) = &mut self.state.lock().outage
            && std::mem::replace(is_probing, true)
        {
            return Err(Error::Target(outage.clone()));
        }

        let result = (self.connect)();
        let is_probing = false;
        self.state.lock().outage =
            if let Err(Error::Target(outage)) = &result { Some((outage.clone(), is_probing)) } else { None };
        result
    }
}

struct PooledSession {
    pool: Arc<SessionPool>,
    server: ServerProfile,
    timeout_factor: u32,
    transaction_session: Option<BorrowedSession>,
}

impl PooledSession {
    fn borrow_session(&self, is_long_transaction: bool) -> Result<BorrowedSession, StepFault> {
        self.pool.borrow_session(is_long_transaction).map_err(|error| match error {
            Error::Target(outage) => StepFault::Unavailable(outage),
            other => unavailable(UnavailableKind::Denied, other.to_string()),
        })
    }

    /// Runs `work`, and repeats it once if a reused connection fails. The server may have closed the idle connections,
    /// which is no outage.
    fn run_with_retry<T>(&self, work: impl Fn(&mut dyn TargetSession) -> Result<T, StepFault>) -> Result<T, StepFault> {
        let is_long_transaction = false;
        let mut may_retry = true;
        loop {
            let mut borrowed_session = self.borrow_session(is_long_transaction)?;
            let result = work(borrowed_session.session.as_mut());
            let Err(StepFault::Unavailable(outage)) = &result else {
                borrowed_session.return_to_pool();
                return result;
            };

            self.pool.state.lock().idle_sessions.clear();
            if !std::mem::take(&mut may_retry) || !borrowed_session.is_reused || outage.kind == UnavailableKind::Timeout
            {
                return result;
            }
        }
    }
}

impl TargetSession for PooledSession {
    fn server(&self) -> &ServerProfile {
        &self.server
    }

    fn query(&mut self, sql: &str) -> Result<Vec<SourceRow>, StepFault> {
        match &mut self.transaction_session {
            Some(borrowed_session) => borrowed_session.session.query(sql),
            None => self.run_with_retry(|session| session.query(sql)),
        }
    }

    /// Runs `steps` in the open transaction, or borrows a connection for a new one. Unless it commits, the connection
    /// is kept for further steps or the rollback.
    fn run(&mut self, steps: &[TransactionStep], should_commit: bool) -> Result<(), StepFault> {
        let is_long_transaction = !should_commit;
        let mut borrowed_session =
            self.transaction_session.take().map_or_else(|| self.borrow_session(is_long_transaction), Ok)?;
        borrowed_session.session.set_timeout_factor(self.timeout_factor);
        let result = borrowed_session.session.run(steps, should_commit);

        if should_commit && result.is_ok() {
            borrowed_session.return_to_pool();
        } else {
            self.transaction_session = Some(borrowed_session);
        }
        result
    }

    fn rollback(&mut self) -> Result<(), StepFault> {
        let Some(mut borrowed_session) = self.transaction_session.take() else { return Ok(()) };
        borrowed_session.session.rollback().map(|()| borrowed_session.return_to_pool())
    }

    fn set_timeout_factor(&mut self, factor: u32) {
        self.timeout_factor = factor;
    }

    fn terminate_orphaned_session(&mut self, owner: &ReplicaOwner, token: i64) -> Result<(), StepFault> {
        self.run_with_retry(|session| session.terminate_orphaned_session(owner, token))
    }
}
