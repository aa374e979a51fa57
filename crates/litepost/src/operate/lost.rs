//! Going on with a destination that remembers less than it has confirmed: it was restored from a backup, or a replica took over
//! that was behind.
//!
//! Called by `litepost skip --lost` and `litepost rewind --lost`. Invariants: what the destination remembers goes on counting, so
//! that nothing which it still holds is applied twice; what had never reached it (dead letters, blocked lines) stays as it is.

use std::collections::{BTreeMap, BTreeSet};

use litepost_core::pipeline::{BlockedLine, BlockedState};
use litepost_core::{FormerLanes, Line, Seq};
use rusqlite::{Transaction, params};
use serde::Serialize;
use serde_json::json;

use super::lanes::{LINES_BETWEEN, event};
use super::recount::TopicCounts;
use super::rewind::{LaneMark, PassedOver, first_event, go_back};
use super::{Operator, RewindTo, Rewound, refused};
use crate::error::{Doing as _, StoreError};
use crate::lanes::{CursorRow, FormerSplit, Split, forget_confirmed, forget_line, former, load, split};
use crate::log::bounds;

const DOING: &str = "recovering from data loss at a destination";

/// What a destination has lost, by its own memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Lost {
    /// The lanes that lack something.
    pub lanes: Vec<LostLane>,
    /// How far it still is with every lane that it tells of: split, lane, position.
    pub marks: Vec<(i64, u32, Seq)>,
    /// Up to here everything that left in order is still there, whatever lane it was of.
    pub all_up_to: Seq,
}

/// A lane of which something is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct LostLane {
    /// The split into lanes that it belongs to.
    pub generation: i64,
    /// The lane.
    pub lane: u32,
    /// Up to here everything of the lane that left in order is still there; `None` when nothing tells of the lane any more.
    pub remembered: Option<Seq>,
}

/// The destination is no longer expected to remember what it has confirmed.
pub(super) fn expect_nothing(tx: &rusqlite::Connection, destination: &str) -> Result<(), StoreError> {
    tx.execute("UPDATE main.litepost_cursor SET reached = 0 WHERE destination = ?1", [destination]).doing(DOING)?;
    forget_confirmed(tx, destination)
}

impl Operator {
    /// Accepts that a destination which keeps positions itself has lost what it had confirmed: it goes on behind that. Returns up to
    /// where it had.
    pub fn accept_loss(&mut self, destination: &str) -> Result<Seq, StoreError> {
        let dry_run = self.dry_run;
        self.with_lanes("accept loss", destination, |tx| {
            let mut reached = Seq::ZERO;
            for lane in 0..split(tx, destination)?.lanes {
                let (_, row) = load(tx, destination, lane)?;
                let before = row.former.iter().filter(|former| former.counts).flat_map(|former| &former.reached);
                reached = before.copied().fold(reached.max(row.reached), Seq::max);
            }
            if reached == Seq::ZERO {
                return Err(refused(
                    format!("{destination} has not confirmed any events, so it cannot have lost any"),
                    "run `litepost status` to see why the destination is stalled",
                ));
            }
            if !dry_run {
                expect_nothing(tx, destination)?;
            }
            Ok((reached, json!({ "confirmed": reached })))
        })
    }

    /// Has a destination apply what it lacks, and nothing that it still holds. Of what lies before `from` nothing is applied again.
    pub fn reapply_lost(
        &mut self,
        destination: &str,
        lost: &Lost,
        from: Option<RewindTo>,
    ) -> Result<Rewound, StoreError> {
        let preview = self.preview(DOING, |tx| reapply(tx, destination, lost, from, None));
        if self.dry_run {
            return preview;
        }
        let counts = self.count_topics(preview.ok())?;
        self.with_lanes("rewind", destination, |tx| {
            let answer = reapply(tx, destination, lost, from, Some(&counts))?;
            Ok((answer, json!({ "first": answer.first, "from": answer.from, "lost": lost })))
        })
    }
}

/// Moves the lanes back to what the destination still has. Without `counts`, it only reads.
fn reapply(
    tx: &Transaction<'_>,
    destination: &str,
    lost: &Lost,
    from: Option<RewindTo>,
    counts: Option<&TopicCounts>,
) -> Result<Rewound, StoreError> {
    let least = from.map(|from| first_event(tx, from, 0)).transpose()?.map(Seq::prev);
    let split = split(tx, destination)?;
    let mut again: Option<(Seq, Seq)> = None;
    for lane in 0..split.lanes {
        let (state, row) = load(tx, destination, lane)?;
        let Some(still) = still_there(&row, lane, lost) else { continue };
        let still = still.max(least.unwrap_or_default());
        is_in_the_log(tx, still.next())?;
        let mark = LaneMark { lane, acked: state.acked, above: state.acked_above };
        let (first, last) = again.unwrap_or((Seq(i64::MAX), Seq::ZERO));
        again = Some((first.min(still.next()), last.max(mark.top())));
        if counts.is_none() {
            continue;
        }
        let former = former_lanes(&row, lost);
        let passed_over = passed_over(tx, destination, &split, &former, &mark, &state.blocked, still)?;
        go_back(tx, destination, &mark, still, Some(passed_over))?;
        crate::aside::moved::lost_after(tx, destination, (&split, lane), still)?;
    }
    let Some((first, from)) = again else {
        return Err(refused(
            format!("no data loss was detected at {destination}"),
            "run `litepost status` to see why the destination is stalled",
        ));
    };
    let answer = Rewound { first, from, events: (from.0 - first.0 + 1).max(0), reapplied: false };
    if let Some(counts) = counts {
        confirmed_is_what_is_left(tx, destination, lost)?;
        counts.record(tx, destination, &answer)?;
    }
    Ok(answer)
}

