//! Warns when `rewind --lost` sends a table's statements after newer ones of a later table.
//!
//! A later table that has lost nothing goes on delivering after the destination's restore. Its statements cannot be applied
//! again, so only a person can repair what the recovered ones undo.

use litepost_core::{Millis, Seq};
use litepost_store::operations::RewindReport;

use crate::output::harmless;
use crate::places::SelectedOutbox;
use crate::{report, store};

/// The tables among `outboxes`, each with the furthest position that `destination` has passed.
pub(super) fn read_positions<'a>(outboxes: &[&'a SelectedOutbox], destination: &str) -> Vec<(&'a SelectedOutbox, Seq)> {
    let with_position = |outbox: &'a SelectedOutbox| {
        let cursors = store::read(&outbox.location, |snapshot| snapshot.cursors()).ok()?;
        let own_cursors = cursors.iter().filter(|cursor| cursor.destination == destination);
        Some((outbox, own_cursors.map(|cursor| cursor.acked).max()?))
    };
    outboxes.iter().copied().filter(|outbox| outbox.is_table()).filter_map(with_position).collect()
}

/// `tables` are the result of [`read_positions`] from before the `rewinds`.
pub(super) fn warn_of_newer_statements(tables: &[(&SelectedOutbox, Seq)], rewinds: &[(&SelectedOutbox, RewindReport)]) {
    // The time of the oldest statement that an earlier table sends again.
    let mut oldest_resent_at: Option<Millis> = None;

    for &(table, delivered_seq) in tables {
        let rewind = rewinds.iter().find(|(outbox, _)| outbox.location == table.location).map(|(_, report)| report);
        let last_kept_seq = rewind.map_or(delivered_seq, |report| report.first.prev());

        let first_newer_seq = oldest_resent_at.and_then(|Millis(time_ms)| {
            store::read(&table.location, |snapshot| snapshot.first_since(Millis(time_ms + 1), Seq::ZERO)).ok()?
        });
        if let Some(seq) = first_newer_seq.filter(|seq| *seq <= last_kept_seq) {
            report::warning(
                &format!(
                    "{}: events {seq} to {last_kept_seq} are delivered, and are newer than lost statements of an earlier table",
                    harmless(&table.location.to_string())
                ),
                "compare this table with the application's data afterwards, because those statements can undo them, as a \
                 cascading DELETE does",
            );
        }

        let first_resent_event =
            rewind.and_then(|report| store::read(&table.location, |snapshot| snapshot.envelope(report.first)).ok()?);
        oldest_resent_at = oldest_resent_at.into_iter().chain(first_resent_event.map(|event| event.created_at)).min();
    }
}
