//! A connection that has claimed its lane: what the server remembers, compared with the log and with what it has
//! confirmed before.
//!
//! Called by the factory. Invariant: a session exists only for a server whose memory fits ours, unless the configuration
//! says that it may be less; everything else is an error that says what is gone and what can be done.

use std::collections::{BTreeSet, HashMap};

use litepost_core::pipeline::DeliveryOrder;
use litepost_core::{
    AppliedEvents, Event, FormerLaneWatermarks, Hint, LaneAssignment, Seq, SeqRanges, StopReason, Unavailable,
    UnavailableKind, hint,
};
use litepost_engine::{loss, recovery};
use redis::aio::{ConnectionLike, MultiplexedConnection};
use redis::{ErrorKind, Pipeline, RedisError, ServerErrorKind, Value, cmd};

use super::limit::SizeLimitEstimate;
use super::{OnLoss, Settings};
use crate::clock;
use crate::sink::SinkContext;

/// Beginning of the keys that hold positions.
pub(super) const STATE: &str = "litepost:";
/// An event added out of order is forgotten when it is settled and this old: its settlement in the outbox file takes a
/// moment, and the server cannot tell whether it is through.
pub(super) const REMEMBER_MS: i64 = 86_400_000;

const OPEN: &str = include_str!("open.lua");
const DELIVER: &str = concat!(include_str!("append.lua"), include_str!("deliver.lua"));
const FORMER: &str = include_str!("former.lua");

/// The entries added under earlier lane assignments, or before a failover.
#[derive(Default)]
pub(super) struct FormerEntries {
    pub(super) lanes: Vec<FormerLaneWatermarks>,
    pub(super) alone: BTreeSet<Seq>,
    /// Added in order, even if the outbox has them in a blocked key: a failover or a restore may have lost its release.
    released: Vec<SeqRanges>,
}

impl FormerEntries {
    /// Whether one of them has added the event.
    pub(super) fn added(&self, event: &Event, order: DeliveryOrder) -> bool {
        let is_covered = match order {
            DeliveryOrder::InOrder => self.lanes.iter().any(|lanes| lanes.covers(event)),
            DeliveryOrder::OutOfOrder => {
                event.deliver_after.is_none() && self.released.iter().any(|added| added.contains(event.seq))
            }
        };
        is_covered || self.alone.contains(&event.seq)
    }
}

/// The server's record of a claimed lane.
pub(super) struct LaneClaim {
    /// Key of the lane's state.
    pub(super) state: String,
    /// The last position added in order.
    pub(super) reached: i64,
    /// Added out of order by this lane.
    pub(super) alone: BTreeSet<Seq>,
    /// The entries added under earlier lane assignments.
    pub(super) former: FormerEntries,
    /// What the watermark has passed without adding it.
    pub(super) gaps: super::gaps::LaneGaps,
}

impl LaneClaim {
    pub(super) fn applied(&self) -> AppliedEvents {
        // `in_order` cannot have gaps.
        let (reached, passed) = (Seq(self.reached), self.gaps.passed(0));
        let own = (!passed.is_empty())
            .then(|| FormerLaneWatermarks::new(LaneAssignment::from(1), vec![reached]).with_gaps(vec![passed]));
        AppliedEvents {
            in_order: if own.is_some() { Seq::ZERO } else { reached },
            one_by_one: self.alone.union(&self.former.alone).copied().collect(),
            former: self.former.lanes.iter().cloned().chain(own).collect(),
        }
    }
}

/// A connection to a single server, with its claimed lane.
pub(super) struct RedisSession {
    pub(super) connection: MultiplexedConnection,
    pub(super) claim: LaneClaim,
    /// Hash of the script that delivers, which the server has loaded.
    pub(super) script: String,
    pub(super) limit: SizeLimitEstimate,
}

/// Claims the lane on a single server.
pub(super) async fn open(
    settings: &Settings,
    context: &SinkContext,
    mut connection: MultiplexedConnection,
    limit: SizeLimitEstimate,
) -> Result<RedisSession, Unavailable> {
    let script = cmd("SCRIPT").arg("LOAD").arg(DELIVER).query_async(&mut connection).await;
    let script = script.map_err(|e| unavailable(&settings.shown, &e))?;
    let claim = claim(settings, context, &mut connection).await?;
    Ok(RedisSession { connection, claim, script, limit })
}

