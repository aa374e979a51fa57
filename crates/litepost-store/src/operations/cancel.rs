//! Cancels scheduled events for an operator.
//!
//! Invariant: the database decides, by the rules that applications meet. A dry run therefore cancels, and rolls back.

use serde_json::json;

use super::operator::commit;
use super::{Operator, refused};
use crate::admin::CommitOrder;
use crate::{Cancellation, StoreError};

const ACTION: &str = "cancel";

impl Operator {
    /// Cancels the selected events for every destination. False if none of them is still scheduled.
    pub fn cancel(&mut self, cancellation: &Cancellation) -> Result<bool, StoreError> {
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
        let was_cancelled = tx.cancel(cancellation)?;

        if was_cancelled && !self.dry_run {
            let [id, topic, dedup_key] = cancellation.columns();
            let destination = None;
            tx.audit(
                &self.attribution,
                ACTION,
                destination,
                &json!({ "id": id, "topic": topic, "dedup_key": dedup_key }),
            )?;
            commit(tx, ACTION)?;
        }
        Ok(was_cancelled)
    }
}
