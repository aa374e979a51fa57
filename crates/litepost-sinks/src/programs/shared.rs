//! One program for all tables and lanes of a destination.
//!
//! A task owns the program and joins the deliveries that are queued into one batch. Invariant: a delivery that times
//! out neither ends the program nor interrupts the batch, and the next batch is sent only after this one was answered.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use litepost_core::pipeline::DeliveryOrder;
use litepost_core::{EventRef, Ordering, Outcome, Unavailable, UnavailableKind};
use litepost_engine::sink::SinkCapabilities;
use litepost_engine::table_gate::TableGate;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::process::RunningProgram;
use super::unreceived::UnreceivedOutcomes;
use super::wire::PartDetails;
use super::{LaunchSpec, wire};
use crate::clock;
use crate::sink::{Batch, Sink, SinkContext, SinkFactory};

/// How long the program may take to answer the hello.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// After an outage this long the program is restarted: a writer may connect only in its constructor.
const RESTART_AFTER_OUTAGE: Duration = Duration::from_secs(30);
/// The longest wait for other lanes to join a batch.
const LINGER_MAX: Duration = Duration::from_millis(50);

type BatchOutcomes = Result<Vec<Outcome>, Unavailable>;

/// A delivery; without events, a request to start the program.
struct ProgramRequest {
    origin: Arc<str>,
    events: Vec<EventRef>,
    /// The earlier tables that the host must not wait for, because their drain has finished.
    finished_tables: Vec<String>,
    details: PartDetails,
    reply: oneshot::Sender<BatchOutcomes>,
}

/// The factory. The task ends when the factory and all its sinks are dropped.
pub(super) struct SharedProgram {
    launch: Arc<LaunchSpec>,
    max_joined_bytes: usize,
    reads_outbox: bool,
    /// The task's queue.
    running_task: Mutex<Option<mpsc::UnboundedSender<ProgramRequest>>>,
}

impl SharedProgram {
    /// Deliveries are joined up to `max_joined_bytes`. `reads_outbox` is whether the program can open the outbox file.
    pub(super) fn new(launch: LaunchSpec, max_joined_bytes: usize, reads_outbox: bool) -> Self {
        Self { launch: Arc::new(launch), max_joined_bytes, reads_outbox, running_task: Mutex::new(None) }
    }

    /// The name under which the program remembers confirmed events. One that cannot look up rewinds gets a new name with
    /// each lease, since a rewind ends the lease.
    fn origin(&self, context: &SinkContext) -> Arc<str> {
        if self.reads_outbox {
            return Arc::clone(&context.origin);
        }
        format!("{}/{}/{}", context.origin, context.epoch, context.token).into()
    }

    /// The queue of the task that owns the program. Starts a task unless one runs.
    fn request_sender(&self, context: &SinkContext) -> mpsc::UnboundedSender<ProgramRequest> {
        let mut running_task = self.running_task.lock();
        if let Some(request_sender) = running_task.as_ref().filter(|sender| !sender.is_closed()) {
            return request_sender.clone();
        }

        let (request_sender, queue) = mpsc::unbounded_channel();
        let task = SharedProgramTask {
            launch: Arc::clone(&self.launch),
            destination: Arc::clone(&context.destination),
            hello: wire::hello(&self.launch, context),
            program: None,
            batch_number: 0,
            failing_since: None,
            unreceived: (!self.reads_outbox).then(UnreceivedOutcomes::default),
        };
        tokio::spawn(task.run(queue, self.max_joined_bytes));

        *running_task = Some(request_sender.clone());
        request_sender
    }
}

impl SinkFactory for SharedProgram {
    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async move {
            let sink = SharedProgramSink {
                request_sender: self.request_sender(context),
                origin: self.origin(context),
                ordering: context.ordering,
                table_gate: context.table_gate.clone(),
            };

            // A request without events only starts the program.
            sink.submit_events(Vec::new(), PartDetails::default()).await?;
            Ok(Box::new(sink) as Box<dyn Sink>)
        })
    }

    fn capabilities(&self) -> SinkCapabilities {
        // The host sends the tables of a `db_dir` in their configured order.
        SinkCapabilities { orders_lanes: true, ..SinkCapabilities::default() }
    }
}