/// Fails where [`claim`] would find lost data or a copied outbox, and writes nothing. Returns the key of the lane's state.
pub(super) async fn compare(
    settings: &Settings,
    context: &SinkContext,
    connection: &mut (impl ConnectionLike + Send),
) -> Result<String, Unavailable> {
    let state = state_of(context, context.generation, context.lane.index);
    let answer = cmd("HMGET").arg(&state).arg("seq").arg("id").query_async(connection).await;
    let (reached, id): (Option<i64>, Option<String>) = answer.map_err(|e| unavailable(&settings.shown, &e))?;
    if let Some(stop) = stop_for_loss(settings, context, &state, reached) {
        return Err(stop);
    }
    if let Some((reached, id)) = reached.zip(id).filter(|(_, id)| !id.is_empty()) {
        is_the_log_s(settings, context, reached, &id).await?;
    }
    Ok(state)
}

/// The stop that a lane's state at `reached` calls for.
fn stop_for_loss(settings: &Settings, context: &SinkContext, state: &str, reached: Option<i64>) -> Option<Unavailable> {
    let stops = reached.unwrap_or(0) < context.confirmed && settings.on_loss == OnLoss::Stop;
    stops.then(|| {
        Unavailable::stopped(
            StopReason::DestinationBehind,
            &lost(settings, state, context.confirmed, reached),
            after_loss(context),
        )
    })
}

/// The error for a loss: a stop, unless the configuration accepts it.
pub(super) fn loss_error(settings: &Settings, context: &SinkContext, cause: String) -> Unavailable {
    match settings.on_loss {
        OnLoss::Stop => Unavailable::stopped(StopReason::DestinationBehind, &cause, after_loss(context)),
        OnLoss::Continue => Unavailable::new(UnavailableKind::Server, cause),
    }
}

/// See [`crate::sink::SinkFactory::recheck`]. Writes nothing.
pub(super) async fn recheck(
    settings: &Settings,
    context: &SinkContext,
    connection: &mut (impl ConnectionLike + Send),
) -> Result<Option<Unavailable>, Unavailable> {
    if let Some((_, cause)) = super::earlier::find_loss(settings, context, connection).await? {
        return Ok(Some(loss_error(settings, context, cause)));
    }
    let state = state_of(context, context.generation, context.lane.index);
    let reached = position(settings, connection, &state).await?;
    let error = || loss_error(settings, context, lost(settings, &state, context.confirmed, reached));
    Ok((reached.unwrap_or(0) < context.confirmed).then(error))
}

/// The watermark in the lane's state `state`, if that exists.
pub(super) async fn position(
    settings: &Settings,
    connection: &mut (impl ConnectionLike + Send),
    state: &str,
) -> Result<Option<i64>, Unavailable> {
    cmd("HGET").arg(state).arg("seq").query_async(connection).await.map_err(|e| unavailable(&settings.shown, &e))
}

