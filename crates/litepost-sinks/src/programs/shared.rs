//! One program for all tables and lanes of a destination.
//!
//! A task owns the program and joins the deliveries that are queued into one batch. Invariant: a delivery that times
//! out neither ends the program nor interrupts the batch, and the next batch is sent only after this one was answered.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use litepost_core::{EventRef, Ordering, Outcome, Unavailable, UnavailableKind};
use litepost_engine::table_gate::TableGate;
use tokio::sync::{mpsc, oneshot};

use super::process::RunningProgram;
use super::{LaunchSpec, wire};
use crate::clock;
use crate::sink::{Batch, Sink, SinkContext, SinkFactory};

/// How long the program may take to answer the hello.
const START_WITHIN: Duration = Duration::from_secs(120);
/// After an outage this long the program is restarted: a writer may connect only in its constructor.
const RESTART_AFTER: Duration = Duration::from_secs(30);
/// The longest wait for other lanes to join a batch.
const LINGER_MAX: Duration = Duration::from_millis(50);

type BatchOutcomes = Result<Vec<Outcome>, Unavailable>;

/// A delivery; without events, a request to start the program.
struct ProgramRequest {
    origin: Arc<str>,
    events: Vec<EventRef>,
    /// The earlier tables that the host must not wait for, because their drain has finished.
    finished_tables: Vec<String>,
    reply: oneshot::Sender<BatchOutcomes>,
}

/// The factory. The task ends when the factory and all its sinks are dropped.
pub(super) struct SharedProgram {
    launch: Arc<LaunchSpec>,
    joined_bytes: usize,
    reads_outbox: bool,
    /// The task's queue, and the ordering with which it was started.
    jobs: Mutex<Option<(mpsc::UnboundedSender<ProgramRequest>, Ordering)>>,
}

impl SharedProgram {
    /// Deliveries are joined up to `joined_bytes`. `reads_outbox` if the program can open the outbox's file.
    pub(super) fn new(launch: LaunchSpec, joined_bytes: usize, reads_outbox: bool) -> Self {
        Self { launch: Arc::new(launch), joined_bytes, reads_outbox, jobs: Mutex::new(None) }
    }

    /// The name under which the program remembers confirmed events. One that cannot look up rewinds gets a new name with
    /// each lease, since a rewind ends the lease.
    fn origin(&self, context: &SinkContext) -> Arc<str> {
        if self.reads_outbox {
            return Arc::clone(&context.origin);
        }
        format!("{}/{}/{}", context.origin, context.epoch, context.token).into()
    }

    /// The task's queue. Starts the task unless it runs.
    fn jobs(&self, context: &SinkContext) -> mpsc::UnboundedSender<ProgramRequest> {
        let mut known = self.jobs.lock().unwrap_or_else(PoisonError::into_inner);
        // Without the outbox's file, the program has no journal and relies on the ordering.
        if let Some((jobs, ordering)) = known.as_ref()
            && !jobs.is_closed()
            && (self.reads_outbox || *ordering == context.ordering)
        {
            return jobs.clone();
        }
        let (jobs, queue) = mpsc::unbounded_channel();
        let owner = SharedProgramTask {
            launch: Arc::clone(&self.launch),
            destination: Arc::clone(&context.destination),
            hello: wire::writer_hello(&self.launch, context),
            program: None,
            batch: 0,
            failing_since: None,
        };
        tokio::spawn(owner.run(queue, self.joined_bytes));
        *known = Some((jobs.clone(), context.ordering));
        jobs
    }
}

impl SinkFactory for SharedProgram {
    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async move {
            let handle = SharedProgramSink {
                jobs: self.jobs(context),
                origin: self.origin(context),
                table_gate: context.table_gate(),
            };
            handle.ask(Vec::new()).await?;
            Ok(Box::new(handle) as Box<dyn Sink>)
        })
    }

    /// The host sends the tables of a `db_dir` in their configured order.
    fn orders_lanes(&self) -> bool {
        true
    }
}

/// A lane's access to the program.
struct SharedProgramSink {
    jobs: mpsc::UnboundedSender<ProgramRequest>,
    origin: Arc<str>,
    table_gate: Option<Arc<dyn TableGate>>,
}

impl SharedProgramSink {
    async fn ask(&self, events: Vec<EventRef>) -> BatchOutcomes {
        let (reply, answer) = oneshot::channel();
        let finished_tables = self.table_gate.as_ref().map(|gate| gate.finished_tables()).unwrap_or_default();
        // A job that cannot be queued is dropped with its `reply`.
        let _ = self.jobs.send(ProgramRequest { origin: Arc::clone(&self.origin), events, finished_tables, reply });
        answer.await.unwrap_or_else(|_| Err(Unavailable::new(UnavailableKind::Connect, "the writer has stopped")))
    }
}

