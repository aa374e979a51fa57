//! Resolves an argument that names an event by its position or its id.
//!
//! An id may be a number too. Invariant: a number is given its second meaning only if the first one names no event.

use litepost_core::Seq;
use litepost_relay::stores::OutboxLocation;
use litepost_store::operations::{self, positions_of};
use litepost_store::{Snapshot, StoreError};

use crate::failure::CommandError;
use crate::output::harmless;
use crate::store;

/// The outbox and position of an event, for a command that reads numbers as positions. Of several events with one id,
/// it takes the one that is pending at `destination`, or without a destination the first.
pub(crate) fn resolve_event(
    id_or_position: &str,
    locations: &[OutboxLocation],
    destination: Option<&str>,
) -> Result<(OutboxLocation, Seq), CommandError> {
    let match_by_id = find_by_id(id_or_position, locations, destination)?;
    match (match_by_id, id_or_position.parse(), locations) {
        (Some(location_and_seq), ..) => Ok(location_and_seq),
        (None, Ok(seq), [location]) => Ok((location.clone(), Seq(seq))),
        (None, Ok(_), _) => Err(ambiguous_position_error()),
        (None, Err(_), _) => Err(CommandError::user(
            format!("no stored event has the id {}", harmless(id_or_position)),
            "give an event's id or position; `litepost tail --json` shows both",
        )),
    }
}

/// The outbox and position of the event with this id. A number is an id only if no outbox has reached that position.
/// With a `destination`, the events that are pending there match; otherwise the first one of each outbox does. Fails if
/// several match. If all of an outbox's events with the id are cancelled or not pending, its newest one matches.
pub(crate) fn find_by_id(
    id_or_position: &str,
    locations: &[OutboxLocation],
    destination: Option<&str>,
) -> Result<Option<(OutboxLocation, Seq)>, CommandError> {
    let mut matches = Vec::new();
    for location in locations {
        // In PostgreSQL, an event has no position until it is moved from the intake into the log.
        store::try_sequence_events(location);
        if let Ok(number) = id_or_position.parse()
            && store::read(location, operations::head)? >= Seq(number)
        {
            // The log has reached this number, so it is a position.
            return Ok(None);
        }

        let positions = store::read(location, |snapshot| positions_of(snapshot, id_or_position, destination))?;
        let max_matches = if destination.is_some() { usize::MAX } else { 1 };
        matches.extend(positions.into_iter().take(max_matches).map(|seq| (location.clone(), seq)));
    }

    if let [(location, seq), (other_location, other_seq), ..] = &matches[..] {
        return Err(CommandError::user(
            format!(
                "several events have the id {}, such as {seq} in {location} and {other_seq} in {other_location}",
                harmless(id_or_position)
            ),
            "give the position, and name its outbox with --database",
        ));
    }
    Ok(matches.pop())
}

/// The error for a position where there are several outboxes.
pub(crate) fn ambiguous_position_error() -> CommandError {
    CommandError::user(
        "there are several outboxes, and each has its own positions",
        "give the event's id, or name the outbox with --database",
    )
}

/// Parses a position, for a command that reads numbers as ids first. `None` if the event at that position has a numeric
/// id too: the number is then more likely the id of a pruned event.
pub(crate) fn as_position(snapshot: &dyn Snapshot, id_or_position: &str) -> Result<Option<Seq>, StoreError> {
    let Ok(seq) = id_or_position.parse().map(Seq) else { return Ok(None) };

    let max_payload_bytes = 0;
    let has_numeric_id =
        snapshot.event_body(seq, max_payload_bytes)?.is_some_and(|body| body.event.id.parse::<i64>().is_ok());
    Ok((!has_numeric_id).then_some(seq))
}
