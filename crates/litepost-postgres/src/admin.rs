//! Placeholder.

pub(crate) fn open(
    _: &crate::PostgresStore,
) -> Result<Box<dyn litepost_store::admin::Admin>, litepost_store::StoreError> {
    Err(litepost_store::StoreError::NotMigrated)
}