impl Sink for SharedProgramSink {
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(async move {
            let answer = self.ask(batch.events.clone()).await;
            answer.unwrap_or_else(|trouble| vec![Outcome::Unavailable(trouble); batch.events.len()])
        })
    }
}

struct SharedProgramTask {
    launch: Arc<LaunchSpec>,
    destination: Arc<str>,
    hello: Vec<u8>,
    program: Option<RunningProgram>,
    batch: u64,
    failing_since: Option<Instant>,
}

impl SharedProgramTask {
    async fn run(mut self, mut queue: mpsc::UnboundedReceiver<ProgramRequest>, joined_bytes: usize) {
        let mut linger = Duration::ZERO;
        while let Some(first) = queue.recv().await {
            let mut jobs = vec![first];
            if linger >= Duration::from_millis(1) {
                let _ = tokio::time::timeout(linger, gather(&mut queue, &mut jobs)).await;
            }
            jobs.extend(std::iter::from_fn(|| queue.try_recv().ok()));
            while !jobs.is_empty() {
                let rest = jobs.split_off(fitting(&jobs, joined_bytes));
                let began = clock::instant();
                self.serve(jobs).await;
                linger = (clock::instant().duration_since(began) / 10).min(LINGER_MAX);
                jobs = rest;
            }
        }
        self.stop().await;
    }

    async fn serve(&mut self, mut jobs: Vec<ProgramRequest>) {
        jobs.retain(|job| !job.reply.is_closed());
        if jobs.is_empty() {
            return;
        }
        let mut answer = self.exchange(&jobs).await.map(Vec::into_iter);
        for job in jobs {
            let own = answer.as_mut().map(|outcomes| outcomes.take(job.events.len()).collect());
            // The lane may have timed out. The host answers from its journal when the events come again.
            let _ = job.reply.send(own.map_err(|trouble| trouble.clone()));
        }
        if self.failing_since.is_some_and(|since| clock::instant().duration_since(since) >= RESTART_AFTER) {
            self.stop().await;
        }
    }

    /// The outcomes of all jobs, in order. A program that fails is dropped, which closes its stdin.
    async fn exchange(&mut self, jobs: &[ProgramRequest]) -> BatchOutcomes {
        let mut program = match self.program.take() {
            Some(program) => program,
            None => self.start().await?,
        };
        let count = jobs.iter().map(|job| job.events.len()).sum();
        let mut outcomes = Vec::new();
        if count > 0 {
            self.batch += 1;
            let parts: Vec<_> = jobs.iter().map(|job| (&*job.origin, job.events.as_slice())).collect();
            let finished_tables: Vec<_> = jobs.iter().map(|job| job.finished_tables.as_slice()).collect();
            let answer = program.ask(&wire::joined(self.batch, &parts, &finished_tables)).await?;
            outcomes = wire::outcomes(&answer, self.batch, count)
                .map_err(|why| Unavailable::new(UnavailableKind::Server, program.blame(&why)))?;
            let is_outage = outcomes.iter().all(|outcome| matches!(outcome, Outcome::Unavailable(_)));
            self.failing_since = is_outage.then(|| self.failing_since.unwrap_or_else(clock::instant));
        }
        self.program = Some(program);
        Ok(outcomes)
    }

    async fn start(&mut self) -> Result<RunningProgram, Unavailable> {
        (self.batch, self.failing_since) = (0, None);
        let mut program = RunningProgram::start(&self.launch, &self.destination)?;
        let Ok(greeted) = tokio::time::timeout(START_WITHIN, program.hello(&self.hello)).await else {
            program.close().await;
            return Err(Unavailable::new(UnavailableKind::Timeout, program.blame("did not start in time")));
        };
        greeted.map(|_| program)
    }

    async fn stop(&mut self) {
        if let Some(mut program) = self.program.take() {
            program.close().await;
        }
    }
}

/// Waits until every lane has a job, which saves calls of a slow writer. Each lane holds a sender, and so does the factory.
async fn gather(queue: &mut mpsc::UnboundedReceiver<ProgramRequest>, jobs: &mut Vec<ProgramRequest>) {
    while jobs.len() + 1 < queue.sender_strong_count() {
        let Some(job) = queue.recv().await else { return };
        jobs.push(job);
    }
}

/// How many of the first jobs fit into `bytes`; at least one.
fn fitting(jobs: &[ProgramRequest], bytes: usize) -> usize {
    let mut total = 0;
    let fits = |job: &&ProgramRequest| {
        total += job.events.iter().map(|event| event.weight()).sum::<usize>();
        total <= bytes
    };
    jobs.iter().take_while(fits).count().max(1)
}
