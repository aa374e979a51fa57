//! Adds a batch to the streams of a Redis Cluster, each event once.
//!
//! Called by the lane loop. A script can only use keys of one hash slot, so it cannot update a stream and the lane's state
//! together. A batch therefore takes two steps:
//!
//! 1. slot.lua adds the events of one slot and records each in a hash of that slot, atomically. It skips recorded events and
//!    refuses older fencing tokens. Different slots run concurrently.
//! 2. record.lua updates the lane's state, which has the same name and fields as on a single server, plus the number of runs
//!    of slot.lua in each slot. A slot that remembers fewer runs has lost data.
//!
//! Invariants: an event is reported as delivered only after both steps, and its record in the slot is removed only when the
//! lane's state covers it. Either step may be repeated, which the client does after a redirect.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::{Arc, LazyLock};

use futures_util::future::{BoxFuture, join_all};
use litepost_core::pipeline::DeliveryOrder;
use litepost_core::{AppliedEvents, Event, OrderingGroup, Outcome, Seq, Unavailable};
use redis::cluster_async::ClusterConnection;
use redis::cluster_routing::{Route, SingleNodeRoutingInfo, Slot, SlotAddr};
use redis::{Cmd, Pipeline, RedisError, cmd};

use super::Settings;
use super::connection::{self, LaneClaim, REMEMBER_MS, STATE};
use super::deliver::{self, RUN_BYTES, RUN_EVENTS, StreamEntry};
use super::limit::SizeLimitEstimate;
use crate::clock;
use crate::shared::message::MessageEncoder;
use crate::sink::{Batch, Sink, SinkContext};

const ADD: &str = concat!(include_str!("append.lua"), include_str!("slot.lua"));
const RECORD: &str = include_str!("record.lua");
/// The prefix of the fields of the lane's state that count a slot's runs.
const RUNS: &str = "slot:";
/// The number of hash slots.
const SLOTS: usize = 16_384;

/// A slot's hash tag: the smallest number that hashes to it. It is part of stored key names.
type HashTag = u32;

fn tag_of(stream: &str) -> HashTag {
    static TAGS: LazyLock<HashMap<Slot, HashTag>> = LazyLock::new(|| {
        let (mut tags, mut tag) = (HashMap::with_capacity(SLOTS), 0);
        while tags.len() < SLOTS {
            tags.entry(Slot::for_key(HashTag::to_string(&tag))).or_insert(tag);
            tag += 1;
        }
        tags
    });
    TAGS[&Slot::for_key(stream)]
}

/// What this connection knows about one slot.
#[derive(Default)]
struct SlotState {
    /// How often slot.lua has run there for this lane.
    runs: i64,
    /// Events added in order whose records are still there.
    records: BTreeSet<i64>,
    /// Whether this connection has removed the records that earlier ones left.
    swept: bool,
}

/// The key of a slot's state.
fn slot_key(context: &SinkContext, tag: HashTag) -> String {
    format!("{STATE}{{{tag}}}:{}:{}:{}", context.state_name(), context.origin, context.epoch)
}

fn lost(settings: &Settings, context: &SinkContext, tag: HashTag) -> String {
    let (shown, state) = (&settings.shown, slot_key(context, tag));
    format!("{shown}: a cluster node has lost data: acknowledged entries in the hash slot of {state} are missing")
}

/// The slots whose runs the lane's state `state` counts.
async fn recorded_slots(
    settings: &Settings,
    connection: &mut ClusterConnection,
    state: &str,
) -> Result<HashMap<HashTag, SlotState>, Unavailable> {
    let fields: Result<HashMap<String, String>, _> = cmd("HGETALL").arg(state).query_async(connection).await;
    let slot = |(field, runs): (String, String)| {
        Some((field.strip_prefix(RUNS)?.parse().ok()?, SlotState { runs: runs.parse().ok()?, ..SlotState::default() }))
    };
    Ok(fields.map_err(|e| connection::unavailable(&settings.shown, &e))?.into_iter().filter_map(slot).collect())
}

/// Those of `slots` that remember fewer runs, with that number, and the errors of those that do not answer.
async fn slots_behind(
    context: &SinkContext,
    connection: &ClusterConnection,
    slots: &HashMap<HashTag, SlotState>,
) -> Vec<Result<(HashTag, i64), RedisError>> {
    let field = format!("runs:{}:{}", context.generation, context.lane.index);
    let mut requests = Vec::new();
    for (&tag, slot) in slots {
        let (mut command, mut connection, expected) = (cmd("HGET"), connection.clone(), slot.runs);
        command.arg(slot_key(context, tag)).arg(&field);
        requests.push(async move {
            let runs = command.query_async::<Option<i64>>(&mut connection).await?.unwrap_or(0);
            Ok::<_, RedisError>((runs < expected).then_some((tag, runs)))
        });
    }
    join_all(requests).await.into_iter().filter_map(Result::transpose).collect()
}

