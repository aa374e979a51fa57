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

/// The outbox and position of the event `name`, for a command that reads numbers as positions. Of several events with one id,
/// it takes the one that is pending at `pending_at`, or without that the first.
pub(crate) fn resolve(
    name: &str,
    files: &[OutboxLocation],
    pending_at: Option<&str>,
) -> Result<(OutboxLocation, Seq), CommandError> {
    match (find_id(name, files, pending_at)?, name.parse(), files) {
        (Some(found), ..) => Ok(found),
        (None, Ok(seq), [location]) => Ok((location.clone(), Seq(seq))),
        (None, Ok(_), _) => Err(ambiguous_position()),
        (None, Err(_), _) => Err(CommandError::user(
            format!("no stored event has the id {}", harmless(name)),
            "give an event's id or position; `litepost tail --json` shows both",
        )),
    }
}

/// As [`resolve`], if `name` is an id. A number is one only if no outbox has reached that position.
pub(crate) fn find_id(
    name: &str,
    files: &[OutboxLocation],
    pending_at: Option<&str>,
) -> Result<Option<(OutboxLocation, Seq)>, CommandError> {
    let mut found = Vec::new();
    for location in files {
        store::try_sequence(location);
        if let Ok(number) = name.parse()
            && store::read(location, operations::head)? >= Seq(number)
        {
            return Ok(None);
        }
        let positions = store::read(location, |snapshot| positions_of(snapshot, name, pending_at))?;
        let considered = if pending_at.is_some() { usize::MAX } else { 1 };
        found.extend(positions.into_iter().take(considered).map(|seq| (location.clone(), seq)));
    }
    if let [(location, seq), (other_location, other), ..] = &found[..] {
        let (location, other_location) = (location, other_location);
        return Err(CommandError::user(
            format!(
                "several events have the id {}, such as {seq} in {location} and {other} in {other_location}",
                harmless(name)
            ),
            "give the position, and name its outbox with --database",
        ));
    }
    Ok(found.pop())
}

/// The error for a position where there are several outboxes.
pub(crate) fn ambiguous_position() -> CommandError {
    CommandError::user(
        "there are several outboxes, and each has its own positions",
        "give the event's id, or name the outbox with --database",
    )
}

/// `name` as a position, for a command that reads numbers as ids first. `None` if the event at that position has a numeric id
/// too: `name` is then more likely the id of a pruned event.
pub(crate) fn as_position(snapshot: &dyn Snapshot, name: &str) -> Result<Option<Seq>, StoreError> {
    let Ok(seq) = name.parse().map(Seq) else { return Ok(None) };
    let has_numeric_id = snapshot.event_body(seq, 0)?.is_some_and(|body| body.event.id.parse::<i64>().is_ok());
    Ok((!has_numeric_id).then_some(seq))
}
