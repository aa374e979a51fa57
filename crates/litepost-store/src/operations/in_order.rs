//! Replays the dead letters of one key in order, in front of its waiting events where possible.
//!
//! Invariant: an interruption leaves the order intact, and running the operation again finishes it. Dead letters are appended
//! oldest first. They are put back newest first, and their key stays held until the oldest is back.

use std::collections::BTreeSet;

use litepost_core::pipeline::{BlockedLine, BlockedState};
use litepost_core::{Line, LineKind, Ordering, Split};
use serde::Serialize;
use serde_json::json;

use super::chunks::{Chunk, ROWS_MIN};
use super::operator::Tx;
use super::replay::{Appender, missing, unresolved};
use super::{NewBody, Operator, Replayed, Scope, cursors, refused};
use crate::admin::{AdminTx, Blocked, KeyFilter};
use crate::dead::{DeadFilter, DeadSummary};
use crate::snapshot::Snapshot;
use crate::{StoreError, clock};

/// What [`Operator::replay_in_order`] did.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct InOrder {
    /// The dead letters, in order.
    pub replayed: Vec<Replayed>,
    /// Whether they were put back in front of the waiting events. Otherwise they were appended to the log.
    pub put_back: bool,
}

impl Operator {
    /// Replays the unresolved dead letters of a key in the order of the log. If the key is held behind them
    /// (`on_dead = "hold"`), they go back in front of its waiting events and it is released.
    pub fn replay_in_order(&mut self, destination: &str, key: &str) -> Result<InOrder, StoreError> {
        let filter = DeadFilter {
            destination: Some(destination.into()),
            key: Some(key.into()),
            done: Some(false),
            ..DeadFilter::default()
        };
        let mut left = self.read(|state| state.split(destination).and_then(|_| state.dead_letters(&filter)))?;
        if left.len() > ROWS_MIN && !self.dry_run {
            // A refusal must come before the first chunk.
            self.read(|state| replay_chunk(Tx::DryRun(state), destination, key, &mut left.clone()))?;
        }
        // The relay may save more dead letters when it hands over its lanes.
        let mut newer = Some(DeadFilter { after: left.last().map_or(0, |letter| letter.dead_id), ..filter });
        let mut all = InOrder { replayed: Vec::new(), put_back: false };
        loop {
            let (done, chunk) = self.with_lanes("replay in order", destination, |tx| {
                if let Some(newer) = newer.take() {
                    left.extend(tx.dead_letters(&newer)?);
                }
                let (done, chunk) = replay_chunk(tx, destination, key, &mut left)?;
                let detail = json!({ "key": key, "letters": done.replayed, "put_back": done.put_back });
                Ok(((done, chunk), detail))
            })?;
            all.replayed.extend(done.replayed);
            all.put_back |= done.put_back;
            let count = |letters: usize| i64::try_from(letters).unwrap_or(i64::MAX);
            self.report(count(all.replayed.len()), count(all.replayed.len() + left.len()));
            if left.is_empty() {
                all.replayed.sort_by_key(|letter| (letter.seq, letter.dead_id));
                return Ok(all);
            }
            self.pause_after(&chunk);
        }
    }
}

/// Replays dead letters and removes them from `left`, until the chunk is full. A dry run covers all of them.
fn replay_chunk(
    tx: Tx<'_>,
    destination: &str,
    key: &str,
    left: &mut Vec<DeadSummary>,
) -> Result<(InOrder, Chunk), StoreError> {
    if left.is_empty() {
        return Err(refused(
            format!("{destination} has no dead letter with the key {key}"),
            "run `litepost dead list` to see the dead letters",
        ));
    }
    let (mut chunk, split, mut appender) = (Chunk::start(), tx.split(destination)?, Appender::default());
    let step = if tx.writer().is_some() { ROWS_MIN } else { usize::MAX };
    let mut done = InOrder { replayed: Vec::new(), put_back: false };
    // Priority topics form an ordering group of their own, beside the key's other events.
    left.sort_by_cached_key(|letter| (split.priority.matches(&letter.topic), letter.seq, letter.dead_id));
    while let Some(first) = left.first().filter(|_| tx.writer().is_none() || !chunk.is_full()) {
        let urgent = split.priority.matches(&first.topic);
        let group = left.partition_point(|letter| split.priority.matches(&letter.topic) == urgent);
        let held = held_key(&*tx, key, first, &split)?.filter(|held| left[group - 1].seq < held.row.first);
        let range = if held.is_some() { group.saturating_sub(step)..group } else { 0..group.min(step) };
        let (is_oldest, letters) = (range.start == 0, left.drain(range).collect::<Vec<_>>());
        for letter in &letters {
            // Another operator may have resolved or purged it since the selection, and its id may have been reused.
            let (current, bytes) = unresolved(&*tx, letter.dead_id)?;
            if current != *letter {
                return Err(missing(letter.dead_id));
            }
            chunk.add(1, bytes);
            done.replayed.push(match held {
                Some(_) => Replayed::new(letter, letter.seq),
                None => appender.append(tx, letter, bytes, &NewBody::default())?,
            });
        }
        if let Some(held) = held {
            check_adjacent(&*tx, &held, &letters, &split)?;
            tx.write(|tx| put_back(tx, held, &letters, is_oldest))?;
            done.put_back = true;
        }
    }
    Ok((done, chunk))
}