/// As [`connection::recheck`], and also for each slot that the lane has used.
pub(super) async fn recheck(
    settings: &Settings,
    context: &SinkContext,
    connection: &mut ClusterConnection,
) -> Result<Option<Unavailable>, Unavailable> {
    if let Some(loss) = connection::recheck(settings, context, connection).await? {
        return Ok(Some(loss));
    }
    let state = connection::state_of(context, context.generation, context.lane.index);
    let slots = recorded_slots(settings, connection, &state).await?;
    let first = slots_behind(context, connection, &slots).await.into_iter().next().transpose();
    let first = first.map_err(|e| connection::unavailable(&settings.shown, &e))?;
    Ok(first.map(|(tag, _)| connection::loss_error(settings, context, lost(settings, context, tag))))
}

/// One connection to a cluster.
pub(super) struct ClusterSink {
    settings: Arc<Settings>,
    connection: ClusterConnection,
    claim: LaneClaim,
    limit: SizeLimitEstimate,
    slots: HashMap<HashTag, SlotState>,
    mapping: MessageEncoder,
    context: SinkContext,
}

/// The entries that one run of slot.lua adds.
#[derive(Default)]
struct SlotBatch<'a> {
    entries: Vec<StreamEntry<'a>>,
    bytes: usize,
}

impl ClusterSink {
    /// Claims the lane.
    pub(super) async fn open(
        settings: Arc<Settings>,
        mut connection: ClusterConnection,
        limit: SizeLimitEstimate,
        mapping: MessageEncoder,
        context: &SinkContext,
    ) -> Result<Self, Unavailable> {
        let claim = connection::claim(&settings, context, &mut connection).await?;
        let mut slots = recorded_slots(&settings, &mut connection, &claim.state).await?;
        // A node that does not answer is checked when it gets an event.
        for (tag, runs) in slots_behind(context, &connection, &slots).await.into_iter().flatten() {
            connection::on_loss(&settings, context, claim.reached, &lost(&settings, context, tag)).await?;
            let mut accept = cmd("HSET");
            accept.arg(&claim.state).arg(format!("{RUNS}{tag}")).arg(runs);
            accept.exec_async(&mut connection).await.map_err(|e| connection::unavailable(&settings.shown, &e))?;
            slots.entry(tag).or_default().runs = runs;
        }
        Ok(Self { settings, connection, claim, limit, slots, mapping, context: context.clone() })
    }

    async fn add(&mut self, batch: &Batch) -> Vec<Outcome> {
        let mut outcomes = vec![Outcome::Deferred; batch.events.len()];
        let (connection, claim) = (&mut self.connection, &mut self.claim);
        if let Err(trouble) = super::gaps::before_batch(&self.settings, &self.context, connection, claim, batch).await {
            return vec![Outcome::Unavailable(trouble.unsent()); outcomes.len()];
        }
        let mut pending = self.entries(batch, self.limit.most, &mut outcomes);
        let unproven = self.limit.unproven(pending.iter().map(|(_, entry)| entry));
        match self.limit.refused(&self.settings, unproven).await {
            Ok(None) => {}
            Ok(Some(bytes)) => {
                outcomes.fill(Outcome::Deferred);
                pending = self.entries(batch, bytes - 1, &mut outcomes);
            }
            Err(trouble) => return vec![Outcome::Unavailable(trouble.unsent()); outcomes.len()],
        }
        let mut used = BTreeSet::new();
        while !pending.is_empty() {
            let runs = next_runs(&mut pending);
            let answers = join_all(runs.iter().map(|(tag, run)| self.run(batch, *tag, &run.entries))).await;
            let mut failed = HashSet::new();
            for ((tag, run), answer) in runs.iter().zip(answers) {
                used.insert(*tag);
                self.settle(batch, *tag, &run.entries, answer, &mut outcomes);
                let undelivered = run.entries.iter().filter(|entry| outcomes[entry.at] != Outcome::Delivered);
                failed.extend(undelivered.map(|entry| entry.line));
            }
            if batch.is_late() || outcomes.iter().any(|outcome| matches!(outcome, Outcome::Unavailable(_))) {
                break;
            }
            pending.retain(|(_, entry)| !failed.contains(&entry.line));
        }
        if let Err(trouble) = self.record(batch, &outcomes, &used).await {
            // The slots recognise these events when they are sent again.
            for outcome in outcomes.iter_mut().filter(|outcome| **outcome == Outcome::Delivered) {
                *outcome = Outcome::Unavailable(trouble.clone());
            }
        }
        outcomes
    }

    /// Whether the lane's state already covers the event.
    fn is_recorded(&self, event: &Event, order: DeliveryOrder) -> bool {
        (order == DeliveryOrder::InOrder && event.seq.0 <= self.claim.reached)
            || self.claim.alone.contains(&event.seq)
            || self.claim.former.added(event, order)
    }