/// Claims the lane.
pub(super) async fn claim(
    settings: &Settings,
    context: &SinkContext,
    connection: &mut (impl ConnectionLike + Send),
) -> Result<LaneClaim, Unavailable> {
    if let Some((confirmed, cause)) = super::earlier::find_loss(settings, context, connection).await? {
        on_loss(settings, context, confirmed, &cause).await?;
    }
    let failed = |e: RedisError| unavailable(&settings.shown, &e);
    let state = state_of(context, context.generation, context.lane.index);
    let open = |must_exist: bool, least: i64| {
        let mut command = cmd("EVAL");
        command.arg(OPEN).arg(1).arg(&state).arg(context.token).arg(context.acked);
        command.arg(clock::wall().0).arg(REMEMBER_MS).arg(u8::from(must_exist)).arg(least);
        command
    };
    let mut answer: Vec<String> = open(context.confirmed > 0, 0).query_async(connection).await.map_err(failed)?;
    let remembered: Option<i64> = answer.get(1).and_then(|seq| seq.parse().ok());
    let is_behind = remembered.is_some_and(|seq| seq < context.confirmed);
    if answer.first().is_some_and(|word| word == "LOST" || (word == "KNOWN" && is_behind)) {
        on_loss(settings, context, context.confirmed, &lost(settings, &state, context.confirmed, remembered)).await?;
        answer = open(false, context.confirmed.min(context.acked)).query_async(connection).await.map_err(failed)?;
    }
    let [word, first, rest @ ..] = &answer[..] else { return Err(strange(settings, &answer)) };
    if word == "FENCED" {
        return Err(fenced(context, first));
    }
    let [id, events @ ..] = rest else { return Err(strange(settings, &answer)) };
    let reached: i64 = first.parse().map_err(|_| strange(settings, &answer))?;
    let events: HashMap<i64, &str> =
        events.as_chunks::<2>().0.iter().filter_map(|pair| Some((pair[0].parse().ok()?, pair[1].as_str()))).collect();
    let newest = events.iter().max_by_key(|(seq, _)| **seq).map(|(seq, id)| (*seq, *id));
    let known = (!id.is_empty()).then_some((reached, id.as_str()));
    for (seq, id) in known.into_iter().chain(newest) {
        is_the_log_s(settings, context, seq, id).await?;
    }
    // A failover may have given the watermark's position to another event, which is pruned by now.
    if known.is_some()
        && reached > context.confirmed
        && let Some(lost) = recovery::lost_in_failover(context, reached)
        && context.log.event(Seq(reached)).await.map_err(|e| unreadable(&e))?.is_none()
    {
        return Err(lost);
    }
    let alone = events.keys().copied().map(Seq).collect();
    let mut former = former(settings, context, connection).await?;
    inherit(settings, context, connection, &mut former).await?;
    let gaps = super::gaps::read(settings, connection, &state).await?;
    former.released.push(super::gaps::added(context, &gaps, Seq(reached)));
    Ok(LaneClaim { state, reached, alone, former, gaps })
}

/// If the outbox was adopted after a failover, takes the lane's state in the epoch before, and adds what agrees with the log.
async fn inherit(
    settings: &Settings,
    context: &SinkContext,
    connection: &mut (impl ConnectionLike + Send),
    former: &mut FormerEntries,
) -> Result<(), Unavailable> {
    let is_pending = |(generation, head): (i64, Seq)| generation == context.generation && head.0 > context.acked;
    if !context.lineage.failed_over_in(context.epoch - 1) || !context.lineage.adopted.is_some_and(is_pending) {
        return Ok(());
    }
    let earlier = SinkContext { epoch: context.epoch - 1, ..context.clone() };
    let answer = take(settings, &earlier, connection, context.generation, context.lane.index).await?;
    let gaps =
        super::gaps::read(settings, connection, &state_of(&earlier, context.generation, context.lane.index)).await?;
    // The first pair is the watermark.
    for (at, pair) in answer.as_chunks::<2>().0.iter().enumerate() {
        let Some(seq) = pair[0].parse().ok().filter(|seq| *seq > context.acked).map(Seq) else { continue };
        let event = context.log.event(seq).await.map_err(|e| unreadable(&e))?;
        match event.filter(|event| *event.id == *pair[1]) {
            Some(_) if at == 0 => {
                former.lanes.push(
                    FormerLaneWatermarks::new(LaneAssignment::from(1), vec![seq]).with_gaps(vec![gaps.ranges.clone()]),
                );
                former.released.push(super::gaps::added(context, &gaps, seq));
            }
            Some(_) => _ = former.alone.insert(seq),
            None => {}
        }
    }
    Ok(())
}

/// Raises the fencing token in another lane's state, and reads that state.
async fn take(
    settings: &Settings,
    context: &SinkContext,
    connection: &mut (impl ConnectionLike + Send),
    generation: i64,
    lane: u32,
) -> Result<Vec<String>, Unavailable> {
    cmd("EVAL")
        .arg(FORMER)
        .arg(1)
        .arg(state_of(context, generation, lane))
        .arg(context.token)
        .arg(context.settled_by_all)
        .arg(clock::wall().0)
        .arg(REMEMBER_MS)
        .query_async(connection)
        .await
        .map_err(|e: RedisError| unavailable(&settings.shown, &e))
}

fn unreadable(error: &litepost_engine::OutboxError) -> Unavailable {
    error.to_outage(UnavailableKind::Server, "the log cannot be read")
}