/// The ordering group of `letter`, if it is held.
fn held_key(
    state: &dyn Snapshot,
    key: &str,
    letter: &DeadSummary,
    split: &Split,
) -> Result<Option<Blocked>, StoreError> {
    let line = match split.ordering {
        Ordering::Strict => Line { kind: LineKind::Topic, name: letter.topic.as_str().into() },
        Ordering::Key | Ordering::None => Line { kind: LineKind::Key, name: key.into() },
    };
    let held = state.keys(&KeyFilter::of(&letter.destination).in_line(&line).in_state(BlockedState::Held), u32::MAX)?;
    let urgent = split.priority.matches(&letter.topic);
    Ok(held.into_iter().find(|held| split.priority_lane().is_none_or(|lane| (held.lane == lane) == urgent)))
}

/// A blocked key records only its first pending event. So from the first of `letters` up to that event, the ordering group must
/// consist of exactly these dead letters.
fn check_adjacent(
    state: &dyn Snapshot,
    held: &Blocked,
    letters: &[DeadSummary],
    split: &Split,
) -> Result<(), StoreError> {
    const WAY_OUT: &str = "replay without --in-order to deliver it after the pending events, then release the key with \
         `litepost resume DESTINATION --key KEY`";
    let (destination, name) = (&letters[0].destination, held.line.name.to_string());
    let mut between = BTreeSet::new();
    if let Some((oldest, _)) = state.bounds()?
        && state.can_set_aside()?
    {
        // These are stored again when they are put back.
        between.extend(letters.iter().map(|letter| letter.seq).filter(|seq| *seq < oldest));
    }
    let scope = if held.line.kind == LineKind::Key { Scope::Key(name) } else { Scope::Topic(name) };
    let (urgent, routing) = (split.priority_lane() == Some(held.lane), state.routing(destination, held.lane)?);
    for seq in state.positions(destination, &scope, letters[0].seq.prev(), held.row.first.prev(), u32::MAX)? {
        let Some(event) = state.envelope(seq)?.filter(|event| event.deliver_after.is_none()) else { continue };
        if split.priority.matches(&event.topic) == urgent
            && routing.as_ref().is_none_or(|routing| routing.takes(&event))
        {
            between.insert(seq);
        }
    }
    if let Some(letter) = letters.iter().find(|letter| !between.contains(&letter.seq)) {
        let (seq, id) = (letter.seq, letter.dead_id);
        let message =
            format!("event {seq} of dead letter {id} is no longer in the log or no longer routed to this destination");
        return Err(refused(message, WAY_OUT));
    }
    for letter in letters {
        between.remove(&letter.seq);
    }
    between.first().map_or(Ok(()), |other| {
        let message =
            format!("event {other} of the same ordering group is between the dead letters and is already settled");
        Err(refused(message, WAY_OUT))
    })
}

/// Makes `letters` the first waiting events of their key, and removes them from the counts of dead letters.
fn put_back(tx: &dyn AdminTx, mut held: Blocked, letters: &[DeadSummary], release: bool) -> Result<(), StoreError> {
    let (destination, now) = (&letters[0].destination, clock::wall());
    let mut lane = cursors::lane(tx, destination, held.lane)?;
    for letter in letters {
        tx.reinstate(letter.dead_id, now)?;
        match letter.reason.as_str() {
            "expired" => lane.counters.expired -= 1,
            "skipped" => lane.counters.skipped -= 1,
            _ => lane.counters.dead -= 1,
        }
        lane.purged -= 1;
        held.row.waiting += 1;
    }
    held.row.first = letters[0].seq;
    if release {
        let state = BlockedState::Releasing;
        held.row = BlockedLine { state, attempts: 0, error_code: None, error: None, next_attempt: now, ..held.row };
    }
    tx.save_cursor(&lane)?;
    tx.save_key(destination, &held)
}
