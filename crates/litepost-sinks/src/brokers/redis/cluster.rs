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
use super::acl::{ForbiddenStreams, find_forbidden_streams};
use super::connection::{self, LaneClaim, REMEMBER_MS, STATE};
use super::deliver::{self, RUN_BYTES, RUN_EVENTS, StreamEntry};
use super::limit::SizeLimitEstimate;
use crate::clock;
use crate::shared::message::MessageEncoder;
use crate::sink::{Batch, Sink, SinkContext};

const SLOT_SCRIPT: &str = concat!(include_str!("append.lua"), include_str!("slot.lua"));
const RECORD_SCRIPT: &str = include_str!("record.lua");
/// The prefix of the fields of the lane's state that count a slot's runs.
const RUN_COUNT_PREFIX: &str = "slot:";
/// The number of hash slots.
const SLOT_COUNT: usize = 16_384;

/// A slot's hash tag: the smallest number that hashes to it. It is part of stored key names.
type HashTag = u32;

/// The hash tag of the slot that holds `stream`: the smallest number that hashes to that slot.
fn hash_tag_of(stream: &str) -> HashTag {
    static TAG_BY_SLOT: LazyLock<HashMap<Slot, HashTag>> = LazyLock::new(|| {
        let mut tags = HashMap::with_capacity(SLOT_COUNT);
        let mut tag = 0;
        while tags.len() < SLOT_COUNT {
            tags.entry(Slot::for_key(HashTag::to_string(&tag))).or_insert(tag);
            tag += 1;
        }
        tags
    });

    TAG_BY_SLOT[&Slot::for_key(stream)]
}

/// What this connection knows about one slot.
#[derive(Default)]
struct SlotState {
    /// How often slot.lua has run there for this lane.
    run_count: i64,
    /// Events added in order whose records are still there.
    recorded_seqs: BTreeSet<i64>,
    /// Whether this connection has removed the records that earlier ones left.
    has_swept_old_records: bool,
}

/// The key of a slot's state.
fn slot_key(context: &SinkContext, tag: HashTag) -> String {
    format!("{STATE}{{{tag}}}:{}:{}:{}", context.state_name, context.origin, context.epoch)
}

fn describe_slot_loss(settings: &Settings, context: &SinkContext, tag: HashTag) -> String {
    let display_url = &settings.shown;
    let state_key = slot_key(context, tag);
    format!(
        "{display_url}: a cluster node has lost data: acknowledged entries in the hash slot of {state_key} are missing"
    )
}

/// Reads from the lane's state, a Redis hash, how often slot.lua has run to add events in each cluster slot.
async fn read_recorded_slots(
    settings: &Settings,
    connection: &mut ClusterConnection,
    state_key: &str,
) -> Result<HashMap<HashTag, SlotState>, Unavailable> {
    let fields: Result<HashMap<String, String>, _> = cmd("HGETALL").arg(state_key).query_async(connection).await;
    let display_url = &settings.shown;
    let fields = fields.map_err(|error| connection::unavailable(display_url, &error))?;

    let parse_slot = |(field, value): (String, String)| {
        let tag = field.strip_prefix(RUN_COUNT_PREFIX)?.parse().ok()?;
        let run_count = value.parse().ok()?;
        Some((tag, SlotState { run_count, ..SlotState::default() }))
    };
    Ok(fields.into_iter().filter_map(parse_slot).collect())
}

/// Asks each of `slots` how often slot.lua has run there. Returns the tag and count of those that remember fewer runs
/// than the lane does, and so have lost data, and the errors of those that do not answer.
async fn find_slots_with_loss(
    context: &SinkContext,
    connection: &ClusterConnection,
    slots: &HashMap<HashTag, SlotState>,
) -> Vec<Result<(HashTag, i64), RedisError>> {
    let field = format!("runs:{}:{}", context.generation, context.lane.index);
    let mut requests = Vec::new();
    for (&tag, slot) in slots {
        let expected_run_count = slot.run_count;
        let mut connection = connection.clone();
        let mut command = cmd("HGET");
        command.arg(slot_key(context, tag)).arg(&field);
        requests.push(async move {
            let run_count = command.query_async::<Option<i64>>(&mut connection).await?.unwrap_or(0);
            Ok::<_, RedisError>((run_count < expected_run_count).then_some((tag, run_count)))
        });
    }

    join_all(requests).await.into_iter().filter_map(Result::transpose).collect()
}

