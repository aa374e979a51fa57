//! Delivery into a SQL database: what is applied is skipped, what is new commits with the ledger, what fails is found.
//!
//! Made by each SQL sink's factory through [`open`]. Invariants: [`Outcome::Delivered`] is answered only for what the
//! ledger shows as committed (or the target has confirmed, without a ledger); after an unavailability the sink is used
//! up, since nobody knows whether its last transaction committed, and the next one reads the ledger.

mod answer;
mod in_turn;
mod planning;
mod reads;
mod trial;

use std::collections::HashSet;
use std::time::Duration;

use futures_util::future::BoxFuture;
use litepost_core::pipeline::DeliveryOrder;
use litepost_core::{Applied, EventRef, Line, Outcome, Rejection, RetryHint, Seq, Unavailable, UnavailableKind};
use litepost_sql::Fault;
use litepost_store::failpoint::{self, Point};

use self::answer::{Answer, give_up};
use self::reads::read_stamps;
pub(crate) use self::reads::{look, signatures, stamps};
use super::beginning::{Beginnings, GROWN_MAX};
use super::events_table::EventsTable;
use super::ledger::{self, Ledger, Mark, Remembered, State, earlier};
use super::options::Options;
use super::outbox_seq::Numbers;
use super::plan::{Planned, Planner};
use super::session::Request::{self, Execute, Query};
use super::session::{Failure, Rows, Session, Work};
use super::timeouts::{LaneTimeouts, Timeouts};
use crate::clock;
use crate::sink::{Batch, Sink, SinkContext};

/// After a failure so many events are tried at once, doubled with each success: a run of bad events costs each a small
/// transaction and not a full batch.
const CAUTIOUS_EVENTS: usize = 16;

/// A sink over one session.
struct SqlSink<S> {
    session: S,
    context: SinkContext,
    planner: Planner,
    options: Options,
    numbers: Numbers,
    rows: Option<EventsTable>,
    ledger: Option<State>,
    deadline: Duration,
    timeouts: LaneTimeouts,
    cautious: Option<usize>,
    /// Whether the last full batch took so little time that several may be under way.
    swift: bool,
    used_up: bool,
}

/// Makes a sink of a connected session: creates the ledger if asked to, claims the lane, compares it with the log.
pub(crate) async fn open<S: Session + 'static>(
    session: S,
    context: &SinkContext,
    options: &Options,
    deadline: Duration,
    timeouts: &Timeouts,
) -> Result<Box<dyn Sink>, Unavailable> {
    let mut planner = Planner::new(session.dialect());
    planner.targets_partial_indexes = session.targets_partial_indexes();
    let mut sink = SqlSink {
        rows: options.rows(session.dialect(), context)?,
        session,
        context: context.clone(),
        planner,
        options: options.clone(),
        numbers: Numbers::new(context),
        ledger: None,
        deadline,
        timeouts: timeouts.of(context),
        cautious: None,
        swift: false,
        used_up: false,
    };
    if options.keeps_ledger() {
        let claimed = tokio::time::timeout(deadline, sink.claim(options.may_create_ledger())).await;
        let mut state = claimed.unwrap_or_else(|_| Err(late(deadline)))?;
        state.compare_with_log(context).await?;
        sink.ledger = Some(state);
        sink.stamp_if_needed().await?;
    }
    sink.prepare_events_table().await?;
    Ok(Box::new(sink))
}

pub(super) fn late(deadline: Duration) -> Unavailable {
    Unavailable::new(UnavailableKind::Timeout, format!("no answer within {} ms", deadline.as_millis()))
}

/// A fault of a statement that is the sink's own.
pub(crate) fn unavailable(fault: Fault) -> Unavailable {
    match fault {
        Fault::Unavailable(u) => u,
        Fault::Rejected(r) => Unavailable::new(
            UnavailableKind::Denied,
            format!("the destination rejected a ledger statement: {} ({})", r.message, r.code),
        ),
    }
}

