//! tokio-postgres: claims on a `Transaction`, cleaning on a `Client`.
//!
//! Called through the seam. Invariant: each statement is one round trip. Parameter types are given with
//! the statement, so that no separate prepare is needed and no connection state is left behind (which
//! also makes it work behind a transaction-mode pooler).

use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, IsolationLevel, Row, Statement, Transaction};

use super::DriverFuture;
use crate::claim::ClaimOutcome;
use crate::database_time::DatabaseTime;
use crate::driver::{
    ClaimDriver, CleanDriver, DeletedBatch, ExistingMarker, InboxTransaction, Marker, MarkerPage, MarkerTotals,
    ScopeFilter,
};
use crate::error::InboxError;
use crate::inbox::Inbox;
use crate::sql::{Dialect, InboxSql};
use crate::table::TableName;

type TypedParam<'a> = (&'a (dyn ToSql + Sync), Type);

impl From<tokio_postgres::Error> for InboxError {
    fn from(error: tokio_postgres::Error) -> Self {
        let sqlstate = error.code().map(|code| code.code().to_owned());
        // No SQLSTATE and closed: the socket is gone.
        let gone = sqlstate.is_none() && error.is_closed();
        Self::from_driver(error, sqlstate.as_deref(), None, gone)
    }
}

fn sql(inbox: &Inbox) -> &InboxSql {
    inbox.sql(Dialect::Postgres)
}

/// The claim, prepared on one connection: the server then neither parses nor plans it. See [`Inbox::prepare`].
#[derive(Clone)]
pub struct PreparedClaim {
    table: TableName,
    /// `None` behind a pooler.
    claim: Option<Statement>,
    claim_digest: Option<Statement>,
}

/// A transaction on the connection that a claim was prepared on: what [`Inbox::claim`] takes.
#[derive(Clone, Copy)]
pub struct PreparedTransaction<'a> {
    tx: &'a Transaction<'a>,
    prepared: &'a PreparedClaim,
}

impl std::fmt::Debug for PreparedClaim {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("PreparedClaim").field("table", &self.table).finish_non_exhaustive()
    }
}

impl std::fmt::Debug for PreparedTransaction<'_> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("PreparedTransaction").field("prepared", self.prepared).finish_non_exhaustive()
    }
}

impl PreparedClaim {
    /// A transaction of the same connection, to claim in.
    pub fn on<'a>(&'a self, tx: &'a Transaction<'a>) -> PreparedTransaction<'a> {
        PreparedTransaction { tx, prepared: self }
    }
}

impl Inbox {
    /// Prepares the claim on a connection, once: `inbox.claim(prepared.on(&tx), &scope, &id)`.
    ///
    /// Without it a claim is parsed and planned each time, in the same single round trip, and leaves nothing on the
    /// connection. That is also what happens behind a pooler: nothing is prepared unless the connection is proven to be direct.
    /// The table is looked at as by [`Inbox::check`].
    pub async fn prepare(&self, client: &Client) -> Result<PreparedClaim, InboxError> {
        self.judge(Dialect::Postgres, flaw(&client.query_typed(&sql(self).flaw, &[]).await?)?)?;
        if !super::direct::is_direct(client).await? {
            return Ok(PreparedClaim { table: self.table().clone(), claim: None, claim_digest: None });
        }
        let claim = Some(client.prepare_typed(&sql(self).claim, &[Type::TEXT, Type::TEXT]).await?);
        let claim_digest = if self.options().digests {
            let types = [Type::TEXT, Type::TEXT, Type::BYTEA];
            Some(client.prepare_typed(&sql(self).claim_digest, &types).await?)
        } else {
            None
        };
        Ok(PreparedClaim { table: self.table().clone(), claim, claim_digest })
    }
}

