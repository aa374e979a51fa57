//! One process that runs a handler, and its calls in flight.
//!
//! A task owns the process. Invariants: a call has an outcome only when it has ended or its process is dead, so a retry never
//! runs beside it; a retired process takes no new call, and ends after those that are still within their time. A
//! process that has had a timeout, or ends during a call, takes its process group with it.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use litepost_core::{Millis, Outcome, Rejection, TRACEBACK_MARK, Unavailable, split_traceback};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use super::process::RunningProgram;
use super::{LaunchSpec, wire};
use crate::platform::{signal_process_group, watch_process_group};
use crate::sink::SinkContext;

/// How long a cancelled call may take to clean up.
const CLEAN_UP_WITHIN: Duration = Duration::from_secs(5);

/// Tells the processes that their code is outdated.
static RELOADS: LazyLock<watch::Sender<()>> = LazyLock::new(watch::Sender::default);

/// Makes all handlers of this process use new processes for their next calls. Running calls continue.
pub fn reload_handlers() {
    RELOADS.send_replace(());
}

/// As [`reload_handlers`], after a long wait for SQLite's lock. A transaction that a finished call has left open ends with its process.
pub fn release_handler_locks() {
    if RELOADS.receiver_count() > 0 {
        tracing::warn!(
            "a database has been locked for a long time; replacing the handlers' processes after their running calls, in case a \
             job has left a transaction open"
        );
        reload_handlers();
    }
}

pub(super) enum CallReply {
    Outcome(Outcome),
    /// The process has ended before it got the call.
    Unsent,
    /// The process has ended during this call and others, any of which may be the cause.
    Interrupted,
}

enum HostRequest {
    Call {
        line: Vec<u8>,
        number: u64,
        reply: oneshot::Sender<CallReply>,
    },
    Cancel(u64),
    /// The call has ignored its cancellation.
    GiveUp(u64),
    Retire,
    Kill,
}

pub(super) struct HandlerProcess {
    requests: mpsc::UnboundedSender<HostRequest>,
    task: JoinHandle<()>,
    calls: AtomicU64,
    reloads: watch::Receiver<()>,
    is_retired: Arc<AtomicBool>,
    started: Instant,
    /// The wall time before its code was loaded.
    pub(super) launched_at: Millis,
    /// See [`wire::ProgramCapabilities::confirms_late_calls`].
    confirms_late_calls: bool,
    /// Whether the process knows [`wire::HANDLER_REVISION`].
    pub(super) is_current: bool,
    /// See [`wire::ProgramCapabilities::takes_lists`].
    pub(super) takes_lists: bool,
}

impl HandlerProcess {
    pub(super) async fn start(launch: &LaunchSpec, context: &SinkContext) -> Result<Self, Unavailable> {
        let (reloads, launched_at) = (RELOADS.subscribe(), litepost_engine::clock::wall());
        let mut program = RunningProgram::start(launch, &context.destination)?;
        let group = program.id();
        let wire::ProgramCapabilities { revision, confirms_late_calls, takes_lists, .. } =
            program.hello(&wire::hello(launch, context)).await?;
        let (is_current, started) = (revision >= wire::HANDLER_REVISION, crate::clock::instant());
        let (requests, inbox) = mpsc::unbounded_channel();
        let is_retired = Arc::new(AtomicBool::new(false));
        let owner = HandlerProcessTask {
            _watchdog: group.filter(|_| !is_current).and_then(watch_process_group),
            program,
            group,
            has_timed_out: false,
            calls: HashMap::new(),
            outgoing: VecDeque::new(),
            is_retired: Arc::clone(&is_retired),
        };
        let task = tokio::spawn(owner.run(inbox, reloads.clone()));
        Ok(Self {
            requests,
            task,
            calls: AtomicU64::new(0),
            reloads,
            is_retired,
            started,
            launched_at,
            confirms_late_calls,
            is_current,
            takes_lists,
        })
    }

    /// Whether it takes calls.
    pub(super) fn is_usable(&self) -> bool {
        !self.is_outdated() && !self.is_retired.load(Ordering::Relaxed) && !self.requests.is_closed()
    }

    /// Whether the process has ended by itself before it got a call.
    pub(super) fn has_failed_unused(&self) -> bool {
        !self.is_usable() && !self.is_outdated() && self.calls.load(Ordering::Relaxed) == 0
    }

    pub(super) fn is_outdated(&self) -> bool {
        self.reloads.has_changed().unwrap_or(false)
    }

    pub(super) fn age(&self) -> Duration {
        crate::clock::instant().duration_since(self.started)
    }

    /// Whether there has been more than one call.
    pub(super) fn was_used(&self) -> bool {
        self.calls.load(Ordering::Relaxed) > 1
    }

    pub(super) fn retire(&self) {
        if !self.is_retired.swap(true, Ordering::Relaxed) {
            self.send(HostRequest::Retire);
        }
    }

    /// Calls the handler, and cancels the call after `timeout`. Dropping the future kills the process.
    pub(super) async fn call(&self, argument: wire::CallArgument<'_>, origin: &str, timeout: Duration) -> CallReply {
        let number = self.calls.fetch_add(1, Ordering::Relaxed) + 1;
        let (reply, mut answer) = oneshot::channel();
        let kill = KillOnDrop(self);
        self.send(HostRequest::Call { line: wire::call(number, argument, origin), number, reply });
        let reply = match tokio::time::timeout(timeout, &mut answer).await {
            Ok(reply) => reply.unwrap_or(CallReply::Unsent),
            Err(_) => CallReply::Outcome(self.cancel(number, answer, timeout).await),
        };
        std::mem::forget(kill);
        reply
    }

