//! How a lane's deliveries reach its destination: through the table gate, the sink's expressions, the rate limit and the connection.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use litepost_core::pipeline::{Delivery, LaneHealth};
use litepost_core::{Outcome, Pipeline, Seq, Unavailable, UnavailableKind};
use tokio_util::sync::CancellationToken;

use super::notices::OutageReporter;
use super::{InitialLaneState, LaneTask};
use crate::rate::RateLimit;
use crate::reader::{EpochIdentity, ReadError, ReaderHandle};
use crate::sink::{PerEventSettings, SinkContext, SinkFactory};
use crate::slot::{self, DeliveryResult, OpenedSink, SinkCall, SlotConnection};
use crate::table_gate::TableGate;
use crate::transform::{LaneTransform, RepeatedEvents, WithheldEvents};
use crate::verdicts::InheritedVerdicts;
use crate::writer::WriterHandle;

/// Marks a destination whose deliveries are single calls, which can be withdrawn until they begin.
#[derive(Clone)]
pub(super) struct CallSettings {
    pub(super) outbox: Arc<str>,
    /// See [`PerEventSettings::limits_time`].
    pub(super) limits_time: bool,
}

impl CallSettings {
    pub(super) fn call_for(&self, delivery: &Delivery, pipeline: &Pipeline, stopping: &CancellationToken) -> SinkCall {
        SinkCall {
            outbox: Arc::clone(&self.outbox),
            attempt: pipeline.attempt_of(delivery),
            retries: pipeline.retries_in(delivery),
            limits_time: self.limits_time,
            stopping: stopping.clone(),
        }
    }
}

/// Tells the pipeline how the destination takes events. Returns the number of connections.
pub(super) fn configure(task: &LaneTask, pipeline: &mut Pipeline) -> (usize, Option<CallSettings>) {
    let (mut connections, mut calls) = (task.config.concurrency.max(1), None);
    let outbox = task.outbox.store().id().into();
    if let Some(PerEventSettings { parallel, limits_time }) = task.factory.per_event() {
        connections *= parallel.min(task.batch_events).max(1);
        pipeline.dispatch_per_event(connections);
        calls = Some(CallSettings { outbox, limits_time });
    } else if task.factory.extra_settings().calls_with_batches {
        pipeline.bisect_failed_batches(i64::try_from(task.deadline.as_millis()).unwrap_or(i64::MAX));
        calls = Some(CallSettings { outbox, limits_time: true });
    } else if task.factory.extra_settings().is_sql_server {
        pipeline.retry_in_turns();
    }
    if task.factory.orders_lanes() {
        pipeline.allow_deferring();
    }
    // A replica reads its own rows, and a handler's timeout does not indicate a slow network.
    if task.factory.is_long_running() || calls.as_ref().is_some_and(|calls| calls.limits_time) {
        pipeline.ignore_congestion();
    }
    (connections, calls)
}

/// Publishes the lane's progress at its table gate. Later tables log its error too, so the payload is masked.
pub(super) fn report_to_later_tables(task: &LaneTask, pipeline: &Pipeline, notices: &OutageReporter) {
    let Some(gate) = &task.table_gate else { return };

    let outage = match pipeline.health() {
        LaneHealth::Open { kind, error, .. } => Some(Unavailable::new(*kind, notices.masked(error))),
        LaneHealth::HalfOpen { error } => Some(Unavailable::new(UnavailableKind::Server, notices.masked(error))),
        LaneHealth::Closed | LaneHealth::Stalled { .. } => None,
    };
    gate.report_progress(pipeline.acked(), outage);
}

/// The lane's [`LaneTransform`], if its sink has or once had a `where` or `body`.
pub(super) fn screen(task: &LaneTask, standing: &InitialLaneState) -> Option<LaneTransform> {
    let transform = task.factory.extra_settings().transform;
    let inherited = standing
        .has_left_out
        .then(|| InheritedVerdicts::new(task.writer.clone(), Arc::clone(&standing.state_name), task.config.watermark));
    (transform.is_some() || inherited.is_some())
        .then(|| LaneTransform::new(transform, &task.config, standing.head, inherited))
}

