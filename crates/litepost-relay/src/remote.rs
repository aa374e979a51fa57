//! Compares an outbox file with what its SQL destinations remember of it.
//!
//! Called by `litepost verify --remote` and `litepost rewind --lost`. Invariants: nothing is written, here or there; a healthy file that is in use never
//! fails. For that the order of looking matters: the ledger first, the file after it, since the file is written first (a
//! lease, an event) and the ledger follows. What a destination has confirmed is written the other way round, and read so.

mod position;

use litepost::operate::{Lost, LostLane};
use litepost::{LedgerProblem, Problem, StoreError};
use litepost_core::{Seq, Unavailable};
use litepost_engine::loss::{self, EarlierLoss, behind, in_earlier_epoch};
use litepost_engine::out_of_order::{self, Record, Stamp};
use litepost_sql::ledger;
use litepost_store::ledger::LaneHistory;
use litepost_store::lineage::{self, Lineage, UnknownEpochs};
use litepost_store::snapshot::Identity;
use litepost_store::{Snapshot, operations};

use self::position::EarlierRows;
use crate::config::{Destination, OutboxFile};
use crate::sink::{LedgerOf, LedgerRow};

/// What does not fit together between `outbox` and the ledgers of its destinations.
pub async fn compare(outbox: &OutboxFile) -> Result<Vec<Problem>, StoreError> {
    let mut problems = Vec::new();
    let mut reader = outbox.location().store().reader()?;
    let Identity { origin, epoch } = reader.snapshot()?.identity()?;
    for (destination, _) in &outbox.routes {
        let history = LaneHistory::read(&*reader.snapshot()?, &destination.name)?;
        let who = LedgerOf { origin: origin.clone(), epoch, destination: destination.name.to_string() };
        let (record, lineage) = expected(outbox, destination)?;
        let Found { rows, earlier, kept, is_foreign, .. } =
            match ask(destination, &who, &history, (&record, &lineage)).await {
                Ok(Some(found)) => found,
                Ok(None) => continue,
                Err(unavailable) => {
                    let error = unavailable.message;
                    problems.push(problem(&who, 0, LedgerProblem::Unreachable { error }));
                    continue;
                }
            };
        if is_foreign {
            let (cause, remedy) = loss::foreign_rows(&who.destination);
            problems.push(problem(&who, 0, LedgerProblem::DataLost { cause, remedy }));
            continue;
        }
        let (confirmed, reported) = (history.confirmed(), problems.len());
        let earlier = earlier.iter().flat_map(|loss| behind(&loss.confirmed, &loss.rows));
        for (LostLane { lane, remembered, .. }, confirmed) in behind(&confirmed, &rows).chain(earlier) {
            let remembered = remembered.unwrap_or_default();
            problems.push(problem(&who, lane, LedgerProblem::TargetBehind { confirmed, remembered }));
        }
        if let Some(stamp) = kept.iter().find(|kept| kept.at != Stamp::COMPLETE && problems.len() == reported) {
            let (cause, remedy) = (out_of_order::LOSS.to_owned(), loss::remedy(&who.destination));
            problems.push(problem(&who, stamp.lane, LedgerProblem::DataLost { cause, remedy }));
        }
        match destination.factory.signatures(&who).await {
            Ok(signatures) if signatures.is_empty() => {}
            Ok(signatures) => {
                let history = Lineage::read(&*outbox.location().store().route_state()?, &who.destination)?;
                if let Some(unknown) = history.unknown_epochs(epoch, &signatures) {
                    report_unknown(&*reader.snapshot()?, &who, unknown, &mut problems)?;
                }
            }
            Err(Unavailable { message: error, .. }) => {
                problems.push(problem(&who, 0, LedgerProblem::Unreachable { error }));
            }
        }
        let snapshot = reader.snapshot()?;
        for row in rows {
            lane(&*snapshot, &who, &row, &mut problems)?;
        }
    }
    Ok(problems)
}