struct Driver<'t, 'c>(&'t Transaction<'c>, Option<&'t PreparedClaim>);

/// The one row of a look at the table.
fn flaw(rows: &[Row]) -> Result<Option<String>, InboxError> {
    Ok(rows.first().map(|row| row.try_get(0)).transpose()?)
}

impl ClaimDriver for Driver<'_, '_> {
    const DIALECT: Dialect = Dialect::Postgres;

    async fn flaw(&mut self, inbox: &Inbox) -> Result<Option<String>, InboxError> {
        flaw(&self.0.query_typed(&sql(inbox).flaw, &[]).await?)
    }

    async fn insert(&mut self, inbox: &Inbox, marker: &Marker<'_>) -> Result<bool, InboxError> {
        let (scope, id) = (marker.scope.as_str(), marker.id.as_str());
        // What was prepared for another inbox would claim in its table.
        let prepared = self.1.filter(|prepared| prepared.table == *inbox.table());
        let rows = if let Some(digest) = marker.digest {
            let digest = digest.as_bytes().as_slice();
            if let Some(claim) = prepared.and_then(|prepared| prepared.claim_digest.as_ref()) {
                return Ok(self.0.execute(claim, &[&scope, &id, &digest]).await? == 1);
            }
            self.0
                .execute_typed(
                    &sql(inbox).claim_digest,
                    &[(&scope, Type::TEXT), (&id, Type::TEXT), (&digest, Type::BYTEA)],
                )
                .await?
        } else if let Some(claim) = prepared.and_then(|prepared| prepared.claim.as_ref()) {
            self.0.execute(claim, &[&scope, &id]).await?
        } else {
            self.0.execute_typed(&sql(inbox).claim, &[(&scope, Type::TEXT), (&id, Type::TEXT)]).await?
        };
        Ok(rows == 1)
    }

    async fn seen(
        &mut self,
        inbox: &Inbox,
        marker: &Marker<'_>,
        protect: bool,
    ) -> Result<Option<ExistingMarker>, InboxError> {
        let (scope, id) = (marker.scope.as_str(), marker.id.as_str());
        let text = if protect { &sql(inbox).seen_protected } else { &sql(inbox).seen };
        let rows = self.0.query_typed(text, &[(&scope, Type::TEXT), (&id, Type::TEXT)]).await?;
        let Some(row) = rows.first() else { return Ok(None) };
        Ok(Some(ExistingMarker { result: row.try_get(0)?, digest: row.try_get(1)? }))
    }

    async fn record(&mut self, inbox: &Inbox, marker: &Marker<'_>, result: &[u8]) -> Result<u64, InboxError> {
        let (scope, id) = (marker.scope.as_str(), marker.id.as_str());
        let params: [TypedParam<'_>; 3] = [(&result, Type::BYTEA), (&scope, Type::TEXT), (&id, Type::TEXT)];
        Ok(self.0.execute_typed(&sql(inbox).record, &params).await?)
    }
}

impl InboxTransaction for &Transaction<'_> {
    type Reply<'a, T: Send + 'a>
        = DriverFuture<'a, T>
    where
        Self: 'a;

    fn claim_marker<'a, T: From<ClaimOutcome> + Send + 'a>(
        self,
        inbox: &'a Inbox,
        marker: Marker<'a>,
    ) -> DriverFuture<'a, T>
    where
        Self: 'a,
    {
        Box::pin(async move { Ok(crate::claim::claim(&mut Driver(self, None), inbox, &marker).await?.into()) })
    }

    fn record_result<'a>(self, inbox: &'a Inbox, marker: Marker<'a>, result: &'a [u8]) -> DriverFuture<'a, ()>
    where
        Self: 'a,
    {
        Box::pin(async move { crate::claim::record(&mut Driver(self, None), inbox, &marker, result).await })
    }
}

impl InboxTransaction for PreparedTransaction<'_> {
    type Reply<'a, T: Send + 'a>
        = DriverFuture<'a, T>
    where
        Self: 'a;

    fn claim_marker<'a, T: From<ClaimOutcome> + Send + 'a>(
        self,
        inbox: &'a Inbox,
        marker: Marker<'a>,
    ) -> DriverFuture<'a, T>
    where
        Self: 'a,
    {
        Box::pin(async move {
            Ok(crate::claim::claim(&mut Driver(self.tx, Some(self.prepared)), inbox, &marker).await?.into())
        })
    }

    fn record_result<'a>(self, inbox: &'a Inbox, marker: Marker<'a>, result: &'a [u8]) -> DriverFuture<'a, ()>
    where
        Self: 'a,
    {
        Box::pin(async move {
            crate::claim::record(&mut Driver(self.tx, Some(self.prepared)), inbox, &marker, result).await
        })
    }
}

impl InboxTransaction for &mut Transaction<'_> {
    type Reply<'a, T: Send + 'a>
        = DriverFuture<'a, T>
    where
        Self: 'a;

    fn claim_marker<'a, T: From<ClaimOutcome> + Send + 'a>(
        self,
        inbox: &'a Inbox,
        marker: Marker<'a>,
    ) -> DriverFuture<'a, T>
    where
        Self: 'a,
    {
        (&*self).claim_marker(inbox, marker)
    }

    fn record_result<'a>(self, inbox: &'a Inbox, marker: Marker<'a>, result: &'a [u8]) -> DriverFuture<'a, ()>
    where
        Self: 'a,
    {
        (&*self).record_result(inbox, marker, result)
    }
}

/// A page's parameters in the statement's order.
fn typed<'a>(numbers: &'a [i64], scopes: &'a [&'a str], last: Option<&'a i64>) -> Vec<TypedParam<'a>> {
    let mut params: Vec<TypedParam<'_>> =
        numbers.iter().map(|number| (number as &(dyn ToSql + Sync), Type::INT8)).collect();
    params.extend(scopes.iter().map(|scope| (scope as &(dyn ToSql + Sync), Type::TEXT)));
    params.extend(last.map(|last| (last as &(dyn ToSql + Sync), Type::INT8)));
    params
}