/// Yields a new connection, and the end of the log after it was made.
pub(super) type ConnectFuture = BoxFuture<'static, (OpenedSink, Result<Seq, ReadError>)>;

/// Connects, and asks the destination what it has applied. `is_fresh` means that the settled positions in `context` are current.
pub(super) fn open(
    task: &LaneTask,
    identity: &EpochIdentity,
    mut context: SinkContext,
    is_fresh: bool,
) -> ConnectFuture {
    let (factory, deadline) = (Arc::clone(&task.factory), task.deadline);
    let (reader, writer) = (task.reader.of(identity), task.writer.clone());
    let connecting = factory.is_long_running().then(|| task.coverage.connecting_replica());
    let open = async move {
        if !is_fresh && slot::asks_what_is_settled(&*factory) {
            slot::look_up_settled(&mut context, &writer, &reader).await;
        }
        let opened = slot::open_for_delivery(factory, context, deadline).await;
        (opened, reader.head().await)
    };
    open.inspect(move |_| drop(connecting)).boxed()
}

/// Everything that a delivery needs, so that it borrows nothing from its lane.
pub(super) struct DeliveryTask {
    pub(super) connection: SlotConnection,
    pub(super) factory: Arc<dyn SinkFactory>,
    pub(super) context: Arc<SinkContext>,
    pub(super) deadline: Duration,
    /// Set if a new connection must first learn what is settled.
    pub(super) outbox: Option<Box<(WriterHandle, ReaderHandle)>>,
    pub(super) screen: Option<LaneTransform>,
    pub(super) rate: Option<Arc<RateLimit>>,
    pub(super) call: Option<SinkCall>,
}

