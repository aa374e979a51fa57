//! `libsql` (also called `turso`): executes statement events in a libSQL or Turso database over Hrana, each exactly
//! once.
//!
//! A delivery is one request: BEGIN, each statement on the success of the one before, the ledger's row, COMMIT, and
//! ROLLBACK when that did not succeed. A request whose answer is lost is found in the ledger or is not there at all.
//! If a statement may return rows, COMMIT is a second request.

mod request;
mod session;
mod time_limit;

use std::sync::Arc;

use litepost_core::{BindValue, Unavailable};
use litepost_sql::TimeLimits;
use litepost_sql::libsql::client::HranaClient;
use litepost_sql::libsql::{Connection, Database};

use self::session::HranaSession;
use super::shared::{self, ServerBackend, SqlSession as _, SqlSinkOptions, within};
use crate::inspect::InspectionFinding;
use crate::sink::{SinkConfigError, SinkContext, SinkFactory, SinkSettings, SinkType};

pub(crate) const LIBSQL: SinkType = SinkType {
    name: "libsql",
    summary: "executes statement events in libSQL or Turso, over HTTP",
    acknowledged: "the server has committed the statement and its ledger row",
    duplicates: "none, because the ledger commits with the statements. With `dedupe = \"none\"`, a crash can repeat \
        recent statements",
    statements: true,
    connection_schema: || schemars::schema_for!(Connection),
    build,
};

pub(crate) const TURSO: SinkType = SinkType { name: "turso", summary: "alias of `libsql`", ..LIBSQL };

fn build(settings: &SinkSettings) -> Result<Arc<dyn SinkFactory>, SinkConfigError> {
    let (database, options) = (Database::new(settings)?, SqlSinkOptions::read_with_outbox_seq(settings)?);
    Ok(shared::factory(LibSql { database, allows_affinity: options.allows_affinity }, options))
}

struct LibSql {
    database: Database,
    /// See [`SqlSinkOptions::allows_affinity`].
    allows_affinity: bool,
}

impl std::fmt::Display for LibSql {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.database.fmt(f)
    }
}

impl ServerBackend for LibSql {
    type Session = HranaSession;

    fn limits(&self) -> TimeLimits {
        self.database.limits
    }

    async fn open_session(&self, _read_only: bool) -> Result<HranaSession, Unavailable> {
        let late = format!("{self}: no answer within {} ms", self.database.limits.connect.as_millis());
        within(self.database.limits.connect, late, HranaClient::connect(&self.database))
            .await
            .map(|client| HranaSession::new(client, self.allows_affinity))
    }

    async fn inspect(
        &self,
        _: &SinkContext,
        _: &SqlSinkOptions,
    ) -> Result<(HranaSession, Vec<InspectionFinding>), Unavailable> {
        let mut session = self.open_session(true).await?;
        let hint = "use a token with write access, and check that the database is not blocked or over its quota";
        let refusal = session.refuses_writes().await;
        let found =
            refusal.map(|why| InspectionFinding::broken(format!("the server refuses writes: {}", why.message), hint));
        let found = found.into_iter().chain(durability(&mut session).await).collect();
        Ok((session, found))
    }
}

/// Reports a server that acknowledges commits before it syncs them. sqld does by default, and does not let a client change that.
async fn durability(session: &mut HranaSession) -> Option<InspectionFinding> {
    match session.query("PRAGMA synchronous", &[]).await.ok().as_ref().and_then(|rows| rows.first()?.first()) {
        Some(BindValue::Integer(2..)) => None,
        Some(BindValue::Integer(_)) => Some(InspectionFinding::weaker(
            "the server runs with synchronous below FULL: a host crash may lose acknowledged statements",
            "set durability_mode to \"strong\" through sqld's admin API, after every start of sqld",
        )),
        _ => Some(InspectionFinding::found(
            "whether the server syncs its commits was not checked: it does not show that setting",
        )),
    }
}
