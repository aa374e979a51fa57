//! Renames and deletes destinations, and starts epochs.

use std::path::Path;

use litepost_core::Seq;
use litepost_store::StoredState as _;
use litepost_store::admin::{IdentityAdmin, RENAMING};
use litepost_store::meta;
use litepost_store::{Snapshot as _, lineage, routing};

use super::SqliteTx;
use crate::aside;
use crate::error::StoreError;
use crate::incarnation::{self, CopyStatus, mark_of};

const NEW_EPOCH: &str = "starting a new epoch";

impl IdentityAdmin for SqliteTx<'_> {
    fn move_destination(&self, from: &str, to: &str) -> Result<usize, StoreError> {
        let token = "UPDATE main.litepost_cursor SET token = 1 + \
            (SELECT max(token) FROM main.litepost_cursor) WHERE destination = ?1";
        self.run(RENAMING, token, [from])?;
        let mut rows = 0;
        for table in self.tables_with("destination")? {
            if !["main.\"litepost_pause\"", "main.\"litepost_receipt_imported\""].contains(&&*table) {
                self.run(RENAMING, &format!("DELETE FROM {table} WHERE destination = ?1"), [to])?;
            }
            let moved = format!("UPDATE OR REPLACE {table} SET destination = ?2 WHERE destination = ?1");
            rows += self.execute(RENAMING, &moved, [from, to])?;
        }
        // A replay names its destination in its row of the log, which is immutable. Readers look the new name up by position.
        for table in self.tables_with("only_for")? {
            let sql = format!(
                "INSERT OR REPLACE INTO main.litepost_meta (name, value) SELECT 'only_for:' || seq, ?2 FROM {table} WHERE {} = ?1",
                crate::log::only_for!()
            );
            self.run(RENAMING, &sql, [from, to])?;
        }
        routing::rename(&self.stored, from, to)?;
        Ok(rows)
    }

    fn delete_destination(&self, destination: &str) -> Result<(), StoreError> {
        let settled = aside::is_available(self.connection)?.then_some("settled");
        ["cursor", "blocked", "tally", "receipt", "pause", "wanted"].into_iter().chain(settled).try_for_each(|table| {
            self.run(
                "forgetting a destination",
                &format!("DELETE FROM main.litepost_{table} WHERE destination = ?1"),
                [destination],
            )
        })
    }

    fn begin_epoch(&self, epoch: i64, head: Seq) -> Result<(), StoreError> {
        let was_copy = self.is_copy();
        if self.connection.path().map(|path| incarnation::marked(self.connection, path)).transpose()?
            == Some(CopyStatus::Not)
        {
            incarnation::derive_origin(self.connection)?;
        }
        self.stored.save_setting(meta::EPOCH, &epoch.to_string())?;
        self.run(
            NEW_EPOCH,
            "UPDATE main.litepost_meta SET value = lower(hex(randomblob(8))) WHERE name = 'incarnation'",
            [],
        )?;
        if let Some(mark) = self.connection.path().and_then(|path| mark_of(Path::new(path))) {
            self.stored.save_setting(meta::FILE_MARK, &mark)?;
        }
        lineage::record_adoption(&self.stored, self, was_copy)?;
        let splits = "DELETE FROM main.litepost_split AS s WHERE counts = 0 OR NOT (\
            EXISTS (SELECT 1 FROM main.litepost_cursor c WHERE c.destination = s.destination AND acked < newest) OR \
            EXISTS (SELECT 1 FROM main.litepost_blocked b WHERE b.destination = s.destination AND first_seq <= newest))";
        self.run(NEW_EPOCH, splits, [])?;
        self.run(NEW_EPOCH, "UPDATE main.litepost_split SET reached = ''", [])?;
        self.run(NEW_EPOCH, "DELETE FROM main.litepost_receipt WHERE last_seq > ?1", [head.0])
    }
}
