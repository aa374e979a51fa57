//! A blocking connection to PostgreSQL.

use tokio::runtime::Runtime;
use tokio_postgres::{Client, Row};

use crate::TortureError;
use crate::check::EventName;

/// The socket closes when this is dropped.
pub(crate) struct PostgresSession {
    pub(crate) client: Client,
    pub(crate) runtime: Runtime,
}

impl PostgresSession {
    pub(crate) fn open(url: &str) -> Result<Self, TortureError> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(TortureError::io("starting the runtime"))?;
        let (client, connection) = runtime.block_on(tokio_postgres::connect(url, tokio_postgres::NoTls))?;
        runtime.spawn(connection);
        Ok(Self { client, runtime })
    }

    pub(crate) fn execute(&self, sql: &str) -> Result<(), TortureError> {
        Ok(self.runtime.block_on(self.client.batch_execute(sql))?)
    }

    pub(crate) fn query(&self, sql: &str) -> Result<Vec<Row>, TortureError> {
        Ok(self.runtime.block_on(self.client.query_typed(sql, &[]))?)
    }

    /// The rows of a query for a producer and a number.
    pub(crate) fn names(&self, sql: &str) -> Result<Vec<EventName>, TortureError> {
        let read_u64 = |row: &Row, index: usize| row.try_get(index).map(i64::unsigned_abs);
        self.query(sql)?.iter().map(|row| Ok((read_u64(row, 0)?, read_u64(row, 1)?))).collect()
    }
}
