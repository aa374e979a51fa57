//! The connections to one server, which all outboxes on it share.
//!
//! Invariants: a connection is lent for one transaction; all connections of a login reach the same running server, so a later
//! transaction never goes back to an earlier one; a login without handles has no connection.

use std::cell::Cell;
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use litepost_store::clock;
use parking_lot::{Condvar, Mutex};

use super::ConnectFn;
use super::batch::CallBatches;
use super::connection::{ConnectionRuntime, ServerConnection};

/// One more is opened briefly to ask about a statement that gets no answer.
const CONNECTIONS_MAX: usize = 8;
/// Of those, for everything but delivery. Slow searches must not make a lease expire.
const COMMAND_CONNECTIONS_MAX: usize = 4;
/// An unused connection is closed after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// After this wait a caller goes first, and may replace a connection of another login. Sooner, many busy databases would
/// reconnect for every transaction.
const PRIORITY_AFTER_WAITING: Duration = Duration::from_millis(200);
/// A new connection stays with its login for this long, unless it is unused for [`TRANSACTION_GAP_MAX`]. Transactions
/// come in series.
const NEW_CONNECTION_PERIOD: Duration = Duration::from_millis(500);
const TRANSACTION_GAP_MAX: Duration = Duration::from_millis(30);
const WAIT_MAX: Duration = Duration::from_secs(30);
/// How long the server counts as silent after the last report.
const SILENT_FOR: Duration = Duration::from_secs(3);

pub(super) const SILENT_SERVER_MESSAGE: &str = "the server does not answer on an open connection";

static POOLS: LazyLock<Mutex<HashMap<String, Arc<ConnectionPool>>>> = LazyLock::new(Mutex::default);