/// A lane's access to the program.
struct SharedProgramSink {
    request_sender: mpsc::UnboundedSender<ProgramRequest>,
    origin: Arc<str>,
    ordering: Ordering,
    table_gate: Option<Arc<dyn TableGate>>,
}

impl SharedProgramSink {
    /// Queues `events` for the task that owns the program, and waits for the outcomes of the first ones.
    async fn submit_events(&self, events: Vec<EventRef>, details: PartDetails) -> BatchOutcomes {
        let (reply, reply_receiver) = oneshot::channel();
        // The tables of a `db_dir` are delivered in order. The program must not wait for those that have drained.
        let finished_tables = self.table_gate.as_ref().map_or_default(|gate| gate.finished_tables());

        // A request that cannot be queued is dropped with its `reply`.
        let _ = self.request_sender.send(ProgramRequest {
            origin: Arc::clone(&self.origin),
            events,
            finished_tables,
            details,
            reply,
        });
        reply_receiver
            .await
            .unwrap_or_else(|_| Err(Unavailable::new(UnavailableKind::Connect, "the writer has stopped")))
    }
}

impl Sink for SharedProgramSink {
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(async move {
            let appended_events = batch.events.iter().filter(|event| event.only_for.is_some());
            let details = PartDetails {
                ordering: self.ordering.as_str(),
                out_of_order: batch.order == DeliveryOrder::OutOfOrder,
                appended: appended_events.map(|event| event.seq).collect(),
            };

            let result = self.submit_events(batch.events.clone(), details).await;
            let mut outcomes = result.unwrap_or_else(|outage| vec![Outcome::Unavailable(outage); batch.events.len()]);
            outcomes.resize(batch.events.len(), Outcome::Deferred);
            outcomes
        })
    }
}

struct SharedProgramTask {
    launch: Arc<LaunchSpec>,
    destination: Arc<str>,
    hello: Vec<u8>,
    program: Option<RunningProgram>,
    batch_number: u64,
    failing_since: Option<Instant>,
    /// `None` if the program has a journal on disk, from which it answers when the events come again.
    unreceived: Option<UnreceivedOutcomes>,
}

impl SharedProgramTask {
    /// Joins queued requests into batches and sends them one by one, until the queue closes.
    async fn run(mut self, mut queue: mpsc::UnboundedReceiver<ProgramRequest>, max_joined_bytes: usize) {
        // How long to wait for other lanes to join a batch: a tenth of the time that the last batch took.
        let mut linger = Duration::ZERO;
        while let Some(first_request) = queue.recv().await {
            let mut requests = vec![first_request];
            if linger >= Duration::from_millis(1) {
                let _ = tokio::time::timeout(linger, gather_requests(&mut queue, &mut requests)).await;
            }
            requests.extend(std::iter::from_fn(|| queue.try_recv().ok()));

            while !requests.is_empty() {
                let remaining_requests = requests.split_off(count_fitting_requests(&requests, max_joined_bytes));
                let started_at = clock::instant();
                self.serve_requests(requests).await;
                linger = (clock::instant().duration_since(started_at) / 10).min(LINGER_MAX);
                requests = remaining_requests;
            }
        }

        self.stop_program().await;
    }

    /// Sends the requests whose lanes still wait as one batch, and gives each its share of the outcomes.
    async fn serve_requests(&mut self, mut requests: Vec<ProgramRequest>) {
        requests.retain(|request| !request.reply.is_closed());
        let requests: Vec<_> = requests.into_iter().filter_map(|request| self.answer_unreceived(request)).collect();
        if requests.is_empty() {
            return;
        }

        let mut batch_result = self.send_joined_batch(&requests).await.map(Vec::into_iter);
        for request in requests {
            let request_outcomes = batch_result.as_mut().map(|outcomes| outcomes.take(request.events.len()).collect());
            self.reply(request, request_outcomes.map_err(|outage| outage.clone()));
        }

        // A writer may connect only in its constructor, so stop it after a long outage. The next batch restarts it.
        if self.failing_since.is_some_and(|since| clock::instant().duration_since(since) >= RESTART_AFTER_OUTAGE) {
            self.stop_program().await;
        }
    }