    /// The entries to add, each with its slot. The other events get their outcome here.
    fn entries<'a>(
        &self,
        batch: &'a Batch,
        bulk_bytes: usize,
        outcomes: &mut [Outcome],
    ) -> Vec<(HashTag, StreamEntry<'a>)> {
        let mut lines: HashMap<OrderingGroup, usize> = HashMap::new();
        let mut refused = HashSet::new();
        let mut entries = Vec::with_capacity(batch.events.len());
        for (at, event) in batch.events.iter().enumerate() {
            let next = lines.len();
            let line = *lines.entry(OrderingGroup::of(event, self.context.ordering)).or_insert(next);
            if refused.contains(&line) {
                continue;
            }
            if self.is_recorded(event, batch.order) {
                outcomes[at] = Outcome::Delivered;
                continue;
            }
            match StreamEntry::new(&self.settings, &self.mapping, bulk_bytes, event, at, line) {
                Ok(entry) => entries.push((tag_of(&entry.stream), entry)),
                Err(rejection) => {
                    outcomes[at] = Outcome::Rejected(rejection);
                    refused.insert(line);
                }
            }
        }
        entries
    }

    /// Runs slot.lua; returns the slot's number of runs and one word per entry.
    async fn run(
        &self,
        batch: &Batch,
        tag: HashTag,
        entries: &[StreamEntry<'_>],
    ) -> Result<(i64, Vec<String>), Unavailable> {
        let state = slot_key(&self.context, tag);
        let mut expected = self.slots.get(&tag).map_or(0, |slot| slot.runs);
        loop {
            let answer = self.send(&state, self.command(batch, tag, &state, expected, entries)).await?;
            match &answer[..] {
                [word, runs, words @ ..] if word == "OK" && words.len() == entries.len() => {
                    return Ok((runs.parse().unwrap_or(expected), words.to_vec()));
                }
                [word, _] if word == "LOST" && expected > 0 => {
                    let message = lost(&self.settings, &self.context, tag);
                    connection::on_loss(&self.settings, &self.context, self.claim.reached, &message).await?;
                    expected = 0;
                }
                _ => return Err(connection::strange(&self.settings, &answer)),
            }
        }
    }

    fn command(&self, batch: &Batch, tag: HashTag, state: &str, expected: i64, entries: &[StreamEntry<'_>]) -> Cmd {
        let (context, now) = (&self.context, clock::wall().0);
        let slot = self.slots.get(&tag);
        let covered = slot.into_iter().flat_map(|slot| slot.records.range(..=self.claim.reached));
        let forget: Vec<String> = covered.map(i64::to_string).collect();
        let sweep =
            if slot.is_some_and(|slot| slot.swept) { String::new() } else { context.settled_by_all.to_string() };
        // After `rewind --reapply`, what earlier generations added is added again.
        let counting = context.former.iter().filter(|split| split.counts).map(|split| split.generation);
        let oldest = counting.min().unwrap_or(context.generation);
        let entries: Vec<&StreamEntry<'_>> = entries.iter().collect();
        let mut command = cmd("EVAL");
        command.arg(ADD);
        deliver::push_script(&mut command, state, batch, &entries, |command| {
            command
                .arg(context.token)
                .arg(now)
                .arg(u8::from(batch.order == DeliveryOrder::InOrder))
                .arg(self.claim.reached);
            deliver::push_limits(command, &self.settings);
            command.arg(context.generation).arg(format!("{}:{}", context.generation, context.lane.index)).arg(expected);
            command.arg(forget.join(" ")).arg(sweep).arg(now - REMEMBER_MS).arg(oldest);
        });
        command
    }

    /// Runs a script on the node that owns `key`, and waits for that node's replicas.
    async fn send(&self, key: &str, script: Cmd) -> Result<Vec<String>, Unavailable> {
        let failed = |e: RedisError| connection::unavailable(&self.settings.shown, &e);
        let mut pipeline = Pipeline::with_capacity(2);
        pipeline.add_command(script);
        connection::push_wait(&self.settings, &mut pipeline);
        let (count, route) =
            (pipeline.len(), SingleNodeRoutingInfo::SpecificNode(Route::with_key(key, SlotAddr::Master)));
        let mut replies = self.connection.clone().route_pipeline(pipeline, 0, count, route).await.map_err(failed)?;
        let waited = connection::take_wait(&self.settings, &mut replies);
        let reply = replies.pop().unwrap_or(redis::Value::Nil).extract_error().map_err(failed)?;
        let answer: Vec<String> = redis::from_redis_value(reply).map_err(|e| failed(e.into()))?;
        match &answer[..] {
            [word, token] if word == "FENCED" => Err(connection::fenced(&self.context, token)),
            _ => waited.map(|()| answer),
        }
    }

    /// Turns a slot's answer into outcomes.
    fn settle(
        &mut self,
        batch: &Batch,
        tag: HashTag,
        entries: &[StreamEntry<'_>],
        answer: Result<(i64, Vec<String>), Unavailable>,
        outcomes: &mut [Outcome],
    ) {
        let (runs, words) = match answer {
            Ok(answer) => answer,
            Err(trouble) => {
                for entry in entries {
                    outcomes[entry.at] = Outcome::Unavailable(trouble.clone());
                }
                return;
            }
        };
        let slot = self.slots.entry(tag).or_default();
        slot.records.retain(|seq| *seq > self.claim.reached);
        (slot.runs, slot.swept) = (runs, true);
        for (entry, word) in entries.iter().zip(&words) {
            outcomes[entry.at] = deliver::outcome(&self.settings.shown, word);
            if batch.order == DeliveryOrder::InOrder && outcomes[entry.at] == Outcome::Delivered {
                slot.records.insert(batch.events[entry.at].seq.0);
            }
        }
    }

    /// Runs record.lua. In order, the position stops before the first event that was not delivered.
    async fn record(
        &mut self,
        batch: &Batch,
        outcomes: &[Outcome],
        used: &BTreeSet<HashTag>,
    ) -> Result<(), Unavailable> {
        if !outcomes.contains(&Outcome::Delivered) {
            return Ok(());
        }
        let events = batch.events.iter().zip(outcomes).filter(|(event, _)| !self.is_recorded(event, batch.order));
        let (mut last, mut alone) = (None, Vec::new());
        if batch.order == DeliveryOrder::InOrder {
            last = events.take_while(|(_, outcome)| **outcome == Outcome::Delivered).last().map(|(event, _)| event);
        } else {
            alone.extend(events.filter(|(_, outcome)| **outcome == Outcome::Delivered).map(|(event, _)| event));
        }
        let (reached, id) = last.map_or((self.claim.reached, ""), |event| (event.seq.0, &*event.id));
        let mut command = cmd("EVAL");
        command.arg(RECORD).arg(1).arg(&self.claim.state).arg(self.context.token).arg(reached).arg(id);
        for event in &alone {
            command.arg(format!("e:{}", event.seq)).arg(format!("{} {}", clock::wall().0, event.id));
        }
        for (tag, slot) in used.iter().filter_map(|tag| self.slots.get_key_value(tag)) {
            command.arg(format!("{RUNS}{tag}")).arg(slot.runs);
        }
        self.send(&self.claim.state, command).await?;
        self.claim.reached = reached;
        self.claim.alone.extend(alone.iter().map(|event| event.seq));
        Ok(())
    }
}

/// Takes the runs that may be sent concurrently. A line uses one slot at a time, so that no event is added before its
/// predecessor's outcome is known, and each slot receives its entries in the order of the batch.
fn next_runs<'a>(pending: &mut Vec<(HashTag, StreamEntry<'a>)>) -> Vec<(HashTag, SlotBatch<'a>)> {
    let mut runs: HashMap<HashTag, SlotBatch<'a>> = HashMap::new();
    let mut slot_of_line: HashMap<usize, HashTag> = HashMap::new();
    let (mut closed_lines, mut closed_slots) = (HashSet::new(), HashSet::new());
    for (tag, entry) in std::mem::take(pending) {
        let is_full = |run: &SlotBatch<'_>| run.entries.len() == RUN_EVENTS || run.bytes + entry.bytes() > RUN_BYTES;
        let waits = closed_lines.contains(&entry.line)
            || closed_slots.contains(&tag)
            || runs.get(&tag).is_some_and(is_full)
            || *slot_of_line.entry(entry.line).or_insert(tag) != tag;
        if waits {
            closed_lines.insert(entry.line);
            closed_slots.insert(tag);
            pending.push((tag, entry));
        } else {
            let run = runs.entry(tag).or_default();
            run.bytes += entry.bytes();
            run.entries.push(entry);
        }
    }
    runs.into_iter().collect()
}

impl Sink for ClusterSink {
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(self.add(batch))
    }

    fn confirmed(&self) -> Option<Seq> {
        Some(Seq(self.claim.reached))
    }

    fn applied(&self) -> Option<AppliedEvents> {
        Some(self.claim.applied())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_of_a_slot_hashes_like_its_streams() {
        for stream in ["orders", "{shop}:orders", "a{}b", "a}b{", "\u{20ac}"] {
            let state = format!("{STATE}{{{}}}:shop.out", tag_of(stream));
            assert_eq!(Slot::for_key(state), Slot::for_key(stream), "{stream}");
        }
        assert_eq!((tag_of("0"), tag_of("{7}x")), (0, 7), "tags are stored and must not change");
    }
}