/// As [`connection::recheck`], and also for each slot that the lane has used. `Ok(Some(_))` reports lost data.
pub(super) async fn recheck(
    settings: &Settings,
    context: &SinkContext,
    connection: &mut ClusterConnection,
) -> Result<Option<Unavailable>, Unavailable> {
    if let Some(loss) = connection::recheck(settings, context, connection).await? {
        return Ok(Some(loss));
    }

    let state_key = connection::state_of(context, context.generation, context.lane.index);
    let slots = read_recorded_slots(settings, connection, &state_key).await?;
    let first_loss = find_slots_with_loss(context, connection, &slots).await.into_iter().next().transpose();
    let first_loss = first_loss.map_err(|error| connection::unavailable(&settings.shown, &error))?;
    Ok(first_loss.map(|(tag, _)| connection::loss_error(settings, context, describe_slot_loss(settings, context, tag))))
}

/// One connection to a cluster.
pub(super) struct ClusterSink {
    settings: Arc<Settings>,
    connection: ClusterConnection,
    claim: LaneClaim,
    size_limit: SizeLimitEstimate,
    slots: HashMap<HashTag, SlotState>,
    encoder: MessageEncoder,
    context: SinkContext,
}

/// The entries that one run of slot.lua adds.
#[derive(Default)]
struct SlotBatch<'a> {
    entries: Vec<StreamEntry<'a>>,
    bytes: usize,
}

impl ClusterSink {
    /// Claims the lane, and checks that the slots that it has used have lost no data.
    pub(super) async fn open(
        settings: Arc<Settings>,
        mut connection: ClusterConnection,
        size_limit: SizeLimitEstimate,
        encoder: MessageEncoder,
        context: &SinkContext,
    ) -> Result<Self, Unavailable> {
        let claim = connection::claim(&settings, context, &mut connection).await?;
        let state_key = &claim.state;
        let watermark = claim.reached;
        let mut slots = read_recorded_slots(&settings, &mut connection, state_key).await?;

        // A node that does not answer is checked when it gets an event.
        for (tag, run_count) in find_slots_with_loss(context, &connection, &slots).await.into_iter().flatten() {
            connection::on_loss(&settings, context, watermark, &describe_slot_loss(&settings, context, tag)).await?;

            // `on_loss` fails unless the loss is accepted. The slot's lower count then replaces the lane's.
            let mut command = cmd("HSET");
            command.arg(state_key).arg(format!("{RUN_COUNT_PREFIX}{tag}")).arg(run_count);
            command
                .exec_async(&mut connection)
                .await
                .map_err(|error| connection::unavailable(&settings.shown, &error))?;
            slots.entry(tag).or_default().run_count = run_count;
        }

        Ok(Self { settings, connection, claim, size_limit, slots, encoder, context: context.clone() })
    }

    /// Adds the events to their streams, slot by slot, and then records them in the lane's state.
    async fn deliver_batch(&mut self, batch: &Batch) -> Vec<Outcome> {
        let mut outcomes = vec![Outcome::Deferred; batch.events.len()];
        let Self { connection, claim, .. } = self;
        if let Err(outage) =
            super::gaps::check_and_store_gaps(&self.settings, &self.context, connection, claim, batch).await
        {
            return vec![Outcome::Unavailable(outage.unsent()); outcomes.len()];
        }

        // If the server refuses a value's size, encode again with a lower limit, which rejects the events concerned.
        let mut pending = self.encode_entries(batch, self.size_limit.max_bytes, &mut outcomes);
        let unproven_sizes = self.size_limit.unproven_sizes(pending.iter().map(|(_, entry)| entry));
        match self.size_limit.find_smallest_refused(&self.settings, unproven_sizes).await {
            Ok(None) => {}
            Ok(Some(refused_bytes)) => {
                outcomes.fill(Outcome::Deferred);
                pending = self.encode_entries(batch, refused_bytes - 1, &mut outcomes);
            }
            Err(outage) => return vec![Outcome::Unavailable(outage.unsent()); outcomes.len()],
        }

        // An entry's `at` is its index in the batch, and `line` its ordering group, which stops at its first failure.
        let mut used_slots = BTreeSet::new();
        while !pending.is_empty() {
            let slot_batches = take_next_slot_batches(&mut pending);
            let replies = join_all(
                slot_batches.iter().map(|(tag, slot_batch)| self.add_to_slot(batch, *tag, &slot_batch.entries)),
            )
            .await;

            let mut failed_groups = HashSet::new();
            for ((tag, slot_batch), reply) in slot_batches.iter().zip(replies) {
                used_slots.insert(*tag);
                self.apply_slot_reply(batch, *tag, &slot_batch.entries, reply, &mut outcomes);
                let undelivered = slot_batch.entries.iter().filter(|entry| outcomes[entry.at] != Outcome::Delivered);
                failed_groups.extend(undelivered.map(|entry| entry.line));
            }

            if batch.is_late() || outcomes.iter().any(|outcome| matches!(outcome, Outcome::Unavailable(_))) {
                break;
            }
            pending.retain(|(_, entry)| !failed_groups.contains(&entry.line));
        }

        if let Err(outage) = self.update_lane_state(batch, &outcomes, &used_slots).await {
            // The slots recognise these events when they are sent again.
            for outcome in outcomes.iter_mut().filter(|outcome| **outcome == Outcome::Delivered) {
                *outcome = Outcome::Unavailable(outage.clone());
            }
        }
        outcomes
    }