/// Key of a lane's state.
pub(super) fn state_of(context: &SinkContext, generation: i64, lane: u32) -> String {
    format!("{STATE}{}:{}:{}:{generation}:{lane}", context.state_name, context.origin, context.epoch)
}

/// Takes the lanes of earlier splits, so that whoever held them adds nothing more, and learns how far they are.
async fn former(
    settings: &Settings,
    context: &SinkContext,
    connection: &mut (impl ConnectionLike + Send),
) -> Result<FormerEntries, Unavailable> {
    let mut all = FormerEntries::default();
    for before in context.former.iter() {
        let (mut marks, mut passed) = (Vec::new(), Vec::new());
        for lane in 0..before.split.lanes {
            let answer = take(settings, context, connection, before.generation, lane).await?;
            let [reached, id, events @ ..] = &answer[..] else { return Err(strange(settings, &answer)) };
            let reached: i64 = reached.parse().map_err(|_| strange(settings, &answer))?;
            let confirmed = usize::try_from(lane).ok().and_then(|lane| before.reached.get(lane)).map_or(0, |seq| seq.0);
            let state = state_of(context, before.generation, lane);
            passed.push(super::gaps::read(settings, connection, &state).await?.passed(context.acked));
            let (reached, id) = if before.counts && reached < confirmed {
                go_on_without(settings, context, connection, &state, (reached, confirmed)).await?;
                (confirmed, "")
            } else {
                (reached, id.as_str())
            };
            if before.counts && reached > context.acked && !id.is_empty() {
                is_the_log_s(settings, context, reached, id).await?;
            }
            marks.push(Seq(reached));
            if before.counts {
                all.alone.extend(events.as_chunks::<2>().0.iter().filter_map(|pair| pair[0].parse().ok().map(Seq)));
            }
        }
        if before.counts {
            all.lanes.push(FormerLaneWatermarks::new(before.split.clone(), marks).with_gaps(passed));
        }
    }
    Ok(all)
}

/// A lane of an earlier split has lost something: where the configuration accepts that, the server remembers from here on what the
/// file knows of.
async fn go_on_without(
    settings: &Settings,
    context: &SinkContext,
    connection: &mut (impl ConnectionLike + Send),
    state: &str,
    (reached, confirmed): (i64, i64),
) -> Result<(), Unavailable> {
    on_loss(settings, context, confirmed, &lost(settings, state, confirmed, Some(reached))).await?;
    let written = cmd("HSET").arg(state).arg("seq").arg(confirmed).arg("id").arg("").exec_async(connection).await;
    written.map_err(|e| unavailable(&settings.shown, &e))
}

/// Records that the events up to `confirmed` may be lost, and fails unless the configuration accepts that.
pub(super) async fn on_loss(
    settings: &Settings,
    context: &SinkContext,
    confirmed: i64,
    cause: &str,
) -> Result<(), Unavailable> {
    loss::record(context, Seq(confirmed)).await?;
    if settings.on_loss == OnLoss::Stop {
        return Err(loss::stopped(context, StopReason::DestinationBehind, cause, after_loss(context)));
    }
    tracing::warn!(destination = %context.destination, "resuming without the lost entries: {cause}");
    Ok(())
}

fn after_loss(context: &SinkContext) -> Hint {
    hint!(
        "Restore its data, run `litepost rewind {} --to SEQ --reapply` with the first missing event, or set \
         on_loss = \"continue\" to resume without the lost entries",
        context.destination
    )
}

/// Describes a server that remembers less than it has confirmed.
pub(super) fn lost(settings: &Settings, state: &str, confirmed: i64, remembered: Option<i64>) -> String {
    let remembers = remembered.map_or("no position".into(), |reached| format!("position {reached}"));
    let other_cause = if settings.servers.expose().has_database_option {
        ". Or the events are in database 0, where a relay that ignored the URL's `db` has put them; remove `db` to stay there"
    } else {
        ""
    };
    format!(
        "{}: the server has lost data: it acknowledged events up to position {confirmed}, but now records \
         {remembers} ({state}). It may have been failed over, restored, flushed or replaced{other_cause}",
        settings.shown
    )
}