impl DeliveryTask {
    /// `stopping` ends a wait for earlier tables.
    pub(super) fn start(
        self,
        delivery: Delivery,
        stopping: &CancellationToken,
    ) -> BoxFuture<'static, (DeliveryResult, WithheldEvents)> {
        match self.context.table_gate() {
            Some(gate) => self.run_admitted(delivery, gate, stopping.clone()).boxed(),
            None => self.run(delivery).boxed(),
        }
    }

    /// Sends the events that the gate admits, and defers the rest.
    async fn run_admitted(
        self,
        mut delivery: Delivery,
        gate: Arc<dyn TableGate>,
        stopping: CancellationToken,
    ) -> (DeliveryResult, WithheldEvents) {
        let offered = delivery.events.len();
        let (admitted, unsent_outcome) = match gate.admit(&delivery.events, &stopping).await {
            Ok(admitted) => (admitted, Outcome::Deferred),
            Err(outage) => (0, Outcome::Unavailable(outage)),
        };
        if admitted < offered {
            delivery.events.truncate(admitted);
            delivery.upcoming = Arc::default();
        }

        let (mut result, withheld) = self.run(delivery).await;
        if unsent_outcome != Outcome::Deferred {
            // The outage has probably broken this connection too.
            result.connection = None;
        }
        result.outcomes.extend(std::iter::repeat_n(unsent_outcome, offered - admitted));
        (result, withheld)
    }

    /// The answer has the outcomes of the events that were sent. Rare steps are boxed, which keeps the future of each event small.
    async fn run(mut self, mut delivery: Delivery) -> (DeliveryResult, WithheldEvents) {
        let screened = match self.screen.take().filter(|screen| screen.affects(&delivery)) {
            Some(screen) => {
                let (slot, id, count) = (delivery.slot, delivery.id, delivery.events.len());
                match self.apply(&screen, &mut delivery).boxed().await {
                    Ok(screened) => screened,
                    Err(mut trouble) => {
                        trouble.shorten();
                        let outcomes = vec![Outcome::Unavailable(trouble.unsent()); count];
                        return (
                            DeliveryResult { slot, connection: None, id, outcomes, reached: None },
                            WithheldEvents::default(),
                        );
                    }
                }
            }
            None => WithheldEvents::default(),
        };
        let (count, connection, call) = (delivery.events.len(), self.connection, self.call.as_ref());
        if count == 0 {
            // A long run of such deliveries must let the lane save its progress and renew its lease.
            tokio::task::coop::consume_budget().await;
            let Delivery { slot, id, .. } = delivery;
            return (DeliveryResult { slot, connection, id, outcomes: Vec::new(), reached: None }, screened);
        }
        match (self.rate, call) {
            (Some(rate), Some(call)) => _ = call.stopping.run_until_cancelled(rate.pass(count)).boxed().await,
            (Some(rate), None) => rate.pass(count).boxed().await,
            (None, _) => {}
        }
        if let Some((writer, reader)) = self.outbox.as_deref() {
            slot::look_up_settled(Arc::make_mut(&mut self.context), writer, reader).boxed().await;
        }
        (slot::deliver(connection, &*self.factory, &self.context, delivery, self.deadline, call).await, screened)
    }

    /// Screens the delivery, and records the left-out events that it would pass. See [`crate::verdicts`].
    async fn apply(&mut self, screen: &LaneTransform, delivery: &mut Delivery) -> Result<WithheldEvents, Unavailable> {
        let repeats = self.repeats(screen, delivery).await?;
        let screened = screen.apply(delivery, repeats).await;
        let (extra, sent) = (&self.context.log.context, &delivery.events);
        let must_record = extra.unrecorded.with_verdicts(|verdicts| {
            verdicts.add(sent.iter().map(|event| event.seq), false);
            for (seq, group) in screened.left_out() {
                verdicts.add_to_group(seq, group);
            }
            // Ahead of a watermark, a selected event can also withdraw an inherited verdict.
            (screen.has_watermark && !sent.is_empty())
                || verdicts.holds_any(sent.iter().map(|event| screen.group(event)))
        });
        if must_record && let (Some(writer), Some(lease)) = (&extra.writer, extra.lease.clone()) {
            let unrecorded = extra.unrecorded.clone();
            writer.call(move |store| unrecorded.record(store, &lease)).await.map_err(|error| no_record(&error))?;
        }
        Ok(screened)
    }

    async fn repeats(&mut self, screen: &LaneTransform, delivery: &Delivery) -> Result<RepeatedEvents, Unavailable> {
        if !screen.may_have_repeats(delivery) {
            return Ok(RepeatedEvents::default());
        }
        let left_out = match &screen.inherited {
            Some(inherited) => inherited.left_out(&delivery.events).await.map_err(|error| no_record(&error))?,
            None => BTreeSet::new(),
        };
        if screen.has_watermark {
            return self.ask_destination(delivery, &left_out).boxed().await;
        }
        Ok(RepeatedEvents { left_out, ..RepeatedEvents::default() })
    }

    /// A destination with a watermark knows which events it has, and which of the `recorded` ones it has passed.
    async fn ask_destination(
        &mut self,
        delivery: &Delivery,
        recorded: &BTreeSet<Seq>,
    ) -> Result<RepeatedEvents, Unavailable> {
        if let Some((writer, reader)) = self.outbox.take().as_deref() {
            slot::look_up_settled(Arc::make_mut(&mut self.context), writer, reader).await;
        }
        let sink = slot::connect(self.connection.take(), &*self.factory, &self.context, self.deadline).await?;
        let sink = self.connection.insert(sink);
        let recorded: Vec<_> = delivery.events.iter().filter(|event| recorded.contains(&event.seq)).cloned().collect();
        let left_out = sink.has_passed(&recorded, delivery.order).await.into_iter().collect();
        Ok(RepeatedEvents {
            left_out,
            skipped: sink.skips(&delivery.events, delivery.order).await.into_iter().collect(),
        })
    }
}

fn no_record(error: &str) -> Unavailable {
    Unavailable::new(UnavailableKind::Busy, format!("the outbox's record of left-out events is unavailable: {error}"))
}