    /// Whether the lane's state already covers the event.
    fn is_recorded(&self, event: &Event, order: DeliveryOrder) -> bool {
        // `reached` is the lane's watermark, `alone` has the events that it added out of order, and `former` those
        // added under earlier lane assignments or before a failover.
        (order == DeliveryOrder::InOrder && event.seq.0 <= self.claim.reached)
            || self.claim.alone.contains(&event.seq)
            || self.claim.former.added(event, order)
    }

    /// The entries to add, each with its slot. The other events get their outcome here.
    fn encode_entries<'a>(
        &self,
        batch: &'a Batch,
        max_value_bytes: usize,
        outcomes: &mut [Outcome],
    ) -> Vec<(HashTag, StreamEntry<'a>)> {
        let mut group_numbers: HashMap<OrderingGroup, usize> = HashMap::new();
        let mut rejected_groups = HashSet::new();
        let mut entries = Vec::with_capacity(batch.events.len());

        for (index, event) in batch.events.iter().enumerate() {
            let next_group_number = group_numbers.len();
            let group =
                *group_numbers.entry(OrderingGroup::of(event, self.context.ordering)).or_insert(next_group_number);
            if rejected_groups.contains(&group) {
                continue;
            }
            if self.is_recorded(event, batch.order) {
                outcomes[index] = Outcome::Delivered;
                continue;
            }

            match StreamEntry::new(&self.settings, &self.encoder, max_value_bytes, event, index, group) {
                Ok(entry) => entries.push((hash_tag_of(&entry.stream), entry)),
                Err(rejection) => {
                    outcomes[index] = Outcome::Rejected(rejection);
                    rejected_groups.insert(group);
                }
            }
        }
        entries
    }

    /// Adds `entries` through slot.lua. Returns how often it has now run in the slot, and one status word per entry.
    async fn add_to_slot(
        &self,
        batch: &Batch,
        tag: HashTag,
        entries: &[StreamEntry<'_>],
    ) -> Result<(i64, Vec<String>), Unavailable> {
        let state_key = slot_key(&self.context, tag);
        let mut expected_run_count = self.slots.get(&tag).map_or(0, |slot| slot.run_count);
        let mut forbidden_streams = ForbiddenStreams::new();

        loop {
            let command =
                self.build_slot_command(batch, tag, &state_key, expected_run_count, entries, &forbidden_streams);
            let reply = match self.run_script(&state_key, command).await {
                Err(outage) if forbidden_streams.is_empty() => {
                    forbidden_streams = find_forbidden_streams(&self.connection, &state_key, entries, outage).await?;
                    continue;
                }
                reply => reply?,
            };

            match &reply[..] {
                [status, run_count, entry_statuses @ ..] if status == "OK" && entry_statuses.len() == entries.len() => {
                    return Ok((run_count.parse().unwrap_or(expected_run_count), entry_statuses.to_vec()));
                }
                // The slot remembers fewer runs than the lane does, so its node has lost data.
                [status, _] if status == "LOST" && expected_run_count > 0 => {
                    let message = describe_slot_loss(&self.settings, &self.context, tag);
                    let watermark = self.claim.reached;
                    connection::on_loss(&self.settings, &self.context, watermark, &message).await?;
                    // `on_loss` fails unless the loss is accepted. Repeat the script without its check.
                    expected_run_count = 0;
                }
                unexpected_reply => return Err(connection::strange(&self.settings, unexpected_reply)),
            }
        }
    }

    /// The call of slot.lua that adds `entries`. The script's header lists its arguments.
    fn build_slot_command(
        &self,
        batch: &Batch,
        tag: HashTag,
        state_key: &str,
        expected_run_count: i64,
        entries: &[StreamEntry<'_>],
        forbidden_streams: &ForbiddenStreams<'_>,
    ) -> Cmd {
        let context = &self.context;
        let now_ms = clock::wall().0;
        let lane_watermark = self.claim.reached;
        let is_in_order = batch.order == DeliveryOrder::InOrder;

        // The slot may forget the events that the lane's watermark covers.
        let slot = self.slots.get(&tag);
        let covered_seqs = slot.into_iter().flat_map(|slot| slot.recorded_seqs.range(..=lane_watermark));
        let seqs_to_forget: Vec<String> = covered_seqs.map(i64::to_string).collect();

        // Once per connection it also sweeps out old records of settled events. An empty argument skips that.
        let has_swept_old_records = slot.is_some_and(|slot| slot.has_swept_old_records);
        let sweep_up_to_seq = if has_swept_old_records { String::new() } else { context.settled_by_all.to_string() };
        let sweep_before_ms = now_ms - REMEMBER_MS;

        // After `rewind --reapply`, earlier lane assignments no longer count, and their events are added again.
        let counted_assignments = context.former.iter().filter(|assignment| assignment.counts);
        let oldest_generation =
            counted_assignments.map(|assignment| assignment.generation).min().unwrap_or(context.generation);

        let entries: Vec<&StreamEntry<'_>> = entries.iter().collect();
        let mut command = cmd("EVAL");
        command.arg(SLOT_SCRIPT);
        deliver::push_script(&mut command, state_key, batch, &entries, forbidden_streams, |command| {
            command.arg(context.token).arg(now_ms).arg(u8::from(is_in_order)).arg(lane_watermark);
            deliver::push_limits(command, &self.settings);
            command
                .arg(context.generation)
                .arg(format!("{}:{}", context.generation, context.lane.index))
                .arg(expected_run_count);
            command.arg(seqs_to_forget.join(" ")).arg(sweep_up_to_seq).arg(sweep_before_ms).arg(oldest_generation);
        });
        command
    }

    /// Runs a script on the node that owns `key`, and waits for that node's replicas.
    async fn run_script(&self, key: &str, script: Cmd) -> Result<Vec<String>, Unavailable> {
        let to_outage = |error: RedisError| connection::unavailable(&self.settings.shown, &error);
        let mut pipeline = Pipeline::with_capacity(2);
        pipeline.add_command(script);
        connection::push_wait(&self.settings, &mut pipeline);

        let skipped_replies = 0;
        let reply_count = pipeline.len();
        let route = SingleNodeRoutingInfo::SpecificNode(Route::with_key(key, SlotAddr::Master));
        let mut replies = self
            .connection
            .clone()
            .route_pipeline(pipeline, skipped_replies, reply_count, route)
            .await
            .map_err(to_outage)?;

        let replication_result = connection::take_wait(&self.settings, &mut replies);
        let reply = replies.pop().unwrap_or(redis::Value::Nil).extract_error().map_err(to_outage)?;
        let reply: Vec<String> = redis::from_redis_value(reply).map_err(|error| to_outage(error.into()))?;
        match &reply[..] {
            [status, token] if status == "FENCED" => Err(connection::fenced(&self.context, token)),
            _ => replication_result.map(|()| reply),
        }
    }

    /// Turns slot.lua's reply into outcomes, at each entry's index `at`, and updates what is known about the slot.
    fn apply_slot_reply(
        &mut self,
        batch: &Batch,
        tag: HashTag,
        entries: &[StreamEntry<'_>],
        reply: Result<(i64, Vec<String>), Unavailable>,
        outcomes: &mut [Outcome],
    ) {
        let (run_count, entry_statuses) = match reply {
            Ok(reply) => reply,
            Err(outage) => {
                for entry in entries {
                    outcomes[entry.at] = Outcome::Unavailable(outage.clone());
                }
                return;
            }
        };

        // The script has removed the records up to the lane's watermark, `reached`.
        let slot = self.slots.entry(tag).or_default();
        slot.recorded_seqs.retain(|seq| *seq > self.claim.reached);
        slot.run_count = run_count;
        slot.has_swept_old_records = true;

        for (entry, status) in entries.iter().zip(&entry_statuses) {
            outcomes[entry.at] = deliver::outcome(&self.settings.shown, status);
            if batch.order == DeliveryOrder::InOrder && outcomes[entry.at] == Outcome::Delivered {
                slot.recorded_seqs.insert(batch.events[entry.at].seq.0);
            }
        }
    }

    /// Records the delivered events and the slots' run counts in the lane's state, through record.lua. In order, the
    /// watermark stops before the first event that was not delivered. Otherwise each event gets a field of its own.
    async fn update_lane_state(
        &mut self,
        batch: &Batch,
        outcomes: &[Outcome],
        used_slots: &BTreeSet<HashTag>,
    ) -> Result<(), Unavailable> {
        if !outcomes.contains(&Outcome::Delivered) {
            return Ok(());
        }

        let unrecorded_events =
            batch.events.iter().zip(outcomes).filter(|(event, _)| !self.is_recorded(event, batch.order));
        let mut last_in_order = None;
        let mut out_of_order_events = Vec::new();
        if batch.order == DeliveryOrder::InOrder {
            last_in_order = unrecorded_events
                .take_while(|(_, outcome)| **outcome == Outcome::Delivered)
                .last()
                .map(|(event, _)| event);
        } else {
            out_of_order_events.extend(
                unrecorded_events.filter(|(_, outcome)| **outcome == Outcome::Delivered).map(|(event, _)| event),
            );
        }

        let (watermark, watermark_id) =
            last_in_order.map_or((self.claim.reached, ""), |event| (event.seq.0, &*event.id));
        let state_key = &self.claim.state;
        let key_count = 1;
        let mut command = cmd("EVAL");
        command.arg(RECORD_SCRIPT).arg(key_count).arg(state_key);
        command.arg(self.context.token).arg(watermark).arg(watermark_id);
        for event in &out_of_order_events {
            command.arg(format!("e:{}", event.seq)).arg(format!("{} {}", clock::wall().0, event.id));
        }
        for (tag, slot) in used_slots.iter().filter_map(|tag| self.slots.get_key_value(tag)) {
            command.arg(format!("{RUN_COUNT_PREFIX}{tag}")).arg(slot.run_count);
        }
        self.run_script(state_key, command).await?;

        // Update the copy in memory. `alone` holds the events that were added out of order.
        self.claim.reached = watermark;
        self.claim.alone.extend(out_of_order_events.iter().map(|event| event.seq));
        Ok(())
    }
}

/// Takes the batches that may be sent concurrently. An ordering group uses one slot at a time, so that no event is
/// added before its predecessor's outcome is known, and each slot receives its entries in the order of the batch.
fn take_next_slot_batches<'a>(pending: &mut Vec<(HashTag, StreamEntry<'a>)>) -> Vec<(HashTag, SlotBatch<'a>)> {
    let mut slot_batches: HashMap<HashTag, SlotBatch<'a>> = HashMap::new();
    let mut slot_of_group: HashMap<usize, HashTag> = HashMap::new();
    // Once an entry waits, so do all later ones of its group and of its slot.
    let mut waiting_groups = HashSet::new();
    let mut waiting_slots = HashSet::new();

    for (tag, entry) in std::mem::take(pending) {
        let group = entry.line;
        // One run of the script is limited, because it blocks the server.
        let is_full = |slot_batch: &SlotBatch<'_>| {
            slot_batch.entries.len() == RUN_EVENTS || slot_batch.bytes + entry.bytes() > RUN_BYTES
        };
        let must_wait = waiting_groups.contains(&group)
            || waiting_slots.contains(&tag)
            || slot_batches.get(&tag).is_some_and(is_full)
            || *slot_of_group.entry(group).or_insert(tag) != tag;

        if must_wait {
            waiting_groups.insert(group);
            waiting_slots.insert(tag);
            pending.push((tag, entry));
        } else {
            let slot_batch = slot_batches.entry(tag).or_default();
            slot_batch.bytes += entry.bytes();
            slot_batch.entries.push(entry);
        }
    }
    slot_batches.into_iter().collect()
}

impl Sink for ClusterSink {
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(self.deliver_batch(batch))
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
            let state = format!("{STATE}{{{}}}:shop.out", hash_tag_of(stream));
            assert_eq!(Slot::for_key(state), Slot::for_key(stream), "{stream}");
        }
        assert_eq!((hash_tag_of("0"), hash_tag_of("{7}x")), (0, 7), "tags are stored and must not change");
    }
}