/// Reports the slowest lane, if `unknown` keeps it from delivering. A destination without lanes has settled nothing.
fn report_unknown(
    log: &dyn Snapshot,
    who: &LedgerOf,
    unknown: UnknownEpochs,
    problems: &mut Vec<Problem>,
) -> Result<(), StoreError> {
    let lanes = log.cursors()?.into_iter().filter(|lane| lane.destination == who.destination);
    let settled = lanes.map(|lane| Ok((lineage::settled(log, &lane)?, lane.lane)));
    let (settled, lane) = settled.collect::<Result<Vec<_>, StoreError>>()?.into_iter().min().unwrap_or_default();
    if settled.0 < unknown.shared {
        problems.push(problem(who, lane, LedgerProblem::UnknownEpoch { epoch: unknown.last }));
    }
    Ok(())
}

/// What a destination has lost of what it had confirmed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Loss {
    /// It keeps no ledger that could be asked.
    NoLedger,
    /// It does not answer; why.
    Unreachable(String),
    /// Its ledger is older than anything that the file knows of its lanes.
    TooOld,
    /// What it lacks; [empty](Lost::is_empty) when it has everything.
    Of(Lost),
}

/// Asks a destination of `outbox` what it has lost.
pub async fn lost(outbox: &OutboxFile, destination: &Destination) -> Result<Loss, StoreError> {
    let read = |snapshot: &dyn Snapshot| Ok((snapshot.identity()?, LaneHistory::read(snapshot, &destination.name)?));
    let (Identity { origin, epoch }, history) = outbox.location().store().read(read)?;
    let who = LedgerOf { origin, epoch, destination: destination.name.to_string() };
    let splits = history.splits_that_count();
    let (record, lineage) = expected(outbox, destination)?;
    let Found { mut rows, earlier, earlier_rows, kept, unstamped, is_ambiguous, is_foreign } =
        match ask(destination, &who, &history, (&record, &lineage)).await {
            Ok(Some(found)) => found,
            Ok(None) => return Ok(Loss::NoLedger),
            Err(unavailable) => return Ok(Loss::Unreachable(unavailable.message)),
        };
    let lanes: Vec<LostLane> = match &earlier {
        Some(loss) => behind(&loss.confirmed, &loss.rows).map(|(lost, _)| lost).collect(),
        None => behind(&history.confirmed(), &rows).map(|(lost, _)| lost).collect(),
    };
    // An adoption forgets the lane assignments that have no pending events.
    let is_forgotten = lanes.iter().any(|lane| lane.remembered.is_some() && !splits.contains(&lane.generation));
    let needs_position =
        !lanes.is_empty() && (!earlier_rows.are_superseded() || lanes.iter().any(|lane| lane.remembered.is_none()));
    let agrees = outbox.location().store().read(|log| earlier_rows.agree_with(log, &lineage))?;
    let is_overtaken = !lanes.is_empty() && earlier_rows.are_ahead_of(&rows, &lineage);
    let covered = earlier_rows.complete(&mut rows, &history).filter(|_| agrees);
    if is_forgotten || is_overtaken || (needs_position && covered.is_none()) {
        return Ok(Loss::TooOld);
    }
    let all_up_to = covered.unwrap_or_default();
    let marks = rows.iter().map(|row| (row.generation, row.lane, Seq(row.seq))).collect();
    let lost = Lost { lanes, marks, all_up_to }.with_stamps(&kept);
    let lost = if lost.is_empty() { lost } else { lost.with_stamps(&unstamped) };
    Ok(if is_foreign || (is_ambiguous && !lost.is_empty()) { Loss::TooOld } else { Loss::Of(lost) })
}

/// What the outbox knows of a ledger besides its watermarks.
fn expected(outbox: &OutboxFile, destination: &Destination) -> Result<(Record, Lineage), StoreError> {
    let state = outbox.location().store().route_state()?;
    Ok((Record::read(&*state, &destination.name)?, Lineage::read(&*state, &destination.name)?))
}

/// What a ledger holds.
struct Found {
    /// Its rows of the present epoch.
    rows: Vec<LedgerRow>,
    /// What it has lost of an earlier one.
    earlier: Option<EarlierLoss>,
    earlier_rows: EarlierRows,
    /// See [`Record::compare`].
    kept: Vec<Stamp>,
    /// The rows of its newest lane assignment that are [unstamped](Stamp::UNSTAMPED).
    unstamped: Vec<Stamp>,
    /// Whether its rows may be under an earlier name that another destination has had too.
    is_ambiguous: bool,
    /// See [`loss::has_foreign_rows`].
    is_foreign: bool,
}