/// What the server remembers must stand in the log as it was added.
async fn is_the_log_s(settings: &Settings, context: &SinkContext, seq: i64, id: &str) -> Result<(), Unavailable> {
    if !context.log.is_available() {
        return Ok(());
    }
    let found = match context.log.event(Seq(seq)).await {
        Ok(Some(event)) if *event.id == *id => return Ok(()),
        // What is settled may be pruned.
        Ok(None) if seq <= context.acked || context.log.continues_after(Seq(seq)).await => return Ok(()),
        Ok(Some(_)) => "the log has a different event at that position",
        Ok(None) => "the log ends before that position",
        Err(e) => return Err(unreadable(&e)),
    };
    if let Some(lost) = recovery::lost_in_failover(context, seq) {
        return Err(lost);
    }
    Err(Unavailable::stopped(
        StopReason::OutboxBehind,
        &format!(
            "{}: the server records position {seq} of this outbox {} as added, but {found}: the \
             outbox was restored from a backup or copied",
            settings.shown,
            recovery::dispute(context, context.epoch)
        ),
        hint!(
            "Put the original back, or run `litepost adopt` to deliver this copy's pending events (duplicates are \
             possible). Add --in-place if the outbox was restored in place"
        ),
    ))
}

/// Behind what was added: waits for the replicas, when that is wanted.
pub(super) fn push_wait(settings: &Settings, pipeline: &mut Pipeline) {
    if settings.replicas > 0 {
        // Half the time for an answer: that this one takes too long must still be said.
        pipeline.cmd("WAIT").arg(settings.replicas).arg((settings.timeout / 2).as_millis().to_string());
    }
}

/// Takes the answer to [`push_wait`] off the replies.
pub(super) fn take_wait(settings: &Settings, replies: &mut Vec<Value>) -> Result<(), Unavailable> {
    let Settings { replicas, shown, .. } = settings;
    if *replicas == 0 {
        return Ok(());
    }
    let have = match replies.pop() {
        Some(Value::Int(have)) if have >= i64::from(*replicas) => return Ok(()),
        Some(Value::Int(have)) => have.to_string(),
        other => format!("an unknown number ({other:.80?})"),
    };
    let message = format!("{shown}: {have} of {replicas} replicas have the batch; it will be resent");
    Err(Unavailable::new(UnavailableKind::Server, message))
}

/// Another relay holds the lane, or the scripts' token 0 says that its state is gone.
pub(super) fn fenced(context: &SinkContext, token: &str) -> Unavailable {
    let (lane, ours) = (context.lane.index, context.token);
    if token == "0" {
        let message = format!("the server no longer has the state of lane {lane}; it may have been flushed");
        return Unavailable::new(UnavailableKind::Server, message);
    }
    let message =
        format!("another relay has taken over lane {lane} (its fencing token is {token}, this relay's is {ours})");
    Unavailable::new(UnavailableKind::Fenced, message)
}

pub(super) fn strange(settings: &Settings, answer: &[String]) -> Unavailable {
    let message = format!("{}: the lane's state was changed outside litepost: {answer:.80?}", settings.shown);
    Unavailable::new(UnavailableKind::Server, message)
}

/// Why the server cannot be used.
pub(super) fn unavailable(shown: &str, error: &RedisError) -> Unavailable {
    let kind = match error.kind() {
        _ if error.is_timeout() => UnavailableKind::Timeout,
        ErrorKind::AuthenticationFailed | ErrorKind::Server(ServerErrorKind::NoPerm) => UnavailableKind::Denied,
        ErrorKind::Io => UnavailableKind::Connect,
        ErrorKind::Server(
            ServerErrorKind::BusyLoading
            | ServerErrorKind::ReadOnly
            | ServerErrorKind::MasterDown
            | ServerErrorKind::ClusterDown
            | ServerErrorKind::TryAgain
            | ServerErrorKind::NoScript,
        ) => UnavailableKind::Busy,
        _ if matches!(error.code(), Some("NOAUTH" | "WRONGPASS")) => UnavailableKind::Denied,
        _ if error.is_connection_dropped() => UnavailableKind::Connect,
        _ => UnavailableKind::Server,
    };
    let context = if error.kind() == ErrorKind::AuthenticationFailed { "authentication failed: " } else { "" };
    Unavailable::new(kind, litepost_connect::tls::explained(&format!("{shown}: {context}{error}")))
}
