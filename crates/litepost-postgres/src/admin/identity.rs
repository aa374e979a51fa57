//! Renames and deletes destinations, and starts epochs.

use litepost_core::Seq;
use litepost_store::StoredState as _;
use litepost_store::admin::{IdentityAdmin, RENAMING};
use litepost_store::meta;
use litepost_store::{StoreError, lineage, routing};

use crate::snapshot::{DESTINATION_TABLES, EVENTS, PostgresSnapshot};
use crate::{identity, log};

const NEW_EPOCH: &str = "starting a new epoch";

/// Ends an INSERT into `litepost_meta`.
const OR_REPLACE: &str = "ON CONFLICT (name) DO UPDATE SET value = excluded.value";

impl PostgresSnapshot<'_> {
    fn delete_rows(&self, doing: &'static str, table: &str, destination: &str) -> Result<(), StoreError> {
        self.run(doing, &format!("DELETE FROM litepost_{table} WHERE destination = $1"), &[&destination])
    }
}

impl IdentityAdmin for PostgresSnapshot<'_> {
    fn move_destination(&self, from: &str, to: &str) -> Result<usize, StoreError> {
        let token = "UPDATE litepost_cursor SET token = 1 + \
            (SELECT max(token) FROM litepost_cursor) WHERE destination = $1";
        self.run(RENAMING, token, &[&from])?;
        let same_pauses = "DELETE FROM litepost_pause WHERE destination = $2 \
            AND (kind, name) IN (SELECT kind, name FROM litepost_pause WHERE destination = $1)";
        self.run(RENAMING, same_pauses, &[&from, &to])?;
        let mut rows = 0;
        for table in DESTINATION_TABLES {
            if table != "pause" {
                self.delete_rows(RENAMING, table, to)?;
            }
            let moved = format!("UPDATE litepost_{table} SET destination = $2 WHERE destination = $1");
            rows += self.execute(RENAMING, &moved, &[&from, &to])?;
        }
        // A replay names its destination in its row of the log, which is immutable. Readers look the new name up by position.
        let replays = format!(
            "INSERT INTO litepost_meta SELECT DISTINCT 'only_for:' || seq, $2 FROM {EVENTS} WHERE {} = $1 {OR_REPLACE}",
            log::only_for!()
        );
        self.run(RENAMING, &replays, &[&from, &to])?;
        routing::rename(&*self.tx, from, to)?;
        Ok(rows)
    }

    fn delete_destination(&self, destination: &str) -> Result<(), StoreError> {
        ["cursor", "blocked", "tally", "receipt", "pause", "wanted", "settled"]
            .into_iter()
            .try_for_each(|table| self.delete_rows("forgetting a destination", table, destination))
    }

    fn begin_epoch(&self, epoch: i64, head: Seq) -> Result<(), StoreError> {
        let was_copy = identity::is_copy(&self.tx)?;
        identity::adopt(&self.tx)?;
        self.tx.save_setting(meta::EPOCH, &epoch.to_string())?;
        self.tx.save_setting(meta::INCARNATION, &litepost::ids::random_identity()[16..])?;
        lineage::record_adoption(&*self.tx, self, was_copy)?;
        let splits = "DELETE FROM litepost_split AS s WHERE counts = 0 OR NOT (\
            EXISTS (SELECT 1 FROM litepost_cursor c WHERE c.destination = s.destination AND acked < newest) OR \
            EXISTS (SELECT 1 FROM litepost_blocked b WHERE b.destination = s.destination AND first_seq <= newest))";
        self.run(NEW_EPOCH, splits, &[])?;
        self.run(NEW_EPOCH, "UPDATE litepost_split SET reached = ''", &[])?;
        self.run(NEW_EPOCH, "DELETE FROM litepost_receipt WHERE last_seq > $1", &[&head.0])
    }
}
