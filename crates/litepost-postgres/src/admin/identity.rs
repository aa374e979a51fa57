//! Renames and deletes destinations, and starts epochs.

use litepost_core::Seq;
use litepost_store::StoredState as _;
use litepost_store::admin::{IdentityAdmin, RENAMING};
use litepost_store::meta;
use litepost_store::{StoreError, lineage, routing};

use crate::snapshot::{DESTINATION_TABLES, PostgresSnapshot, STORED_EVENTS};
use crate::{identity, log};

const NEW_EPOCH: &str = "starting a new epoch";

/// Ends an INSERT into `litepost_meta`.
const OR_REPLACE: &str = "ON CONFLICT (name) DO UPDATE SET value = excluded.value";

impl PostgresSnapshot<'_> {
    fn delete_rows(&self, doing: &'static str, table: &str, destination: &str) -> Result<(), StoreError> {
        self.execute(doing, &format!("DELETE FROM litepost_{table} WHERE destination = $1"), &[&destination])
    }
}

impl IdentityAdmin for PostgresSnapshot<'_> {
    /// Moves all state to `new_name`, and returns the number of rows moved.
    fn move_destination(&self, old_name: &str, new_name: &str) -> Result<usize, StoreError> {
        // A token above all others fences the lease holders of both names.
        let raise_tokens_sql = "UPDATE litepost_cursor SET token = 1 + \
            (SELECT max(token) FROM litepost_cursor) WHERE destination = $1";
        self.execute(RENAMING, raise_tokens_sql, &[&old_name])?;

        // The pauses of both names are merged. In the other tables, the moved rows replace those of the new name.
        let delete_duplicate_pauses_sql = "DELETE FROM litepost_pause WHERE destination = $2 \
            AND (kind, name) IN (SELECT kind, name FROM litepost_pause WHERE destination = $1)";
        self.execute(RENAMING, delete_duplicate_pauses_sql, &[&old_name, &new_name])?;
        let mut moved_rows = 0;
        for table in DESTINATION_TABLES {
            if table != "pause" {
                self.delete_rows(RENAMING, table, new_name)?;
            }
            let move_sql = format!("UPDATE litepost_{table} SET destination = $2 WHERE destination = $1");
            moved_rows += self.execute_and_count(RENAMING, &move_sql, &[&old_name, &new_name])?;
        }

        // A replay names its destination in its row of the log, which is immutable. Readers look the new name up by position.
        let readdress_replays_sql = format!(
            "INSERT INTO litepost_meta SELECT DISTINCT 'only_for:' || seq, $2 FROM {STORED_EVENTS} WHERE {} = $1 {OR_REPLACE}",
            log::only_for!()
        );
        self.execute(RENAMING, &readdress_replays_sql, &[&old_name, &new_name])?;

        routing::rename(&*self.tx, old_name, new_name)?;
        Ok(moved_rows)
    }

    fn delete_destination(&self, destination: &str) -> Result<(), StoreError> {
        ["cursor", "blocked", "tally", "receipt", "pause", "wanted", "settled"]
            .into_iter()
            .try_for_each(|table| self.delete_rows("forgetting a destination", table, destination))
    }

    /// Starts a new epoch in which this database counts as the original, even if it was a copy. `head` is the log's
    /// end.
    fn begin_epoch(&self, epoch: i64, head: Seq) -> Result<(), StoreError> {
        let was_copy = identity::is_copy(&self.tx)?;
        identity::adopt(&self.tx)?;

        self.tx.save_setting(meta::EPOCH, &epoch.to_string())?;
        // The second half of an id's 32 hexadecimal digits. The first half has the time.
        let random_epoch_id = &litepost::ids::random_identity()[16..];
        self.tx.save_setting(meta::INCARNATION, random_epoch_id)?;
        // Record where the log and each lane were when the previous epoch ended.
        lineage::record_adoption(&*self.tx, self, was_copy)?;

        // Keep only the former lane assignments that may have applied a pending event, and forget the positions that
        // were confirmed under them. `counts = 0` marks one that a rewind has undone. `newest` was the log's end when
        // the assignment ended.
        let delete_assignments_sql = "DELETE FROM litepost_split AS s WHERE counts = 0 OR NOT (\
            EXISTS (SELECT 1 FROM litepost_cursor c WHERE c.destination = s.destination AND acked < newest) OR \
            EXISTS (SELECT 1 FROM litepost_blocked b WHERE b.destination = s.destination AND first_seq <= newest))";
        self.execute(NEW_EPOCH, delete_assignments_sql, &[])?;
        self.execute(NEW_EPOCH, "UPDATE litepost_split SET reached = ''", &[])?;

        self.execute(NEW_EPOCH, "DELETE FROM litepost_receipt WHERE last_seq > $1", &[&head.0])
    }
}
