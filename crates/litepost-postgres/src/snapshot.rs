//! Implements the read traits of `litepost-store`. Only SQL and decoding are here; the rules are in that crate.

mod aside;
mod conditions;
mod cursors;
mod dead;
mod events;
mod inspect;
mod state;
mod types;

use litepost_store::StoredState as _;
use litepost_store::meta;
use litepost_store::snapshot::{OutboxIdentity, ScanDirection, VerifiableSnapshot};
use litepost_store::status::OutboxSize;
use litepost_store::{Snapshot, StoreError, StoreReader, StoredValue};
use tokio_postgres::Row;

pub(crate) use self::conditions::SqlConditions;
pub(crate) use self::state::DESTINATION_TABLES;
use crate::db::{Db, Params, RowColumns as _, Tx};
use crate::{PostgresStore, identity, schema};

const DOING: &str = "reading the status";

/// The events in the log and those that were set aside. A condition inside the union would make an ordered scan sort them all.
pub(crate) const STORED_EVENTS: &str = "(SELECT * FROM \
    (SELECT *, true AS is_aside FROM litepost_aside UNION ALL SELECT *, false FROM litepost_log_data) stored \
    WHERE is_aside OR seq > (SELECT pruned FROM litepost_head WHERE one)) e";

pub(crate) fn open(store: &PostgresStore) -> Result<Box<dyn StoreReader>, StoreError> {
    Ok(Box::new(PostgresReader(store.open_db()?)))
}

#[derive(Debug)]
struct PostgresReader(Db);

impl StoreReader for PostgresReader {
    fn snapshot(&mut self) -> Result<Box<dyn Snapshot + '_>, StoreError> {
        let Self(db) = self;
        schema::require_supported(db)?;
        Ok(Box::new(PostgresSnapshot::begin(db)?))
    }

    fn inspect(&mut self) -> Result<Box<dyn VerifiableSnapshot + '_>, StoreError> {
        let Self(db) = self;
        crate::visibility::require_all_rows_visible(db)?;

        match schema::require_supported(db) {
            Ok(()) => Ok(Box::new(PostgresSnapshot::begin(db)?)),
            Err(error @ (StoreError::OutboxInOtherSchema { .. } | StoreError::SchemaOlder { .. })) => Err(error),
            Err(error) if error.is_transient() => Err(error),
            // A damaged schema is verified too. It may lack the table that `begin` locks.
            Err(_) => Ok(Box::new(PostgresSnapshot { tx: db.begin_read_only(DOING)? })),
        }
    }
}

/// Reads within one transaction.
pub(crate) struct PostgresSnapshot<'a> {
    pub(crate) tx: Tx<'a>,
}

impl<'a> PostgresSnapshot<'a> {
    /// Begins a read transaction.
    pub(crate) fn begin(db: &'a Db) -> Result<Self, StoreError> {
        let tx = db.begin_read_only(DOING)?;
        // The rows of a table that is truncated or rewritten vanish from older snapshots too, and would look like lost
        // events. LOCK takes no snapshot, so a query follows.
        tx.execute_batch(DOING, "LOCK TABLE ONLY litepost_log_data IN ACCESS SHARE MODE; SELECT")?;
        Ok(Self { tx })
    }

    fn query_rows<T>(
        &self,
        doing: &'static str,
        sql: &str,
        params: Params<'_>,
        decode_row: impl FnMut(&Row) -> Result<T, StoreError>,
    ) -> Result<Vec<T>, StoreError> {
        self.tx.query(doing, sql, params)?.iter().map(decode_row).collect()
    }

    fn query_row<T>(
        &self,
        doing: &'static str,
        sql: &str,
        params: Params<'_>,
        decode_row: impl FnOnce(&Row) -> Result<T, StoreError>,
    ) -> Result<Option<T>, StoreError> {
        self.tx.query_first(doing, sql, params)?.as_ref().map(decode_row).transpose()
    }

    /// The result of an aggregate; 0 for NULL.
    fn query_number(&self, doing: &'static str, sql: &str, params: Params<'_>) -> Result<i64, StoreError> {
        self.tx.query_value(doing, sql, params).map(Option::unwrap_or_default)
    }
}

impl Snapshot for PostgresSnapshot<'_> {
    fn identity(&self) -> Result<OutboxIdentity, StoreError> {
        let epoch = self.tx.setting(meta::EPOCH)?.and_then(|epoch| epoch.parse().ok());
        let origin = self.tx.setting(meta::ORIGIN)?;
        let identity = origin.zip(epoch).map(|(origin, epoch)| OutboxIdentity { origin, epoch });
        identity.ok_or(StoreError::BadState { table: "litepost_meta", column: "value" })
    }

    fn is_copy(&self) -> bool {
        identity::is_copy(&self.tx).unwrap_or(false)
    }

    fn is_original(&self) -> Result<bool, StoreError> {
        identity::is_original(&self.tx)
    }

    fn has_failed_over(&self) -> Result<bool, StoreError> {
        identity::has_failed_over(&self.tx)
    }

    fn term(&self) -> Result<i64, StoreError> {
        litepost_store::lineage::term(&*self.tx)
    }

    fn disk_usage(&self) -> Result<OutboxSize, StoreError> {
        let sql = "SELECT sum(pg_total_relation_size(oid))::bigint FROM pg_class \
            WHERE relkind = 'r' AND starts_with(relname, 'litepost_') \
            AND relnamespace = (SELECT relnamespace FROM pg_class WHERE oid = 'litepost_head'::regclass)";
        Ok(OutboxSize { log_rows: 0, file_bytes: self.query_number(DOING, sql, &[])?, free_bytes: 0, wal_bytes: 0 })
    }

    fn max_pending(&self) -> Result<Option<i64>, StoreError> {
        Ok(self.tx.setting(meta::MAX_PENDING)?.and_then(|limit| limit.parse().ok()))
    }

    fn schema_authors(&self) -> Result<Vec<String>, StoreError> {
        let sql = "SELECT DISTINCT applied_by FROM litepost_schema WHERE applied_by IS NOT NULL ORDER BY 1";
        self.query_rows(DOING, sql, &[], |row| row.column(0))
    }
}

/// The columns that [`decode_payload`] reads: at most `$2` bytes of the payload, its kind and its size.
const PAYLOAD_COLUMNS: &str =
    "substr(payload, 1, least($2, 2147483646)::int), is_binary, octet_length(payload)::bigint";

/// The start of a payload, and its full size.
fn decode_payload(row: &Row, first_index: usize) -> Result<(StoredValue, usize), StoreError> {
    let prefix: Vec<u8> = row.column(first_index)?;
    let full_size = usize::try_from(row.column::<i64>(first_index + 2)?).unwrap_or(usize::MAX);
    let is_truncated = prefix.len() < full_size;
    let is_binary: bool = row.column(first_index + 1)?;

    let payload = if is_binary { StoredValue::Blob(prefix) } else { StoredValue::from_text(prefix, is_truncated) };
    Ok((payload, full_size))
}

fn order_keyword(direction: ScanDirection) -> &'static str {
    match direction {
        ScanDirection::Ascending => "ASC",
        ScanDirection::Descending => "DESC",
    }
}