/// Up to where everything of a lane is still there; `None` when it has lost nothing. What lanes of earlier splits have lost may belong
/// to any of the present ones, which ask the destination about each event.
fn still_there(row: &CursorRow, lane: u32, lost: &Lost) -> Option<Seq> {
    let own = |lost: &&LostLane| {
        lost.generation == row.generation && lost.lane == lane && lost.remembered.unwrap_or_default() < row.reached
    };
    let before = |lost: &&LostLane| lost.generation < row.generation;
    let untold = lost.all_up_to.max(row.start_after);
    lost.lanes.iter().filter(|lost| own(lost) || before(lost)).map(|lost| lost.remembered.unwrap_or(untold)).min()
}

fn is_in_the_log(tx: &Transaction<'_>, first: Seq) -> Result<(), StoreError> {
    match bounds(tx)? {
        (_, Some(oldest)) if first.0 < oldest => Err(refused(
            format!(
                "the destination may be missing events from {first} onward, but the oldest event in the log is \
                 {oldest}"
            ),
            "restore the destination's data, or add `--to SEQ` with the oldest event to apply the events still in the \
             log",
        )),
        _ => Ok(()),
    }
}

/// How far the lanes of earlier splits are, for events that belonged to them.
fn former_lanes(row: &CursorRow, lost: &Lost) -> Vec<FormerLanes> {
    let lanes = |before: &FormerSplit| {
        let mark =
            |lane| lost.marks.iter().find(|(of, at, _)| (*of, *at) == (before.generation, lane)).map(|mark| mark.2);
        (0..before.split.lanes).map(|lane| mark(lane).unwrap_or_default()).collect()
    };
    let counts = row.former.iter().filter(|before| before.counts);
    counts.map(|before| FormerLanes::new(before.split.clone(), lanes(before))).collect()
}

/// What stays as it is behind `still`, since it never reached the destination: dead letters, whatever became of them since, and what
/// waits in a blocked line. A line before which something is lost is read again with it, so that nothing overtakes; but one that is held
/// goes on being held, and moves by itself as little.
fn passed_over(
    tx: &Transaction<'_>,
    destination: &str,
    split: &Split,
    former: &[FormerLanes],
    mark: &LaneMark,
    blocked: &BTreeMap<Line, BlockedLine>,
    still: Seq,
) -> Result<PassedOver, StoreError> {
    // One that went back into its line was delivered at its own position in the end, or has another letter.
    let letters: BTreeSet<i64> = tx
        .prepare(
            "SELECT seq FROM main.litepost_dead WHERE destination = ?1 AND seq > ?2 AND coalesce(replayed_as, 0) <> seq",
        )
        .and_then(|mut s| s.query_map(params![destination, still.0], |row| row.get(0))?.collect())
        .doing(DOING)?;
    if letters.is_empty() && blocked.is_empty() {
        return Ok(PassedOver::default());
    }
    let (mut passed, mut read_again) = (PassedOver::default(), BTreeSet::new());
    let settled = crate::aside::reroute::settled(tx, destination)?;
    let mut statement = tx.prepare(LINES_BETWEEN).doing(DOING)?;
    let mut rows = statement.query([still.0, mark.top().0]).doing(DOING)?;
    while let Some(row) = rows.next().doing(DOING)? {
        let event = event(row).doing(DOING)?;
        if split.lane_of(&event) != mark.lane {
            continue;
        }
        let line = Line::of(&event, split.ordering);
        let waits = match blocked.get(&line) {
            Some(row) if event.seq >= row.first => {
                !read_again.contains(&line) && settled.binary_search(&event.seq).is_err()
            }
            Some(row) => {
                let held = row.state == BlockedState::Held;
                if !held && !letters.contains(&event.seq.0) && !former.iter().any(|lanes| lanes.covers(&event)) {
                    read_again.insert(line);
                }
                false
            }
            None => false,
        };
        if waits || letters.contains(&event.seq.0) {
            passed.events.insert_range(event.seq, event.seq);
        }
    }
    for line in read_again {
        passed.no_longer_waiting += blocked.get(&line).map_or(0, |row| row.waiting);
        forget_line(tx, destination, mark.lane, &line)?;
    }
    Ok(passed)
}

/// A backup that is older still must be noticed, too.
fn confirmed_is_what_is_left(tx: &Transaction<'_>, destination: &str, lost: &Lost) -> Result<(), StoreError> {
    let left = |lane: &LostLane| lane.remembered.unwrap_or_default();
    for lane in &lost.lanes {
        tx.execute(
            "UPDATE main.litepost_cursor SET reached = min(reached, ?4) WHERE destination = ?1 AND generation = ?2 AND lane = ?3",
            params![destination, lane.generation, lane.lane, left(lane).0],
        )
        .doing(DOING)?;
    }
    for mut before in former(tx, destination)? {
        let lanes = lost.lanes.iter().filter(|lane| lane.generation == before.generation);
        for lane in lanes {
            if let Some(reached) = usize::try_from(lane.lane).ok().and_then(|at| before.reached.get_mut(at)) {
                *reached = left(lane).min(*reached);
            }
        }
        let reached: Vec<String> = before.reached.iter().map(Seq::to_string).collect();
        tx.execute(
            "UPDATE main.litepost_split SET reached = ?3 WHERE destination = ?1 AND generation = ?2",
            params![destination, before.generation, reached.join(",")],
        )
        .doing(DOING)?;
    }
    Ok(())
}
