//! Cancels scheduled events and tracked jobs for an operator.
//!
//! Invariant: the database decides, by the rules that applications meet. A dry run therefore cancels, and rolls back.

use serde_json::json;

use super::operator::commit;
use super::{Operator, refused};
use crate::admin::CommitOrder;
use crate::{Cancellation, StoreError};

const ACTION: &str = "cancel";

impl Operator {
    /// Cancels the selected scheduled events for every destination, or else the tracked job with that id. With `stop`, a
    /// running job is asked to stop. False if nothing has changed.
    pub fn cancel(&mut self, cancellation: &Cancellation, stop: bool) -> Result<bool, StoreError> {
        let is_valid_text = |text: &str| !text.is_empty() && !text.contains('\0');
        // The columns are the id, the topic and the dedup key.
        let column_validity = cancellation.columns().map(|column| column.map(is_valid_text));
        if !matches!(column_validity, [Some(true), None, None] | [None, Some(true), Some(true)]) {
            return Err(refused(
                "a cancellation needs either an id, or a topic and a dedup_key",
                "give one of the two; no value can be empty or contain NUL",
            ));
        }

        // A dry run also cancels, and then rolls back.
        let tx = self.begin_write(ACTION, CommitOrder::DurableFirst)?;
        let mut was_cancelled = tx.cancel(cancellation)?;
        if let Some(id) = cancellation.id.as_deref().filter(|_| !was_cancelled)
            && tx.stored().has_job_table()?
        {
            was_cancelled = tx.cancel_job(id, stop)?;
        }

        if was_cancelled && !self.dry_run {
            let [id, topic, dedup_key] = cancellation.columns();
            let destination = None;
            let mut detail = json!({ "id": id, "topic": topic, "dedup_key": dedup_key });
            if stop {
                detail["stop"] = true.into();
            }
            tx.audit(&self.attribution, ACTION, destination, &detail)?;
            commit(tx, ACTION)?;
        }
        Ok(was_cancelled)
    }
}