impl<S: Session> SqlSink<S> {
    /// Reads the lane's row, or makes it, and sees to it that no older token can commit from here on.
    async fn claim(&mut self, auto_schema: bool) -> Result<State, Unavailable> {
        let ledger = Ledger::new(&self.context, self.session.dialect())?;
        let signed = ledger::signatures::query(&self.context.ledger_of(), self.session.dialect())?;
        let signed = Query((&signed.sql, signed.values.clone()));
        let [others, signatures] = self.find_or_create([Query(ledger.others()), signed.clone()], auto_schema).await?;
        self.check_signatures(&signatures)?;
        ledger::same_split(&self.context, &others)?;
        let [_, row] = self.run_all(&[Execute(ledger.claim()), Query(ledger.read())]).await.map_err(unavailable)?;
        let remembered = row.first().map(|row| Mark::read(row));
        ledger::nothing_is_lost(&self.context, remembered.as_ref(), &others)?;
        let now = clock::wall().0;
        let mut mark = if let Some(mark) = remembered {
            mark
        } else {
            let (sql, values) = ledger.insert(self.context.acked, now);
            self.session.execute(sql, &values).await.map_err(unavailable)?;
            Mark { seq: self.context.acked, token: self.context.token, last_hash: String::new(), updated_at: now }
        };
        if mark.token != self.context.token {
            return Err(ledger::fenced(&self.context, mark.token));
        }
        // The lane's own row is there: see the ledger's page for why the others come after it.
        // Claimed once more for the disk: what was just read may be of a transaction of ours that did not wait for it.
        mark.updated_at += 1;
        let [keep, forget] = ledger.forget(self.context.acked, now);
        let requests = [
            Execute(ledger.claim()),
            Execute(ledger.fence_former()),
            Execute(keep),
            Execute(forget),
            Query(ledger.others()),
            Query(ledger.read_events()),
            Query(ledger.former_events()),
            signed,
        ];
        let [.., others, events, former_events, signatures] = self.run_all(&requests).await.map_err(unavailable)?;
        let shared = self.check_signatures(&signatures)?;
        for sign in ledger::signatures::sign(&ledger, &self.context, &events, now) {
            self.session.execute(&sign.sql, &sign.values).await.map_err(unavailable)?;
        }
        let earlier = self.read_earlier_epochs().await?;
        let stamps = read_stamps(&mut self.session, &self.context.ledger_of()).await?;
        State::new(ledger, mark, &self.context, Remembered { others, events, former_events, stamps, earlier, shared })
    }

    /// See [`State::needs_stamp`].
    async fn stamp_if_needed(&mut self) -> Result<(), Unavailable> {
        if !self.ledger.as_ref().is_some_and(State::needs_stamp) {
            return Ok(());
        }
        match self.commit(&[], &[], DeliveryOrder::OutOfOrder).await {
            Ok(()) => litepost_engine::out_of_order::record_now(&self.context).await,
            Err(failure) => Err(self.explain_ledger_failure(failure).await),
        }
    }

    /// For a transaction that writes only to the ledger.
    async fn explain_ledger_failure(&mut self, failure: Failure) -> Unavailable {
        match failure {
            Failure::Unavailable(unavailable) => unavailable,
            Failure::Guard => self.explain_guard().await,
            Failure::Step(_, refused) | Failure::Whole(refused) => unavailable(Fault::Rejected(refused)),
        }
    }

