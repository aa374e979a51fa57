//! A write transaction that is sent at once.

use futures_util::future::join3;
use litepost_store::StoreError;
use tokio_postgres::Row;

use super::{Db, Params, Tx, typed};

impl Db {
    /// Runs `setup` and one statement as a transaction, in one round trip. The server does not wait for this client in between,
    /// so a slow or frozen client prolongs no lock. After an error the transaction may have been committed.
    pub(crate) fn atomically(
        &self,
        doing: &'static str,
        setup: &str,
        sql: &str,
        params: Params<'_>,
    ) -> Result<Vec<Row>, StoreError> {
        let (client, params) = (self.client(doing)?, typed(params));
        let begin = format!("{}; {setup}", super::begin_write());
        // The first poll of each future sends its request. After a failure, COMMIT rolls back.
        let all = join3(client.batch_execute(&begin), client.query_typed(sql, &params), client.batch_execute("COMMIT"));
        self.wait(doing, async {
            let (begun, rows, committed) = all.await;
            begun.and(rows).and_then(|rows| committed.map(|()| rows))
        })
    }

    /// As [`Db::write`], and runs `setup` in the same round trip.
    pub(crate) fn write_with(&self, doing: &'static str, setup: &str) -> Result<Tx<'_>, StoreError> {
        self.begin(doing, &format!("{}; {setup}", super::begin_write()))
    }
}
