//! The destinations that are reached over a network, and what is done to them.
//!
//! Made for each run. Invariant: what was broken is whole again before the run is judged; what is not there cannot be broken,
//! and the history says so.

use std::time::{Duration, Instant};

use serde::Serialize;

use crate::TortureError;
use crate::check::ReceivedEvent;
use crate::plan::{FaultAction, RemoteDestination};
use crate::proxy::{self, Proxy};
use crate::receiver::{RequestFaultCounts, WebhookReceiver};
use crate::run::PostgresTarget;
use crate::server::PostgresServer;
use crate::session::PostgresSession;

/// How long a server may take to recover from its last crash.
const RECOVERS: Duration = Duration::from_secs(60);

/// The remote destinations and their proxies.
#[derive(Debug)]
pub(crate) struct FaultyNetwork {
    receiver: WebhookReceiver,
    proxy: Option<Proxy>,
    server: Option<PostgresServer>,
    kills: u64,
    /// The database as the check reaches it.
    database: Option<String>,
    /// The database as the relays reach it.
    relays: Option<String>,
}

/// The network faults that a run has injected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct NetworkFaultCounts {
    /// Webhooks that were kept and never answered.
    pub lost: u64,
    /// Webhooks that were answered late.
    pub late: u64,
    /// Webhooks that arrived twice by the network's doing.
    pub doubled: u64,
    /// Webhooks that were answered with 503.
    pub refused: u64,
    /// Answers to a COMMIT that PostgreSQL gave and no relay got.
    pub commits_lost: u64,
    /// How often PostgreSQL was killed.
    pub server_kills: u64,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum ActiveNetworkFault {
    Cut(RemoteDestination),
    Lost(RemoteDestination),
    Late(RemoteDestination),
    Doubled,
    Refused,
    Killed,
    Frozen,
}

impl FaultyNetwork {
    pub(crate) fn start(postgres: &PostgresTarget, began: Instant) -> Result<Self, TortureError> {
        let server = match postgres {
            PostgresTarget::Own => Some(PostgresServer::start()?),
            PostgresTarget::None | PostgresTarget::Theirs(_) => None,
        };
        let database = match postgres {
            PostgresTarget::None => None,
            PostgresTarget::Theirs(url) => Some(url.clone()),
            PostgresTarget::Own => server.as_ref().map(PostgresServer::url),
        };
        let mut proxy = None;
        let mut relays = database.clone();
        if let Some((_, target)) = database.as_deref().and_then(|url| proxy::through(url, 0)) {
            let standing = Proxy::start(target)?;
            relays = database.as_deref().and_then(|url| proxy::through(url, standing.port())).map(|(url, _)| url);
            proxy = Some(standing);
        }
        let network = Self { receiver: WebhookReceiver::start(began)?, proxy, server, kills: 0, database, relays };
        if network.server.is_some() {
            network.wait()?;
        }
        Ok(network)
    }

    /// The database, as the check reaches it.
    pub(crate) fn database(&self) -> Option<&str> {
        self.database.as_deref()
    }

    /// The database, as the relays reach it.
    pub(crate) fn for_relays(&self) -> Option<&str> {
        self.relays.as_deref()
    }

    /// The port of the receiver of webhooks.
    pub(crate) fn webhook(&self) -> u16 {
        self.receiver.port()
    }

    pub(crate) fn receipts(&self) -> Vec<ReceivedEvent> {
        self.receiver.receipts()
    }

    /// What was done so far.
    pub(crate) fn troubles(&self) -> NetworkFaultCounts {
        let RequestFaultCounts { lost, late, doubled, refused } = self.receiver.counts();
        let commits_lost = self.proxy.as_ref().map_or(0, Proxy::lost);
        NetworkFaultCounts { lost, late, doubled, refused, commits_lost, server_kills: self.kills }
    }

    /// Does it, when it is a deed of the network's: how it is undone, or that there is nothing to do it to.
    pub(crate) fn break_it(&mut self, deed: &FaultAction) -> Result<(u64, ActiveNetworkFault), &'static str> {
        let broken = match *deed {
            FaultAction::CutLink { link, ms } => (ms, ActiveNetworkFault::Cut(link)),
            FaultAction::LoseReplies { link, ms } => (ms, ActiveNetworkFault::Lost(link)),
            FaultAction::DelayReplies { link, ms, .. } => (ms, ActiveNetworkFault::Late(link)),
            FaultAction::DoubleRequests { ms } => (ms, ActiveNetworkFault::Doubled),
            FaultAction::RefuseRequests { ms } => (ms, ActiveNetworkFault::Refused),
            FaultAction::KillServer { ms } => (ms, ActiveNetworkFault::Killed),
            FaultAction::FreezeServer { ms } => (ms, ActiveNetworkFault::Frozen),
            _ => return Err("not a network fault"),
        };
        let by_ms = if let FaultAction::DelayReplies { by_ms, .. } = deed { *by_ms } else { 0 };
        self.set(broken.1, true, by_ms)?;
        Ok(broken)
    }

    pub(crate) fn mend(&mut self, broken: ActiveNetworkFault) {
        // What could be broken can be mended.
        let _ = self.set(broken, false, 0);
    }

    fn set(&mut self, what: ActiveNetworkFault, yes: bool, by_ms: u64) -> Result<(), &'static str> {
        const NO_SERVER: &str = "this run did not start its own PostgreSQL server";
        let proxy = || self.proxy.as_ref().ok_or("there is no proxy in front of PostgreSQL");
        match what {
            ActiveNetworkFault::Cut(RemoteDestination::Webhook) => self.receiver.away(yes),
            ActiveNetworkFault::Cut(RemoteDestination::Postgres) => proxy()?.away(yes),
            ActiveNetworkFault::Lost(RemoteDestination::Webhook) => self.receiver.lose(yes),
            ActiveNetworkFault::Lost(RemoteDestination::Postgres) => proxy()?.lose(yes),
            ActiveNetworkFault::Late(RemoteDestination::Webhook) => self.receiver.late(by_ms),
            ActiveNetworkFault::Late(RemoteDestination::Postgres) => proxy()?.late(by_ms),
            ActiveNetworkFault::Doubled => self.receiver.double(yes),
            ActiveNetworkFault::Refused => self.receiver.refuse(yes),
            ActiveNetworkFault::Killed if yes => {
                self.server.as_mut().ok_or(NO_SERVER)?.kill();
                self.kills += 1;
            }
            ActiveNetworkFault::Killed => self.server.as_mut().ok_or(NO_SERVER)?.start_again(),
            ActiveNetworkFault::Frozen if yes => self.server.as_ref().ok_or(NO_SERVER)?.freeze(),
            ActiveNetworkFault::Frozen => self.server.as_ref().ok_or(NO_SERVER)?.thaw(),
        }
        Ok(())
    }

    /// Until the database answers.
    pub(crate) fn wait(&self) -> Result<(), TortureError> {
        let Some(url) = &self.database else { return Ok(()) };
        let began = crate::clock::start();
        loop {
            match PostgresSession::open(url).and_then(|session| session.execute("SELECT 1")) {
                Err(_) if began.elapsed() < RECOVERS => std::thread::sleep(Duration::from_millis(50)),
                answered => return answered,
            }
        }
    }
}
