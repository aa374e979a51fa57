//! The connections to one server, which all outboxes on it share.
//!
//! Invariants: a connection is lent for one transaction; all connections of a login reach the same running server, so a later
//! transaction never goes back to an earlier one; a login without handles has no connection.

use std::cell::Cell;
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Condvar, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use litepost_store::clock;

use super::ConnectFn;
use super::batch::CallBatches;
use super::connection::{ConnectionRuntime, ServerConnection};

/// One more is opened briefly to ask about a statement that gets no answer.
const CONNECTIONS_MAX: usize = 8;
/// Of those, for everything but delivery. Slow searches must not make a lease expire.
const COMMANDS_MAX: usize = 4;
/// An unused connection is closed after this time.
const IDLE_MAX: Duration = Duration::from_secs(30);
/// After this wait a caller goes first, and may replace a connection of another login. Sooner, many busy databases would
/// reconnect for every transaction.
const TURN: Duration = Duration::from_millis(200);
/// A new connection stays with its login for this long, unless it is unused for [`GAP`]. Transactions come in series.
const NEW_FOR: Duration = Duration::from_millis(500);
const GAP: Duration = Duration::from_millis(30);
const WAIT_MAX: Duration = Duration::from_secs(30);
/// How long the server counts as silent after the last report.
const SILENT_FOR: Duration = Duration::from_secs(3);

pub(super) const SILENT: &str = "the server does not answer on an open connection";

static POOLS: LazyLock<Mutex<HashMap<String, Arc<ConnectionPool>>>> = LazyLock::new(Mutex::default);

thread_local! {
    /// The connections that this thread has borrowed. It does not wait for a second one, which could deadlock.
    static BORROWED: Cell<usize> = const { Cell::new(0) };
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
    returned: Condvar,
    /// Held while the extra connection is open.
    pub(super) probing: tokio::sync::Mutex<()>,
    pub(super) batches: CallBatches,
}

#[derive(Default)]
struct PoolState {
    driver: Option<Arc<ConnectionRuntime>>,
    logins: HashMap<u64, LoginState>,
    /// The least recently used comes first.
    idle: Vec<IdleConnection>,
    lent: usize,
    lent_to_commands: usize,
    /// The waiting callers by ticket.
    waiting: BTreeMap<u64, (ConnectionPurpose, Instant)>,
    tickets: u64,
    silent_until: Option<Instant>,
}

/// A role in a database.
#[derive(Default)]
struct LoginState {
    handles: usize,
    sequencers: usize,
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
    fn admits(&self, purpose: ConnectionPurpose) -> bool {
        purpose != ConnectionPurpose::Command || self.lent_to_commands < COMMANDS_MAX
    }

    fn generation(&self, login: u64) -> u64 {
        self.logins.get(&login).map_or(0, |login| login.generation)
    }

    fn retire(&mut self, login: u64) {
        self.idle.retain(|idle| idle.login != login);
        self.logins.entry(login).and_modify(|login| login.generation += 1);
    }

    fn take_idle(&mut self, login: u64) -> Option<ServerConnection> {
        let at = self.idle.iter().rposition(|idle| idle.login == login)?;
        Some(self.idle.remove(at).connection)
    }

    /// Whether the caller with `ticket` can have an idle connection or open one. Closes another login's if necessary.
    fn make_room(&mut self, login: u64, ticket: u64, now: Instant) -> bool {
        self.idle.retain(|idle| idle.connection.is_usable() && now < idle.since + IDLE_MAX);
        let Some(&(purpose, since)) = self.waiting.get(&ticket) else { return false };
        let goes_first = |&(purpose, since): &(ConnectionPurpose, Instant)| self.admits(purpose) && now >= since + TURN;
        let is_new = |idle: &IdleConnection| now < idle.connection.opened_at + NEW_FOR;
        let own = self.idle.iter().rfind(|idle| idle.login == login);
        let is_behind = self.waiting.range(..ticket).any(|(_, earlier)| goes_first(earlier));
        if !self.admits(purpose) || is_behind && !own.is_some_and(is_new) {
            return false;
        }
        if own.is_some() || self.lent + self.idle.len() < CONNECTIONS_MAX {
            return true;
        }
        let is_free =
            |idle: &IdleConnection| now >= idle.since.min(since) + TURN && (!is_new(idle) || now >= idle.since + GAP);
        self.idle.iter().position(is_free).map(|at| self.idle.remove(at)).is_some()
    }
}

impl ConnectionPool {
    /// The pool of this process for `server`.
    pub(super) fn of(server: &str) -> Arc<Self> {
        Arc::clone(POOLS.lock().unwrap_or_else(PoisonError::into_inner).entry(server.to_owned()).or_default())
    }

