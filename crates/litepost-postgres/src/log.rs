//! Placeholder.

pub(crate) fn open(_: &crate::PostgresStore) -> Result<Box<dyn litepost_store::LogRead>, litepost_store::StoreError> {
    Err(litepost_store::StoreError::NotMigrated)
}
