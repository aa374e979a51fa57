//! Makes a statement without a key follow an open dead letter for the same row into the dead letters.
//!
//! Its table then continues, and when the first dead letter's replay has arrived, the relay replays those that followed it. Invariants: a statement follows only an
//! earlier one, by their original positions; it follows a rejected INSERT only while that row is missing, so the duplicate of a
//! live row stops nothing.

mod index;
mod letters;
mod rows;
mod table_keys;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use litepost_core::{Event, EventRef, Outcome, Rejection, Seq, Unavailable};
use litepost_sql::SqlFault;
use litepost_sql::dialect::{ArgumentShape, translate};

use self::index::{DeadStatement, Dependency, RowIndex};
use self::letters::{LetterReader, StoredLetter};
use self::rows::{RowLookup, RowReader, StatementRows};
use super::{PlannedStatement, SchemaConnection, StatementPlanner};
use crate::sink::SinkContext;

/// The error code of a statement that has followed a dead letter.
const FOLLOWS_DEAD_LETTER: &str = "follows_dead_letter";

/// What is to be done with a statement.
pub(crate) enum RowVerdict {
    Send,
    /// It depends on a row that the statements before it may write.
    CommitFirst,
    Reject(Rejection),
}

/// The dead statements of one table.
#[derive(Default)]
struct DeadTable {
    /// Dead letters before this position are from a release that let their rows' later statements pass.
    first_seq: Seq,
    is_loaded: bool,
    /// The statements that were rejected since the dead letters were loaded, and may be among them by now.
    rejected_seqs: Vec<Seq>,
    index: RowIndex,
    /// The lookups that have found a row since the last DELETE.
    found_rows: HashSet<u64>,
}

/// The check for one connection.
pub(crate) struct DeadRows {
    letters: LetterReader,
    rows: RowReader,
    /// The tables that have ever had a statement without a key rejected. `None` until the outbox is read.
    tables: Option<HashMap<Arc<str>, DeadTable>>,
    /// The rows of the replays in the current delivery, by position.
    sent_replays: HashMap<Seq, StatementRows>,
}

impl DeadRows {
    /// `None` if the destination's settings turn the check off. `may_block` says whether the caller's thread may read the outbox.
    pub(crate) fn new(context: &SinkContext, may_block: bool) -> Option<Self> {
        Some(Self {
            letters: LetterReader::new(context, may_block)?,
            rows: RowReader::default(),
            tables: None,
            sent_replays: HashMap::new(),
        })
    }

    /// Whether [`DeadRows::check`] can return anything but [`RowVerdict::Send`] for `event`.
    pub(crate) fn concerns(&self, event: &Event) -> bool {
        let has_no_letters =
            |table: &DeadTable| table.is_loaded && table.rejected_seqs.is_empty() && table.index.is_empty();
        has_place_in_table(event)
            && self.tables.as_ref().is_none_or(|tables| !tables.get(&event.topic).is_none_or(has_no_letters))
    }

    /// Checks the statement of `event`. `follows_writes` says whether earlier statements have yet to be executed.
    pub(crate) async fn check(
        &mut self,
        (connection, planner): (&mut impl SchemaConnection, &mut StatementPlanner),
        (event, statement): (&Event, &PlannedStatement),
        follows_writes: bool,
    ) -> Result<RowVerdict, SqlFault> {
        self.load_letters((connection, planner), event).await?;
        let Some(table) = self.tables.as_mut().and_then(|tables| tables.get_mut(&event.topic)) else {
            return Ok(RowVerdict::Send);
        };
        let Some(rows) = self.rows.read(connection, statement).await? else { return Ok(RowVerdict::Send) };

        let mut passed_ids = HashSet::new();
        let original_seq = table.index.original_seq(event, &rows);
        while let Some(Dependency { letter, missing_row }) =
            table.index.find_dependency(original_seq, (&rows, event.only_for.is_some()), &passed_ids)
        {
            if missing_row.as_ref().is_some_and(|lookup| table.found_rows.contains(&lookup.hash)) {
                passed_ids.insert(letter.dead_id);
                continue;
            }
            if !self.letters.is_undelivered_at(letter, event.seq).await.map_err(SqlFault::Unavailable)? {
                table.index.remove(letter.dead_id);
                continue;
            }

            match missing_row {
                Some(_) if follows_writes => return Ok(RowVerdict::CommitFirst),
                Some(lookup) if has_row(connection, &lookup).await? => _ = table.found_rows.insert(lookup.hash),
                _ => return Ok(RowVerdict::Reject(following_rejection(letter.dead_id))),
            }
        }

        if rows.is_delete {
            table.found_rows.clear();
        }
        if event.only_for.is_some() {
            self.sent_replays.insert(event.seq, rows);
        }
        Ok(RowVerdict::Send)
    }