thread_local! {
    /// The connections that this thread has borrowed. It does not wait for a second one, which could deadlock.
    static BORROWED_BY_THREAD: Cell<usize> = const { Cell::new(0) };
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionPurpose {
    /// A relay's reader or writer.
    Delivery,
    /// Its sequencer.
    Sequencing,
    /// Anything else.
    Command,
}

#[derive(Default)]
pub(super) struct ConnectionPool {
    state: Mutex<PoolState>,
    availability_changed: Condvar,
    /// Held while the extra connection is open.
    pub(super) probe_lock: tokio::sync::Mutex<()>,
    pub(super) batches: CallBatches,
}

#[derive(Default)]
struct PoolState {
    runtime: Option<Arc<ConnectionRuntime>>,
    logins: HashMap<u64, LoginState>,
    /// The least recently used comes first.
    idle: Vec<IdleConnection>,
    lent_count: usize,
    lent_to_commands: usize,
    /// The waiting callers by ticket.
    waiters: BTreeMap<u64, (ConnectionPurpose, Instant)>,
    last_ticket: u64,
    unresponsive_until: Option<Instant>,
}

/// A role in a database.
#[derive(Default)]
struct LoginState {
    handle_count: usize,
    sequencer_count: usize,
    /// Connections of earlier generations are not used again.
    generation: u64,
    /// When the server behind the newest connection was started.
    server_start: Option<String>,
}

struct IdleConnection {
    login: u64,
    since: Instant,
    connection: ServerConnection,
}

impl PoolState {
    fn has_quota_for(&self, purpose: ConnectionPurpose) -> bool {
        purpose != ConnectionPurpose::Command || self.lent_to_commands < COMMAND_CONNECTIONS_MAX
    }

    fn generation(&self, login: u64) -> u64 {
        self.logins.get(&login).map_or(0, |login| login.generation)
    }

    /// Closes the login's idle connections. The new generation keeps its lent ones from being reused.
    fn retire_connections(&mut self, login: u64) {
        self.idle.retain(|idle| idle.login != login);
        self.logins.entry(login).and_modify(|login| login.generation += 1);
    }

    /// Takes the login's most recently used idle connection.
    fn take_idle(&mut self, login: u64) -> Option<ServerConnection> {
        let index = self.idle.iter().rposition(|idle| idle.login == login)?;
        Some(self.idle.remove(index).connection)
    }

    /// Whether the caller with `ticket` can have an idle connection or open one. Closes another login's if necessary. A
    /// login is a role in a database, and tickets number the callers in order of arrival. Commands have a quota, which
    /// leaves connections for delivery.
    fn make_room(&mut self, login: u64, ticket: u64, now: Instant) -> bool {
        self.idle.retain(|idle| idle.connection.is_usable() && now < idle.since + IDLE_TIMEOUT);
        let Some(&(purpose, waiting_since)) = self.waiters.get(&ticket) else { return false };

        // Earlier callers that have waited long go first, except for a connection that this login has just opened.
        let has_priority = |&(purpose, waiting_since): &(ConnectionPurpose, Instant)| {
            self.has_quota_for(purpose) && now >= waiting_since + PRIORITY_AFTER_WAITING
        };
        let is_new = |idle: &IdleConnection| now < idle.connection.opened_at + NEW_CONNECTION_PERIOD;
        let own_idle = self.idle.iter().rfind(|idle| idle.login == login);
        let must_yield = self.waiters.range(..ticket).any(|(_, earlier)| has_priority(earlier));
        if !self.has_quota_for(purpose) || must_yield && !own_idle.is_some_and(is_new) {
            return false;
        }

        if own_idle.is_some() || self.lent_count + self.idle.len() < CONNECTIONS_MAX {
            return true;
        }

        // The pool is full. Another login's connection can go once it has been idle, or the caller has waited, for long
        // enough. A new one stays while its series of transactions continues.
        let can_close = |idle: &IdleConnection| {
            now >= idle.since.min(waiting_since) + PRIORITY_AFTER_WAITING
                && (!is_new(idle) || now >= idle.since + TRANSACTION_GAP_MAX)
        };
        let Some(index) = self.idle.iter().position(can_close) else { return false };
        self.idle.remove(index);
        true
    }
}

impl ConnectionPool {
    /// The pool of this process for `server`.
    pub(super) fn for_server(server: &str) -> Arc<Self> {
        Arc::clone(POOLS.lock().entry(server.to_owned()).or_default())
    }

    pub(super) fn sequencer_count(&self, login: u64) -> usize {
        self.state.lock().logins.get(&login).map_or(0, |login| login.sequencer_count)
    }

    pub(super) fn add_handle(&self, login: u64, purpose: ConnectionPurpose) {
        let mut state = self.state.lock();
        let login = state.logins.entry(login).or_default();
        login.handle_count += 1;
        login.sequencer_count += usize::from(purpose == ConnectionPurpose::Sequencing);
    }

    /// Records that a database handle, which borrowed connections as `login`, was dropped.
    pub(super) fn remove_handle(&self, login: u64, purpose: ConnectionPurpose) {
        let mut state = self.state.lock();
        state.logins.entry(login).and_modify(|login| {
            login.handle_count -= 1;
            login.sequencer_count -= usize::from(purpose == ConnectionPurpose::Sequencing);
        });

        // A login without handles keeps no connection.
        if state.logins.get(&login).is_some_and(|login| login.handle_count == 0) {
            state.retire_connections(login);
            state.logins.remove(&login);
            self.availability_changed.notify_all();
        }
    }

    /// Replaces the connections of `login`.
    pub(super) fn retire_connections(&self, login: u64) {
        self.state.lock().retire_connections(login);
        self.availability_changed.notify_all();
    }

    /// Whether the pool has given up `runtime`, because one of its connections was lost.
    pub(super) fn has_retired(&self, runtime: &Arc<ConnectionRuntime>) -> bool {
        self.state.lock().runtime.as_ref().is_none_or(|current| !Arc::ptr_eq(current, runtime))
    }

    /// Stops using the async `runtime` and all connections that run on it. The runtime is dropped with the last of
    /// them: nothing else closes a socket that still waits for an answer.
    pub(super) fn retire_all(&self, runtime: &Arc<ConnectionRuntime>) {
        if self.has_retired(runtime) {
            return;
        }

        let mut state = self.state.lock();
        state.runtime = None;
        state.idle = Vec::new();
        // A new generation keeps lent connections from returning to the pool.
        state.logins.values_mut().for_each(|login| login.generation += 1);
        self.availability_changed.notify_all();
    }

    /// Makes commands fail at once for a moment, so that a health check reports the silence and does not wait in it.
    pub(super) fn note_silence(&self) {
        self.state.lock().unresponsive_until = Some(clock::instant() + SILENT_FOR);
    }

    /// Waits for room in the pool, and lends an idle or new connection of `login`, a role in a database.
    pub(super) fn lend_connection(
        self: &Arc<Self>,
        login: u64,
        purpose: ConnectionPurpose,
        connect: &ConnectFn,
    ) -> Result<BorrowedConnection, String> {
        let requested_at = clock::instant();
        let mut state = self.state.lock();
        // Commands fail at once while the server is unresponsive, so that a health check reports that without hanging.
        if purpose == ConnectionPurpose::Command && state.unresponsive_until.is_some_and(|until| requested_at < until) {
            return Err(SILENT_SERVER_MESSAGE.to_owned());
        }

        // Queue until there is room. A thread that already has a connection does not wait, which could deadlock.
        state.last_ticket += 1;
        let ticket = state.last_ticket;
        state.waiters.insert(ticket, (purpose, requested_at));
        let is_admitted = loop {
            let now = clock::instant();
            let is_admitted = state.make_room(login, ticket, now) || BORROWED_BY_THREAD.get() > 0;
            if is_admitted || now >= requested_at + WAIT_MAX {
                break is_admitted;
            }
            self.availability_changed.wait_for(&mut state, PRIORITY_AFTER_WAITING / 4);
        };
        state.waiters.remove(&ticket);
        self.availability_changed.notify_all();
        if !is_admitted {
            return Err(format!("all connections to the server were busy for {} s", WAIT_MAX.as_secs()));
        }

        // Take the slot under the lock.
        let runtime = state.runtime.clone().map_or_else(ConnectionRuntime::start, Ok)?;
        state.runtime = Some(Arc::clone(&runtime));
        state.lent_count += 1;
        state.lent_to_commands += usize::from(purpose == ConnectionPurpose::Command);
        BORROWED_BY_THREAD.set(BORROWED_BY_THREAD.get() + 1);
        let connection = state.take_idle(login);
        // The connection will return to the pool only if the login still has this generation.
        let generation = state.generation(login);
        drop(state);

        // Connect without the lock. If that fails, dropping the loan frees the slot.
        let mut loan =
            BorrowedConnection { pool: Arc::clone(self), login, purpose, generation, connection, is_reusable: true };
        if loan.connection.is_none() {
            let connection = ServerConnection::open(runtime, connect)?;
            loan.generation = self.note_server(login, &connection.server_start);
            loan.connection = Some(connection);
        }
        Ok(loan)
    }

    /// Records that `login` has opened a connection, and stops reusing its others if they lead to another server.
    /// Returns the login's generation, a number that grows whenever its connections are retired.
    fn note_server(&self, login: u64, server_start: &str) -> u64 {
        let mut state = self.state.lock();
        state.unresponsive_until = None;

        // A server is recognised by its start time.
        let previous_start =
            state.logins.get_mut(&login).and_then(|login| login.server_start.replace(server_start.to_owned()));
        if previous_start.is_some_and(|previous_start| previous_start != server_start) {
            state.retire_connections(login);
        }
        state.generation(login)
    }
}

/// It must be dropped by the thread that borrowed it.
pub(super) struct BorrowedConnection {
    pool: Arc<ConnectionPool>,
    login: u64,
    purpose: ConnectionPurpose,
    generation: u64,
    pub(super) connection: Option<ServerConnection>,
    /// False while a transaction may be open.
    pub(super) is_reusable: bool,
}

impl Drop for BorrowedConnection {
    fn drop(&mut self) {
        let mut state = self.pool.state.lock();
        state.lent_count -= 1;
        state.lent_to_commands -= usize::from(self.purpose == ConnectionPurpose::Command);
        BORROWED_BY_THREAD.set(BORROWED_BY_THREAD.get().saturating_sub(1));

        // A connection of an earlier generation was retired while it was lent.
        let returns_to_pool = self.is_reusable
            && self.generation == state.generation(self.login)
            && state.lent_count + state.idle.len() < CONNECTIONS_MAX;
        if let Some(connection) = self.connection.take().filter(|_| returns_to_pool) {
            state.idle.push(IdleConnection { login: self.login, since: clock::instant(), connection });
        }
        self.pool.availability_changed.notify_all();
    }
}
