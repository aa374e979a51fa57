//! Resolves an argument that names an event by its position or its id.
//!
//! An id may be a number too, so `seq:` or `id:` can precede it. Invariant: a bare number is given its second meaning only if the
//! first one names no event.

use litepost_core::{Seq, hint};
use litepost_relay::stores::OutboxLocation;
use litepost_store::operations::{self, positions_of};
use litepost_store::{Snapshot, StoreError};

use crate::failure::CommandError;
use crate::output::harmless;
use crate::store;

/// The prefixes that make a number a position, and an id.
pub(crate) const PREFIXES: [&str; 2] = ["seq:", "id:"];

/// Fails if one of `names` is a number that is a position in the only outbox, and also the id of another event.
/// `prefixes` are what the user writes before a number to mean the position, and the id.
pub(crate) fn refuse_ambiguous_numbers(
    names: &[String],
    locations: &[OutboxLocation],
    [seq_prefix, id_prefix]: [&str; 2],
) -> Result<(), CommandError> {
    let numbers: Vec<(&String, Seq)> = names.iter().filter_map(|name| Some((name, Seq(name.parse().ok()?)))).collect();
    let ([location], [_, ..]) = (locations, &numbers[..]) else { return Ok(()) };

    store::try_sequence_events(location);
    let ambiguity = store::read(location, |snapshot| {
        // Ids have no index, so one scan usually saves one for each number.
        if !snapshot.has_numeric_id()? {
            return Ok(None);
        }
        let head = operations::head(snapshot)?;
        for &(name, position) in numbers.iter().filter(|(_, position)| *position <= head) {
            let any_destination = None;
            if let Some(other) = positions_of(snapshot, name, any_destination)?.into_iter().find(|seq| *seq != position)
            {
                return Ok(Some((name, other)));
            }
        }
        Ok(None)
    })?;

    let Some((name, other)) = ambiguity else { return Ok(()) };
    Err(CommandError::user(
        format!("{name} is a position, and also the id of event {other}"),
        format!("write {seq_prefix}{name} for the position, or {id_prefix}{name} for the id"),
    ))
}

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
            hint!("give an event's id or position; `litepost tail --json` shows both"),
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
    let [seq_prefix, id_prefix] = PREFIXES;
    let number_after = |prefix| id_or_position.strip_prefix(prefix).filter(|rest| rest.parse::<i64>().is_ok());
    if let Some(seq) = number_after(seq_prefix).and_then(|number| number.parse().ok()) {
        let [location] = locations else { return Err(ambiguous_position_error()) };
        store::try_sequence_events(location);
        return Ok(Some((location.clone(), Seq(seq))));
    }
    let id = number_after(id_prefix).unwrap_or(id_or_position);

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

        let positions = store::read(location, |snapshot| positions_of(snapshot, id, destination))?;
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