    fn state(&self) -> MutexGuard<'_, PoolState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn sequencers(&self, login: u64) -> usize {
        self.state().logins.get(&login).map_or(0, |login| login.sequencers)
    }

    pub(super) fn add_handle(&self, login: u64, purpose: ConnectionPurpose) {
        let mut state = self.state();
        let login = state.logins.entry(login).or_default();
        login.handles += 1;
        login.sequencers += usize::from(purpose == ConnectionPurpose::Sequencing);
    }

    pub(super) fn remove_handle(&self, login: u64, purpose: ConnectionPurpose) {
        let mut state = self.state();
        state.logins.entry(login).and_modify(|login| {
            login.handles -= 1;
            login.sequencers -= usize::from(purpose == ConnectionPurpose::Sequencing);
        });
        if state.logins.get(&login).is_some_and(|login| login.handles == 0) {
            state.retire(login);
            state.logins.remove(&login);
            self.returned.notify_all();
        }
    }

    /// Replaces the connections of `login`.
    pub(super) fn retire(&self, login: u64) {
        self.state().retire(login);
        self.returned.notify_all();
    }

    /// Whether a connection of `driver` was lost.
    pub(super) fn has_retired(&self, driver: &Arc<ConnectionRuntime>) -> bool {
        self.state().driver.as_ref().is_none_or(|current| !Arc::ptr_eq(current, driver))
    }

    /// Replaces all connections of `driver`. It ends with them, because nothing else closes a socket that owes an answer.
    pub(super) fn retire_all(&self, driver: &Arc<ConnectionRuntime>) {
        if self.has_retired(driver) {
            return;
        }
        let mut state = self.state();
        (state.driver, state.idle) = (None, Vec::new());
        state.logins.values_mut().for_each(|login| login.generation += 1);
        self.returned.notify_all();
    }

    /// Makes commands fail at once for a moment, so that a health check reports the silence and does not wait in it.
    pub(super) fn note_silence(&self) {
        self.state().silent_until = Some(clock::instant() + SILENT_FOR);
    }

    /// Waits for a connection of `login`.
    pub(super) fn lend(
        self: &Arc<Self>,
        login: u64,
        purpose: ConnectionPurpose,
        connect: &ConnectFn,
    ) -> Result<BorrowedConnection, String> {
        let (began, mut state) = (clock::instant(), self.state());
        if purpose == ConnectionPurpose::Command && state.silent_until.is_some_and(|until| began < until) {
            return Err(SILENT.to_owned());
        }
        state.tickets += 1;
        let ticket = state.tickets;
        state.waiting.insert(ticket, (purpose, began));
        let is_admitted = loop {
            let now = clock::instant();
            let is_admitted = state.make_room(login, ticket, now) || BORROWED.get() > 0;
            if is_admitted || now >= began + WAIT_MAX {
                break is_admitted;
            }
            state = self.returned.wait_timeout(state, TURN / 4).unwrap_or_else(PoisonError::into_inner).0;
        };
        state.waiting.remove(&ticket);
        self.returned.notify_all();
        if !is_admitted {
            return Err(format!("all connections to the server were busy for {} s", WAIT_MAX.as_secs()));
        }
        let driver = state.driver.clone().map_or_else(ConnectionRuntime::start, Ok)?;
        state.driver = Some(Arc::clone(&driver));
        state.lent += 1;
        state.lent_to_commands += usize::from(purpose == ConnectionPurpose::Command);
        BORROWED.set(BORROWED.get() + 1);
        let (connection, generation) = (state.take_idle(login), state.generation(login));
        drop(state);
        let mut loan =
            BorrowedConnection { pool: Arc::clone(self), login, purpose, generation, connection, is_reusable: true };
        if loan.connection.is_none() {
            let connection = ServerConnection::open(driver, connect)?;
            loan.generation = self.note_server(login, &connection.server_start);
            loan.connection = Some(connection);
        }
        Ok(loan)
    }

    /// Records a new connection, and retires the others of `login` if they lead to another server. Returns the generation.
    fn note_server(&self, login: u64, server_start: &str) -> u64 {
        let mut state = self.state();
        state.silent_until = None;
        let before = state.logins.get_mut(&login).and_then(|login| login.server_start.replace(server_start.to_owned()));
        if before.is_some_and(|before| before != server_start) {
            state.retire(login);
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
        let mut state = self.pool.state();
        state.lent -= 1;
        state.lent_to_commands -= usize::from(self.purpose == ConnectionPurpose::Command);
        BORROWED.set(BORROWED.get().saturating_sub(1));
        let is_kept = self.is_reusable
            && self.generation == state.generation(self.login)
            && state.lent + state.idle.len() < CONNECTIONS_MAX;
        if let Some(connection) = self.connection.take().filter(|_| is_kept) {
            state.idle.push(IdleConnection { login: self.login, since: clock::instant(), connection });
        }
        self.pool.returned.notify_all();
    }
}