    /// Indexes the dead letters of the table of `event` that are not indexed yet.
    async fn load_letters(
        &mut self,
        (connection, planner): (&mut impl SchemaConnection, &mut StatementPlanner),
        event: &Event,
    ) -> Result<(), SqlFault> {
        let tables = load_tables(&mut self.tables, &self.letters).await.map_err(SqlFault::Unavailable)?;
        let Some(table) = tables.get_mut(&event.topic) else { return Ok(()) };

        let mut seqs = std::mem::take(&mut table.rejected_seqs);
        if !table.is_loaded {
            let listing =
                self.letters.list(&event.topic, table.first_seq, event.seq).await.map_err(SqlFault::Unavailable)?;
            listing.ids.into_iter().for_each(|(id_hash, seq)| table.index.note_event(id_hash, seq));
            seqs = listing.undelivered_seqs;
            table.is_loaded = true;
        }

        for page in seqs.chunks(letters::PAGE_SIZE) {
            for StoredLetter { letter, id_hash, has_followed, is_skipped, statement } in
                self.letters.read(page.to_vec()).await.map_err(SqlFault::Unavailable)?
            {
                table.index.note_event(id_hash, letter.seq);
                let Some(Ok(statement)) = statement.map(|statement| planner.plan(statement)) else { continue };

                // A migration may have changed the table's columns since they were read.
                if !has_followed && seqs.len() == 1 {
                    self.rows.forget_tables();
                }
                // A skip lets the row's later statements go on, unless they miss it.
                let rows = self.rows.read(connection, &statement).await?;
                if let Some(rows) = rows.filter(|rows| rows.is_plain_insert || !is_skipped) {
                    table.index.add(DeadStatement { letter, id_hash, has_followed }, rows);
                }
            }
        }
        Ok(())
    }

    /// Notes the outcomes of a delivery. A rejection that cannot be noted becomes an outage.
    pub(crate) async fn note_outcomes(&mut self, events: &[EventRef], outcomes: &mut [Outcome]) {
        if !self.sent_replays.is_empty()
            && let Err(outage) = self.replay_followers(events, outcomes).await
        {
            tracing::warn!(error = %outage.message, "the dead letters that followed a replayed one stay open");
        }

        for (event, outcome) in events.iter().zip(outcomes) {
            if matches!(outcome, Outcome::Rejected(_))
                && has_place_in_table(event)
                && let Err(outage) = self.note_rejection(event).await
            {
                *outcome = Outcome::Unavailable(outage.unsent());
            }
        }
    }

    /// Replays the open dead letters that have followed the delivered replays. An operator could not catch up with a busy row, whose
    /// pending statements follow each replay.
    async fn replay_followers(&mut self, events: &[EventRef], outcomes: &[Outcome]) -> Result<(), Unavailable> {
        let sent_replays = std::mem::take(&mut self.sent_replays);
        let mut open_ids = self.letters.open_followers().await?;

        let mut follower_ids = Vec::new();
        for (event, _) in events.iter().zip(outcomes).filter(|(_, outcome)| **outcome == Outcome::Delivered) {
            let table = self.tables.as_ref().and_then(|tables| tables.get(&event.topic));
            if let Some((DeadTable { index, .. }, rows)) =
                table.zip(sent_replays.get(&event.seq)).filter(|_| !open_ids.is_empty())
            {
                follower_ids
                    .extend(index.followers(index.original_seq(event, rows), rows).filter(|id| open_ids.remove(id)));
            }
        }

        if follower_ids.is_empty() { Ok(()) } else { self.letters.replay(follower_ids).await }
    }

    async fn note_rejection(&mut self, event: &Event) -> Result<(), Unavailable> {
        let tables = load_tables(&mut self.tables, &self.letters).await?;
        if tables.get(&event.topic).is_none_or(|table| table.first_seq > event.seq) {
            self.letters.save_first_seq(&event.topic, event.seq).await?;
            tables.insert(Arc::clone(&event.topic), DeadTable { first_seq: event.seq, ..DeadTable::default() });
        }

        tables.entry(Arc::clone(&event.topic)).or_default().rejected_seqs.push(event.seq);
        Ok(())
    }
}

async fn load_tables<'a>(
    tables: &'a mut Option<HashMap<Arc<str>, DeadTable>>,
    letters: &LetterReader,
) -> Result<&'a mut HashMap<Arc<str>, DeadTable>, Unavailable> {
    if let Some(tables) = tables {
        return Ok(tables);
    }

    let to_table = |(table, first_seq): (String, Seq)| (table.into(), DeadTable { first_seq, ..DeadTable::default() });
    Ok(tables.insert(letters.first_seqs().await?.into_iter().map(to_table).collect()))
}

/// Whether the statement is ordered with its table's others, and not with those of a key.
fn has_place_in_table(event: &Event) -> bool {
    event.key.is_none() && event.deliver_after.is_none()
}

/// If the destination refuses the query, the row counts as present, and the statement gets the destination's own error.
async fn has_row(connection: &mut impl SchemaConnection, lookup: &RowLookup) -> Result<bool, SqlFault> {
    let Ok(query) = translate(&lookup.sql, &ArgumentShape::Positional(lookup.values.len()), connection.dialect())
    else {
        return Ok(true);
    };

    match connection.ask(&query.sql, &lookup.values).await {
        Ok(rows) => Ok(!rows.is_empty()),
        Err(SqlFault::Rejected(_)) => Ok(true),
        Err(fault) => Err(fault),
    }
}

fn following_rejection(dead_id: i64) -> Rejection {
    let message = format!(
        "not sent, because dead letter {dead_id} is an earlier statement for the same row; this one is sent after that one's replay"
    );
    Rejection::never(FOLLOWS_DEAD_LETTER, message)
}