/// `None` if there is no ledger.
async fn ask(
    destination: &Destination,
    who: &LedgerOf,
    history: &LaneHistory,
    (record, lineage): (&Record, &Lineage),
) -> Result<Option<Found>, Unavailable> {
    let is_foreign = loss::has_foreign_rows(&*destination.factory, who, lineage.takeover.as_ref()).await?;
    let former = loss::restored_name(&*destination.factory, who, &lineage.former_names).await?;
    let name = former.filter(|former| !former.is_reused).map_or(&who.destination, |former| &former.name);
    let who = &LedgerOf { destination: name.clone(), ..who.clone() };
    let Some(rows) = destination.factory.ledger(who).await? else { return Ok(None) };
    let earlier = in_earlier_epoch(&*destination.factory, who, history.carried_over(), lineage).await?;
    let earlier = earlier.filter(|loss| !loss.is_new);
    let stamps = destination.factory.stamps(who).await?;
    let kept = stamps.as_ref().map(|found| record.compare(who.epoch, found)).unwrap_or_default();
    let mut unstamped = stamps.unwrap_or_default();
    let earlier_rows = EarlierRows::read(&*destination.factory, who, &unstamped).await?;
    let newest = unstamped.iter().map(|row| (row.epoch, row.generation)).max();
    unstamped.retain(|row| row.at == Stamp::UNSTAMPED && Some((row.epoch, row.generation)) == newest);
    let is_ambiguous = former.is_some_and(|former| former.is_reused);
    Ok(Some(Found { rows, earlier, earlier_rows, kept, unstamped, is_ambiguous, is_foreign }))
}

fn lane(log: &dyn Snapshot, who: &LedgerOf, row: &LedgerRow, problems: &mut Vec<Problem>) -> Result<(), StoreError> {
    let (newest, history) = (operations::head(log)?, LaneHistory::read(log, &who.destination)?);
    let applied = row.events.iter().map(|(seq, _)| *seq).max().unwrap_or(0).max(row.seq);
    if applied > newest.0 {
        problems.push(problem(who, row.lane, LedgerProblem::LogBehind { applied: Seq(applied), newest }));
    }
    let known = row.events.iter().map(|(seq, hash)| (*seq, hash.as_str()));
    for (seq, hash) in known.chain([(row.seq, row.hash.as_str())]).filter(|(_, hash)| !hash.is_empty()) {
        // What has been pruned cannot be compared.
        if log.event(Seq(seq))?.is_some_and(|event| ledger::hash(&event) != hash) {
            problems.push(problem(who, row.lane, LedgerProblem::AnotherEvent { seq: Seq(seq) }));
        }
    }
    if history.forgotten_splits().contains(&row.generation) {
        return Ok(());
    }
    // A failover gave the watermark's position to another event if that is pruned, and the outbox never confirmed this one.
    let covers = |&(lane, generation, seq): &(u32, i64, Seq)| {
        (lane, generation) == (row.lane, row.generation) && seq.0 >= row.seq
    };
    let is_unconfirmed = !row.hash.is_empty() && row.seq <= newest.0 && !history.confirmed().iter().any(covers);
    let is_present = history.tokens().iter().any(|(_, _, generation)| *generation == row.generation);
    if is_unconfirmed && is_present && log.has_failed_over()? && log.event(Seq(row.seq))?.is_none() {
        problems.push(problem(who, row.lane, LedgerProblem::AnotherEvent { seq: Seq(row.seq) }));
    }
    // The lanes of earlier splits are held by those of the present one, whichever came last.
    let lanes = history.tokens();
    let those = lanes.iter().filter(|(lane, ..)| !is_present || *lane == row.lane);
    if let Some(here) = those.map(|(_, token, _)| *token).max().filter(|here| row.token > *here) {
        problems.push(problem(who, row.lane, LedgerProblem::NewerLease { remote: row.token, here }));
    }
    Ok(())
}

fn problem(who: &LedgerOf, lane: u32, found: LedgerProblem) -> Problem {
    Problem::Ledger { destination: who.destination.clone(), lane, found }
}