    /// Retires the process. The call has failed even if it returns now, unless the process confirms it: it may have swallowed
    /// the cancellation without finishing its work.
    async fn cancel(&self, number: u64, mut answer: oneshot::Receiver<CallReply>, timeout: Duration) -> Outcome {
        let mut ended = None;
        if self.is_current {
            self.send(HostRequest::Cancel(number));
            ended = tokio::time::timeout(CLEAN_UP_WITHIN, &mut answer).await.ok();
        }
        let how = if ended.is_some() { "cancelled" } else { "killed" };
        let mut message = format!("the handler was {how} after {timeout:?}; raise `timeout` if it needs longer");
        match ended {
            Some(Ok(CallReply::Outcome(Outcome::Delivered))) if self.confirms_late_calls => return Outcome::Delivered,
            Some(Ok(CallReply::Outcome(Outcome::Rejected(rejection)))) => {
                message
                    .extend(split_traceback(&rejection.message).1.into_iter().flat_map(|text| [TRACEBACK_MARK, text]));
            }
            Some(_) => {}
            None => self.send(HostRequest::GiveUp(number)),
        }
        // The call's children may run until the process has ended.
        self.requests.closed().await;
        Outcome::Rejected(Rejection::new("timeout", message))
    }

    /// Lets the process end, and waits for it.
    pub(super) async fn close(self) {
        drop(self.requests);
        let _ = self.task.await;
    }

    fn send(&self, request: HostRequest) {
        // If the task has ended, a call is dropped with its `reply`.
        let _ = self.requests.send(request);
    }
}

/// A call that nobody waits for must not go on: another relay may be about to repeat it.
struct KillOnDrop<'a>(&'a HandlerProcess);

impl Drop for KillOnDrop<'_> {
    fn drop(&mut self) {
        self.0.send(HostRequest::Kill);
    }
}

struct PendingCall {
    reply: oneshot::Sender<CallReply>,
    is_given_up: bool,
}

struct HandlerProcessTask {
    /// The client packages' hosts end themselves if the relay crashes. Another program could finish its call after the repeat.
    _watchdog: Option<tokio::process::Child>,
    program: RunningProgram,
    group: Option<u32>,
    has_timed_out: bool,
    calls: HashMap<u64, PendingCall>,
    outgoing: VecDeque<u8>,
    is_retired: Arc<AtomicBool>,
}

/// Also runs when the relay stops at once.
impl Drop for HandlerProcessTask {
    fn drop(&mut self) {
        self.signal_children(true);
    }
}

impl HandlerProcessTask {
    /// `inbox` stays open until the process has ended.
    async fn run(mut self, mut inbox: mpsc::UnboundedReceiver<HostRequest>, reloads: watch::Receiver<()>) {
        let fault = self.serve(&mut inbox, reloads).await.err();
        self.is_retired.store(true, Ordering::Relaxed);
        if self.calls.is_empty() {
            // The host ignores this signal. Python would wait for its children before it exits.
            self.signal_children(false);
            self.program.close().await;
        }
        self.signal_children(true);
        self.group = None;
        self.program.kill().await;
        let only_cause = fault.filter(|_| self.calls.len() == 1);
        for (_, call) in self.calls.drain() {
            let reply =
                only_cause.clone().map_or(CallReply::Interrupted, |fault| CallReply::Outcome(Outcome::Rejected(fault)));
            let _ = call.reply.send(reply);
        }
    }

    /// After an orderly end, children are left alone, like those of any program.
    fn signal_children(&self, kill: bool) {
        if let Some(group) = self.group.filter(|_| self.has_timed_out || !self.calls.is_empty()) {
            signal_process_group(group, kill);
        }
    }

    /// Returns when the process is to end, or with its fault.
    async fn serve(
        &mut self,
        inbox: &mut mpsc::UnboundedReceiver<HostRequest>,
        mut reloads: watch::Receiver<()>,
    ) -> Result<(), Rejection> {
        let mut line = Vec::new();
        while !self.is_retired.load(Ordering::Relaxed) || self.calls.values().any(|call| !call.is_given_up) {
            tokio::select! {
                biased;
                Ok(()) = reloads.changed() => self.is_retired.store(true, Ordering::Relaxed),
                request = inbox.recv() => match request {
                    None | Some(HostRequest::Kill) => break,
                    Some(request) => self.take(request),
                },
                read = self.program.read_line(&mut self.outgoing, &mut line) => {
                    read.map_err(|ended| Rejection::new("exited", ended.message))?;
                    self.answer(&line).map_err(|why| Rejection::new("protocol", self.program.blame(&why)))?;
                    line.clear();
                }
            }
        }
        Ok(())
    }

    fn take(&mut self, request: HostRequest) {
        match request {
            HostRequest::Call { line, number, reply } if !self.is_retired.load(Ordering::Relaxed) => {
                self.outgoing.extend(line);
                self.calls.insert(number, PendingCall { reply, is_given_up: false });
            }
            HostRequest::Cancel(number) => {
                self.is_retired.store(true, Ordering::Relaxed);
                self.has_timed_out = true;
                self.outgoing.extend(wire::cancel(number));
            }
            HostRequest::GiveUp(number) => {
                self.is_retired.store(true, Ordering::Relaxed);
                self.calls.entry(number).and_modify(|call| call.is_given_up = true);
            }
            HostRequest::Call { .. } | HostRequest::Retire | HostRequest::Kill => {}
        }
    }

    fn answer(&mut self, line: &[u8]) -> Result<(), String> {
        let (number, outcome) = wire::reply(line)?;
        let call = self.calls.remove(&number).ok_or_else(|| format!("replied to batch {number}, which is not open"))?;
        let _ = call.reply.send(CallReply::Outcome(outcome));
        Ok(())
    }
}