    /// See [`Session::run_all`].
    async fn run_all<const N: usize>(&mut self, requests: &[Request<'_>; N]) -> Result<[Rows; N], Fault> {
        let mut answers = self.session.run_all(requests).await?.into_iter();
        Ok(std::array::from_fn(|_| answers.next().unwrap_or_default()))
    }

    fn check_signatures(&self, rows: &Rows) -> Result<i64, Unavailable> {
        ledger::signatures::check(&self.context, &ledger::signatures::read(rows))
    }

    async fn read_earlier_epochs(&mut self) -> Result<Vec<earlier::Rows>, Unavailable> {
        let statements = earlier::statements(&self.context, self.session.dialect())?;
        if let Some(fence) = statements.fence {
            self.session.execute(&fence.sql, &fence.values).await.map_err(unavailable)?;
        }
        let mut answers = Vec::new();
        for query in statements.queries {
            answers.push(self.session.query(&query.sql, &query.values).await.map_err(unavailable)?);
        }
        Ok(answers)
    }

    /// Runs `queries`, and creates the ledger if a table is missing. They must read every table, because a crash may have come
    /// between the creation of two.
    async fn find_or_create<const N: usize>(
        &mut self,
        queries: [Request<'_>; N],
        auto_schema: bool,
    ) -> Result<[Rows; N], Unavailable> {
        match self.run_all(&queries).await {
            Err(Fault::Rejected(r)) if r.retry == RetryHint::Hold && auto_schema => {
                let ddl = ledger::schema(self.session.dialect());
                self.session.create(ddl).await.map_err(unavailable)?;
                self.run_all(&queries).await.map_err(unavailable)
            }
            Err(Fault::Rejected(r)) if r.retry == RetryHint::Hold => Err(Unavailable::new(
                UnavailableKind::Denied,
                format!(
                    "the destination has no ledger ({}); set auto_schema = true, or run the SQL from \
                     `litepost schema --target {}`",
                    r.message, self.context.destination
                ),
            )),
            answers => answers.map_err(unavailable),
        }
    }

    async fn read_mark(&mut self, ledger: &Ledger) -> Result<Option<Mark>, Unavailable> {
        let (sql, values) = ledger.read();
        let rows = self.session.query(sql, &values).await.map_err(unavailable)?;
        Ok(rows.first().map(|row| Mark::read(row)))
    }

    fn applied(&self, event: &EventRef, order: DeliveryOrder) -> Result<bool, Unavailable> {
        self.ledger.as_ref().map_or(Ok(false), |state| state.applied(event, order, &self.context))
    }

    /// One transaction with the ledger's part, under the deadline.
    async fn commit(&mut self, steps: &[&Planned], events: &[&EventRef], order: DeliveryOrder) -> Result<(), Failure> {
        let (mut guards, mut change) = (Vec::new(), None);
        if let Some(state) = &self.ledger {
            let (writes, after) = state.after(events, order, &self.context, clock::wall().0);
            if !self.session.counts_rows() {
                guards.push(state.ledger.fence(&state.mark));
            }
            guards.extend(writes);
            change = Some(after);
        }
        let work = Work { steps, guards: &guards };
        if failpoint::hit(Point::RemoteBeforeApply) {
            return Err(Failure::Unavailable(late(self.deadline)));
        }
        let began = clock::instant();
        self.apply(&work, events).await?;
        if steps.len() >= self.context.batch_events {
            self.swift = clock::instant().duration_since(began) < in_turn::SWIFT;
        }
        // An answer that was lost after its effect.
        if failpoint::hit(Point::RemoteAfterApply) {
            return Err(Failure::Unavailable(late(self.deadline)));
        }
        if let (Some(state), Some(change)) = (&mut self.ledger, change) {
            state.committed(change);
        }
        Ok(())
    }

    /// Why the ledger is not as it was left.
    async fn explain_guard(&mut self) -> Unavailable {
        let Some(ledger) = self.ledger.as_ref().map(|state| state.ledger.clone()) else { return late(self.deadline) };
        match self.read_mark(&ledger).await {
            Ok(Some(mark)) if mark.token > self.context.token => ledger::fenced(&self.context, mark.token),
            // A transaction that was given up has committed after all, or a copy of the file is at work: the next
            // connection compares the ledger with the log and tells them apart.
            Ok(Some(_)) => ledger::changed(),
            Ok(None) => Unavailable::new(
                UnavailableKind::Denied,
                "the lane's row in litepost_ledger was deleted during delivery; the relay cannot tell which events \
                 were applied",
            ),
            Err(unavailable) => unavailable,
        }
    }

    /// What is missing may be the column or the index of a table: the next attempt looks again.
    fn look_again(&mut self, event: &EventRef, rejection: &Rejection) {
        if rejection.retry == RetryHint::Hold {
            self.numbers.forget(&event.topic);
        }
    }

    async fn in_order(&mut self, events: &[EventRef]) -> Vec<Outcome> {
        let mut answer = Answer::new(events.len());
        let mut fresh = Vec::new();
        for (at, event) in events.iter().enumerate() {
            match self.applied(event, DeliveryOrder::InOrder) {
                Ok(true) => answer.set(at, Outcome::Delivered),
                Ok(false) => fresh.push(at),
                Err(u) => return give_up(answer, &u),
            }
        }
        let alone = fresh.first().is_some_and(|&at| self.timeouts.goes_alone(&events[at]));
        let most = if self.swift && !alone { usize::MAX } else { self.context.batch_events.max(1) };
        let most = if alone { most.min(GROWN_MAX) } else { most };
        fresh.truncate(self.cautious.unwrap_or(usize::MAX).min(most));
        let mut stop: Option<(usize, Rejection)> = None;
        let mut planned = Vec::with_capacity(fresh.len());
        for &at in &fresh {
            match self.plan(&events[at], planned.iter().any(planning::writes)).await {
                Ok(Some(p)) => planned.push(p),
                Ok(None) => break,
                Err(Fault::Rejected(rejection)) => {
                    stop = Some((at, rejection));
                    break;
                }
                Err(Fault::Unavailable(u)) => return give_up(answer, &u),
            }
        }
        let steps: Vec<&Planned> = planned.iter().collect();
        let committing: Vec<&EventRef> = fresh.iter().take(steps.len()).map(|&at| &events[at]).collect();
        let done = match self.in_turn(&steps, &committing).await {
            Ok(done) => done,
            Err(u) => return give_up(answer, &u),
        };
        fresh.drain(..done).for_each(|at| answer.set(at, Outcome::Delivered));
        let (steps, committing) = (&steps[done..], &committing[done..]);
        let (len, refused) = match self.beginning(steps, committing, alone).await {
            Ok(committed) => committed,
            Err(u) => return give_up(answer, &u),
        };
        // What cannot be planned is refused once all before it is committed: otherwise it is for the next delivery.
        stop = refused.map(|(at, rejection)| (fresh[at], rejection)).or(stop.filter(|_| len == steps.len()));
        fresh[..len].iter().for_each(|&at| answer.set(at, Outcome::Delivered));
        self.cautious = match (&stop, self.cautious) {
            (Some(_), _) => Some(CAUTIOUS_EVENTS),
            (None, Some(events)) if events < 1 << 20 => Some(events * 2),
            _ => None,
        };
        if let Some((at, rejection)) = stop {
            self.look_again(&events[at], &rejection);
            answer.set(at, Outcome::Rejected(rejection));
        }
        answer.finish()
    }

    /// Commits one batch of these, or as much of its beginning as the target takes: how many that were, and which one was
    /// refused. With `alone` only the first, unless a deferred constraint needs the others.
    async fn beginning(
        &mut self,
        steps: &[&Planned],
        events: &[&EventRef],
        mut alone: bool,
    ) -> Result<(usize, Option<(usize, Rejection)>), Unavailable> {
        let whole = steps.len().min(self.context.batch_events.max(1));
        let mut len = if alone { whole.min(1) } else { whole };
        let mut refused = None;
        let mut beginnings = Beginnings::default();
        while len > 0 {
            match self.commit(&steps[..len], &events[..len], DeliveryOrder::InOrder).await {
                Ok(()) => break,
                Err(Failure::Step(index, rejection)) => {
                    len = index.min(len - 1);
                    refused = Some((len, rejection));
                    beginnings = Beginnings::default();
                }
                Err(Failure::Whole(_)) if alone && whole > 1 => (len, alone) = (whole, false),
                Err(Failure::Whole(rejection)) => match beginnings.after(len) {
                    // What is refused for good (too large) is not healed by more events.
                    Some(other) if len > 1 || rejection.retry != RetryHint::Never => {
                        len = other;
                        refused = None;
                    }
                    _ => {
                        len = 0;
                        refused = Some((0, rejection));
                    }
                },
                Err(Failure::Guard) => return Err(self.explain_guard().await),
                Err(Failure::Unavailable(u)) => return Err(u),
            }
        }
        Ok((len, refused))
    }

    async fn out_of_order(&mut self, events: &[EventRef]) -> Vec<Outcome> {
        let mut answer = Answer::new(events.len());
        // These are retries, perhaps because the table was dropped or altered.
        if let Err(why) = self.prepare_events_table().await {
            return give_up(answer, &why);
        }
        // The others are for the next delivery: a line must not go on behind an event that is not settled.
        let events = &events[..events.len().min(self.context.batch_events.max(1))];
        let mut planned: Vec<(usize, Planned)> = Vec::with_capacity(events.len());
        let mut stopped: HashSet<Line> = HashSet::new();
        let only = self.timeouts.only(events);
        for (at, event) in events.iter().enumerate() {
            match self.applied(event, DeliveryOrder::OutOfOrder) {
                Ok(true) => answer.set(at, Outcome::Delivered),
                Err(u) => return give_up(answer, &u),
                Ok(false) if only.is_some_and(|only| only != at) || stopped.contains(&self.line(event)) => {}
                Ok(false) => match self.plan(event, planned.iter().any(|(_, p)| planning::writes(p))).await {
                    Ok(Some(p)) => planned.push((at, p)),
                    Ok(None) => break,
                    Err(Fault::Rejected(rejection)) => {
                        answer.set(at, Outcome::Rejected(rejection));
                        stopped.insert(self.line(event));
                    }
                    Err(Fault::Unavailable(u)) => return give_up(answer, &u),
                },
            }
        }
        // All at once; when something fails, one after the other, and a line ends with its first failure.
        let mut groups: Vec<&[(usize, Planned)]> = if planned.is_empty() { vec![] } else { vec![&planned[..]] };
        let mut next = 0;
        while next < groups.len() {
            let group = groups[next];
            next += 1;
            let steps: Vec<&Planned> = group.iter().map(|(_, p)| p).collect();
            let committing: Vec<&EventRef> = group.iter().map(|(at, _)| &events[*at]).collect();
            if group.len() == 1 && stopped.contains(&self.line(committing[0])) {
                continue;
            }
            match self.commit(&steps, &committing, DeliveryOrder::OutOfOrder).await {
                Ok(()) => group.iter().for_each(|(at, _)| answer.set(*at, Outcome::Delivered)),
                Err(Failure::Step(_, rejection) | Failure::Whole(rejection)) if group.len() == 1 => {
                    self.look_again(committing[0], &rejection);
                    answer.set(group[0].0, Outcome::Rejected(rejection));
                    stopped.insert(self.line(committing[0]));
                }
                Err(Failure::Step(..) | Failure::Whole(_)) => groups.extend(group.chunks(1)),
                Err(Failure::Guard) => {
                    let why = self.explain_guard().await;
                    return give_up(answer, &why);
                }
                Err(Failure::Unavailable(u)) => return give_up(answer, &u),
            }
        }
        answer.finish()
    }

    fn line(&self, event: &EventRef) -> Line {
        Line::of(event, self.context.ordering)
    }
}

impl<S: Session> Sink for SqlSink<S> {
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(async move {
            if self.used_up {
                let why =
                    Unavailable::new(UnavailableKind::Connect, "the connection was abandoned and must be reopened");
                return give_up(Answer::new(batch.events.len()), &why);
            }
            // Dropped in the middle, the session is in an unknown state: only a full answer makes it usable again.
            self.used_up = true;
            let outcomes = match batch.order {
                DeliveryOrder::InOrder => self.in_order(&batch.events).await,
                DeliveryOrder::OutOfOrder => self.out_of_order(&batch.events).await,
            };
            self.used_up = outcomes.iter().any(|o| matches!(o, Outcome::Unavailable(_)));
            outcomes
        })
    }

    fn applied(&self) -> Option<Applied> {
        self.ledger.as_ref().map(State::remembered)
    }

    /// Of a transaction that got no answer nobody knows whether it will be there tomorrow.
    fn confirmed(&self) -> Option<Seq> {
        self.ledger.as_ref().filter(|_| !self.used_up).map(|state| Seq(state.mark.seq))
    }

    fn close(&mut self) -> BoxFuture<'_, ()> {
        self.session.close()
    }
}
