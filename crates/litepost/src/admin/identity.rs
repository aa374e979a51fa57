//! Renames and deletes destinations, and starts epochs.

use std::path::Path;

use litepost_core::Seq;
use litepost_store::StoredState as _;
use litepost_store::admin::{IdentityAdmin, RENAMING};
use litepost_store::meta;
use litepost_store::{Snapshot as _, lineage, routing};

use super::SqliteTx;
use crate::error::StoreError;
use crate::incarnation::{self, CopyStatus, mark_of};

const NEW_EPOCH: &str = "starting a new epoch";

impl IdentityAdmin for SqliteTx<'_> {
    /// Moves all state of a destination to a new name, and returns the number of rows moved. Of the state already under
    /// that name, only pauses and the receipts imported from sqloutbox stay.
    fn move_destination(&self, old_name: &str, new_name: &str) -> Result<usize, StoreError> {
        // The fencing tokens must be above those of any lease under either name.
        let raise_tokens_sql = "UPDATE main.litepost_cursor SET token = 1 + \
            (SELECT max(token) FROM main.litepost_cursor) WHERE destination = ?1";
        self.run(RENAMING, raise_tokens_sql, [old_name])?;

        let mut moved_rows = 0;
        for table in self.tables_with_column("destination")? {
            let keeps_rows_of_new_name =
                ["main.\"litepost_pause\"", "main.\"litepost_receipt_imported\""].contains(&&*table);
            if !keeps_rows_of_new_name {
                self.run(RENAMING, &format!("DELETE FROM {table} WHERE destination = ?1"), [new_name])?;
            }
            let move_sql = format!("UPDATE OR REPLACE {table} SET destination = ?2 WHERE destination = ?1");
            moved_rows += self.execute(RENAMING, &move_sql, [old_name, new_name])?;
        }

        // A replay names its destination in its row of the log, which is immutable. Readers look the new name up by position.
        for table in self.tables_with_column("only_for")? {
            let sql = format!(
                "INSERT OR REPLACE INTO main.litepost_meta (name, value) SELECT 'only_for:' || seq, ?2 FROM {table} WHERE {} = ?1",
                // SQL for the row's destination, after any earlier rename.
                crate::log::only_for!()
            );
            self.run(RENAMING, &sql, [old_name, new_name])?;
        }

        crate::jobs::rename_sink(self.connection, old_name, new_name)?;
        routing::rename(&self.stored, old_name, new_name)?;
        Ok(moved_rows)
    }

    fn delete_destination(&self, destination: &str) -> Result<(), StoreError> {
        // `wanted` holds handover requests, and `tally` the per-topic counters.
        let tables = ["cursor", "blocked", "tally", "receipt", "pause", "wanted", "settled"];
        tables.into_iter().try_for_each(|table| {
            self.run(
                "forgetting a destination",
                &format!("DELETE FROM main.litepost_{table} WHERE destination = ?1"),
                [destination],
            )
        })
    }

    /// Starts a new epoch in which this file counts as the original, even if it was a copy. `head` is the log's end.
    fn begin_epoch(&self, epoch: i64, head: Seq) -> Result<(), StoreError> {
        let was_copy = self.is_copy();
        let copy_status = self.connection.path().map(|path| incarnation::marked(self.connection, path)).transpose()?;
        let was_never_delivered_from = copy_status == Some(CopyStatus::Not);
        if was_never_delivered_from {
            // It may be one of many clones of an image, so it needs an origin of its own.
            incarnation::derive_origin(self.connection)?;
        }

        // Store the epoch's number, a new random id, and the mark that tells this file from its copies.
        self.stored.save_setting(meta::EPOCH, &epoch.to_string())?;
        self.run(
            NEW_EPOCH,
            "UPDATE main.litepost_meta SET value = lower(hex(randomblob(8))) WHERE name = 'incarnation'",
            [],
        )?;
        if let Some(file_mark) = self.connection.path().and_then(|path| mark_of(Path::new(path))) {
            self.stored.save_setting(meta::FILE_MARK, &file_mark)?;
        }
        lineage::record_adoption(&self.stored, self, was_copy)?;

        // Keep only the former lane assignments under which a pending event may have been applied. `counts` is 0 after
        // a rewind, and `newest` is the log's end when the assignment ended.
        let delete_assignments_sql = "DELETE FROM main.litepost_split AS s WHERE counts = 0 OR NOT (\
            EXISTS (SELECT 1 FROM main.litepost_cursor c WHERE c.destination = s.destination AND acked < newest) OR \
            EXISTS (SELECT 1 FROM main.litepost_blocked b WHERE b.destination = s.destination AND first_seq <= newest))";
        self.run(NEW_EPOCH, delete_assignments_sql, [])?;
        // Forget the positions that the destinations had confirmed in the old epoch.
        self.run(NEW_EPOCH, "UPDATE main.litepost_split SET reached = ''", [])?;
        self.run(NEW_EPOCH, "DELETE FROM main.litepost_receipt WHERE last_seq > ?1", [head.0])
    }
}