    /// Answers a request that begins with events whose outcomes are kept. Any other is returned, cut before such an event.
    fn answer_unreceived(&mut self, mut request: ProgramRequest) -> Option<ProgramRequest> {
        let Some(unreceived) = &mut self.unreceived else { return Some(request) };

        let outcomes = unreceived.take_leading(&request.origin, &request.events);
        if outcomes.is_empty() {
            request.events.truncate(unreceived.count_unknown(&request.origin, &request.events));
            return Some(request);
        }
        self.reply(request, Ok(outcomes));
        None
    }

    /// Sends the outcomes to the request's lane, which may have timed out.
    fn reply(&mut self, request: ProgramRequest, outcomes: BatchOutcomes) {
        if let Err(Ok(outcomes)) = request.reply.send(outcomes)
            && let Some(unreceived) = &mut self.unreceived
        {
            unreceived.keep(&request.origin, &request.events, outcomes);
        }
    }

    /// The outcomes of all requests, in order. A program that fails is dropped, which closes its stdin.
    async fn send_joined_batch(&mut self, requests: &[ProgramRequest]) -> BatchOutcomes {
        let mut program = match self.program.take() {
            Some(program) => program,
            None => self.start_program().await?,
        };

        let event_count = requests.iter().map(|request| request.events.len()).sum();
        let mut outcomes = Vec::new();
        if event_count > 0 {
            self.batch_number += 1;
            let parts: Vec<_> = requests.iter().map(|request| (&*request.origin, request.events.as_slice())).collect();
            // Each request names the earlier tables of its `db_dir` that the program must not wait for.
            let finished_tables: Vec<_> = requests.iter().map(|request| request.finished_tables.as_slice()).collect();
            let details: Vec<_> = requests.iter().map(|request| &request.details).collect();
            let answer = program.ask(&wire::joined(self.batch_number, &parts, &finished_tables, &details)).await?;
            // `blame` adds the program's name and the last line of its stderr.
            outcomes = wire::outcomes(&answer, self.batch_number, event_count)
                .map_err(|reason| Unavailable::new(UnavailableKind::Server, program.blame(&reason.to_string())))?;

            let is_outage = outcomes.iter().all(|outcome| matches!(outcome, Outcome::Unavailable(_)));
            self.failing_since = is_outage.then(|| self.failing_since.unwrap_or_else(clock::instant));
        }

        self.program = Some(program);
        Ok(outcomes)
    }

    /// Starts the program, and waits for its answer to the `hello` line.
    async fn start_program(&mut self) -> Result<RunningProgram, Unavailable> {
        self.batch_number = 0;
        self.failing_since = None;

        let mut program = RunningProgram::start(&self.launch, &self.destination)?;
        let Ok(handshake) = tokio::time::timeout(START_TIMEOUT, program.hello(&self.hello)).await else {
            program.close().await;
            return Err(Unavailable::new(UnavailableKind::Timeout, program.blame("did not start in time")));
        };
        handshake.map(|_| program)
    }

    async fn stop_program(&mut self) {
        if let Some(mut program) = self.program.take() {
            program.close().await;
        }
    }
}

/// Waits until every lane has a request, which saves calls of a slow writer. Each lane holds a sender, and so does the
/// factory.
async fn gather_requests(queue: &mut mpsc::UnboundedReceiver<ProgramRequest>, requests: &mut Vec<ProgramRequest>) {
    while requests.len() + 1 < queue.sender_strong_count() {
        let Some(request) = queue.recv().await else { return };
        requests.push(request);
    }
}

/// How many of the first requests fit into `max_bytes`; at least one.
fn count_fitting_requests(requests: &[ProgramRequest], max_bytes: usize) -> usize {
    let mut total_bytes = 0;
    let fits = |request: &&ProgramRequest| {
        total_bytes += request.events.iter().map(|event| event.weight()).sum::<usize>();
        total_bytes <= max_bytes
    };
    requests.iter().take_while(fits).count().max(1)
}