async fn moment(client: &Client, text: &str, params: &[TypedParam<'_>]) -> Result<Option<DatabaseTime>, InboxError> {
    let rows = client.query_typed(text, params).await?;
    let Some(row) = rows.first() else { return Ok(None) };
    Ok(Some(DatabaseTime::from_micros(row.try_get(0)?)))
}

fn unsigned(number: i64) -> u64 {
    u64::try_from(number).unwrap_or(0)
}

impl CleanDriver for Client {
    const DIALECT: Dialect = Dialect::Postgres;

    async fn flaw(&mut self, inbox: &Inbox) -> Result<Option<String>, InboxError> {
        flaw(&self.query_typed(&sql(inbox).flaw, &[]).await?)
    }

    async fn now(&mut self, inbox: &Inbox) -> Result<DatabaseTime, InboxError> {
        Ok(moment(self, &sql(inbox).now, &[]).await?.unwrap_or(DatabaseTime::MIN))
    }

    async fn next_scope(&mut self, inbox: &Inbox, after: &str) -> Result<Option<String>, InboxError> {
        let rows = self.query_typed(&sql(inbox).next_scope, &[(&after, Type::TEXT)]).await?;
        Ok(rows.first().map(|row| row.try_get(0)).transpose()?)
    }

    async fn earliest(
        &mut self,
        inbox: &Inbox,
        scope: &str,
        from: DatabaseTime,
        to: DatabaseTime,
    ) -> Result<Option<DatabaseTime>, InboxError> {
        let params: [TypedParam<'_>; 3] =
            [(&scope, Type::TEXT), (&from.micros(), Type::INT8), (&to.micros(), Type::INT8)];
        moment(self, &sql(inbox).earliest, &params).await
    }

    async fn latest(
        &mut self,
        inbox: &Inbox,
        scope: &str,
        before: DatabaseTime,
    ) -> Result<Option<DatabaseTime>, InboxError> {
        moment(self, &sql(inbox).latest, &[(&scope, Type::TEXT), (&before.micros(), Type::INT8)]).await
    }

    async fn delete(&mut self, inbox: &Inbox, page: MarkerPage<'_>) -> Result<DeletedBatch, InboxError> {
        let text = sql(inbox).doomed.text(page.filter);
        let (bounds, scopes, limit) =
            ([page.low.micros(), page.cutoff.micros()], page.filter.scopes(), i64::from(page.limit));
        let tx = self.build_transaction().isolation_level(IsolationLevel::ReadCommitted).start().await?;
        let row = tx.query_typed_one(&text, &typed(&bounds, &scopes, Some(&limit))).await?;
        let batch = DeletedBatch {
            deleted: unsigned(row.try_get(0)?),
            latest: row.try_get::<_, Option<i64>>(1)?.map(DatabaseTime::from_micros),
        };
        tx.commit().await?;
        Ok(batch)
    }

    async fn count(&mut self, inbox: &Inbox, before: DatabaseTime, filter: ScopeFilter<'_>) -> Result<u64, InboxError> {
        let (bounds, scopes) = ([before.micros()], filter.scopes());
        let row = self.query_typed_one(&sql(inbox).count_before.text(filter), &typed(&bounds, &scopes, None)).await?;
        Ok(unsigned(row.try_get(0)?))
    }

    async fn totals(&mut self, inbox: &Inbox, scope: Option<&str>) -> Result<MarkerTotals, InboxError> {
        let row = match scope {
            Some(scope) => self.query_typed_one(&sql(inbox).scope_totals, &[(&scope, Type::TEXT)]).await?,
            None => self.query_typed_one(&sql(inbox).totals, &[]).await?,
        };
        let date = |column| {
            Ok::<_, tokio_postgres::Error>(row.try_get::<_, Option<i64>>(column)?.map(DatabaseTime::from_micros))
        };
        Ok(MarkerTotals { markers: unsigned(row.try_get(0)?), earliest: date(1)?, latest: date(2)? })
    }

    async fn forget(&mut self, inbox: &Inbox, scope: &str, id: &str) -> Result<u64, InboxError> {
        Ok(self.execute_typed(&sql(inbox).forget, &[(&scope, Type::TEXT), (&id, Type::TEXT)]).await?)
    }

    async fn forget_scope(&mut self, inbox: &Inbox, scope: &str, limit: u32) -> Result<u64, InboxError> {
        let limit = i64::from(limit);
        Ok(self.execute_typed(&sql(inbox).forget_scope, &[(&scope, Type::TEXT), (&limit, Type::INT8)]).await?)
    }
}
