//! `handler`: calls a Python or Node.js function for each event, or for each batch.
//!
//! The client packages provide the programs, and `host.rs` runs them. Invariant: an exit or a timeout costs only the event
//! that caused it an attempt.

use std::collections::{BTreeMap, HashSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use litepost_connect::hidden::Hidden;
use litepost_connect::settings;
use litepost_core::{EventRef, InlineStr, Outcome, Rejection, RetryHint, Seq, Unavailable, UnavailableKind};
use litepost_engine::extra::ExtraSettings;
use litepost_engine::sink::PerEvent;
use secrecy::SecretString;
use serde::Deserialize;

use super::host::{Host, Reply};
use super::wire::Argument;
use super::{Launch, wire, writer};
use crate::shared::encode::{self, Format};
use crate::sink::{Batch, Preview, Sink, SinkConfigError, SinkContext, SinkFactory, SinkSettings, SinkType};

pub(crate) const HANDLER: SinkType = SinkType {
    name: "handler",
    summary: "calls your Python or Node.js function for each event",
    acknowledged: "the function has returned",
    duplicates: "a call that fails is retried, and recent calls are repeated if the relay crashes. Deduplicate by `id`",
    statements: false,
    connection_schema: || schemars::schema_for!(Connection),
    build,
};

/// How long a call waits for its turn to run alone before it is deferred, so that a stop is not delayed.
const TURN_WITHIN: Duration = Duration::from_secs(1);

/// An outage replaces only a process of this age, because importing an application is expensive.
const RESTART_AFTER: Duration = Duration::from_secs(30);

/// Starts the program of the application's own `litepost` package.
const NODE_HOST: &str = "import('litepost/handler').then(host => host.serve(), error => { \
    console.error('install the litepost package: ' + error.message); process.exitCode = 1 })";

/// `[app.N.sink.S.connection]` of a handler destination.
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
struct Connection {
    /// Python function, as `"package.module:function"`. Set either `python` or `node`.
    #[serde(default)]
    python: Option<String>,
    /// Node.js function, as `"./file.js:export"`, relative to `cwd`. Set either `python` or `node`.
    #[serde(default)]
    node: Option<String>,
    /// Interpreter and its arguments, such as `[".venv/bin/python"]`. If unset, `LITEPOST_PYTHON`, the Python next to
    /// `litepost`, or the one in `PATH`; for Node.js, `LITEPOST_NODE` or `node`.
    #[serde(default)]
    interpreter: Option<Vec<String>>,
    /// Environment variables added to those of the relay and of `.env`.
    #[serde(default)]
    #[schemars(with = "BTreeMap<String, String>")]
    env: BTreeMap<String, SecretString>,
    /// Working directory, where modules are searched. If unset, the configuration directory.
    #[serde(default)]
    cwd: Option<PathBuf>,
    /// Number of processes. With fewer than `concurrency` times `lanes`, async functions share an event loop, and
    /// synchronous Python functions run in threads. If unset, each concurrent call has its own process.
    #[serde(default)]
    processes: Option<usize>,
    /// Calls the function with a [list](how-to/handlers.md#take-a-batch) of up to `batch_size` events.
    #[serde(default)]
    batch: bool,
}

/// What the configuration adds to the connection.
#[derive(Deserialize)]
struct Options {
    /// The variables of `.env` and Doppler.
    #[serde(default)]
    environment: BTreeMap<String, SecretString>,
    /// The most calls at once.
    workers: Option<usize>,
    /// Whether a failure to connect is an outage. It is not if the user has chosen how to retry.
    #[serde(default)]
    detect_outages: bool,
}

fn build(settings: &SinkSettings) -> Result<Arc<dyn SinkFactory>, SinkConfigError> {
    let Connection { python, node, interpreter, env, cwd, processes, batch } = settings::connection(settings)?;
    let Options { mut environment, workers, detect_outages } = settings::options(settings)?;
    settings::within([("processes", processes.unwrap_or(1) as u64, None)])?;
    let shared = processes.filter(|processes| *processes < workers.unwrap_or(usize::MAX));
    let (name, key, form, default, host) = match (python, node) {
        (Some(name), None) => {
            (name, "python", "package.module:function", writer::python(), ["-m", "litepost._handler_host"])
        }
        (None, Some(name)) => {
            let named = std::env::var_os("LITEPOST_NODE").filter(|name| !name.is_empty());
            (name, "node", "./file.js:export", named.map_or_else(|| "node".into(), PathBuf::from), ["-e", NODE_HOST])
        }
        _ => return Err(SinkConfigError::new("connection", "requires exactly one of python and node")),
    };
    if !name.rsplit_once(':').is_some_and(|(module, function)| !module.is_empty() && !function.is_empty()) {
        return Err(SinkConfigError::new(format!("connection.{key}"), format!("must be {form:?}, not {name:?}")));
    }
    let (program, mut arguments) = match interpreter.as_deref() {
        None => (default, Vec::new()),
        Some([program, rest @ ..]) if program.contains(std::path::is_separator) => {
            (settings.base_dir.join(program), rest.to_vec())
        }
        Some([program, rest @ ..]) if !program.is_empty() => (program.into(), rest.to_vec()),
        Some(_) => return Err(SinkConfigError::new("connection.interpreter", "must name a program")),
    };
    // A relative path would be resolved from `cwd`.
    let is_path = program.components().count() > 1;
    let program = std::path::absolute(&program).ok().filter(|_| is_path).unwrap_or(program);
    arguments.extend(host.map(str::to_owned));
    environment.extend(env);
    let launch = Launch {
        program,
        arguments,
        env: environment,
        folder: cwd.map_or_else(|| settings.base_dir.clone(), |cwd| settings.base_dir.join(cwd)),
        options: Hidden::new(serde_json::json!({
            "handler": name,
            "revision": wire::HANDLER_REVISION,
            "concurrent": shared.is_some(),
            "detect_outages": detect_outages,
        })),
        statements: false,
    };
    let code = super::code::directories(&launch, key == "python", &name);
    let shared = (0..shared.unwrap_or(0)).map(|_| tokio::sync::Mutex::default()).collect();
    let pool = Pool {
        launch,
        takes_batches: batch,
        shared,
        interrupted: Mutex::default(),
        alone: tokio::sync::Mutex::default(),
    };
    Ok(ExtraSettings::attach(Arc::new(Factory(Arc::new(pool))), |extra| {
        (extra.code, extra.calls_with_batches) = (code.into(), batch);
    }))
}

/// The processes of a destination.
struct Pool {
    launch: Launch,
    takes_batches: bool,
    /// The places of the shared processes; empty if each connection has its own process.
    shared: Vec<tokio::sync::Mutex<Weak<Host>>>,
    /// The ids of events whose process has ended during several calls. Each runs alone next, to find the cause.
    interrupted: Mutex<HashSet<InlineStr>>,
    /// Held during such a call.
    alone: tokio::sync::Mutex<()>,
}

impl Pool {
    async fn start(&self, context: &SinkContext) -> Result<Host, Unavailable> {
        let host = Host::start(&self.launch, context).await?;
        let key = if self.takes_batches && !host.takes_lists {
            "batch"
        } else if !self.shared.is_empty() && !host.is_current {
            "processes"
        } else {
            return Ok(host);
        };
        let message = format!("connection.{key} requires a newer litepost package in the application; upgrade it");
        Err(Unavailable::new(UnavailableKind::Connect, message))
    }

    async fn host_for(&self, context: &SinkContext) -> Result<Arc<Host>, Unavailable> {
        let Some(at) = (context.lane.index as usize + context.slot).checked_rem(self.shared.len()) else {
            return self.start(context).await.map(Arc::new);
        };
        let mut place = self.shared[at].lock().await;
        if let Some(host) = place.upgrade().filter(|host| host.is_usable()) {
            return Ok(host);
        }
        let host = Arc::new(self.start(context).await?);
        *place = Arc::downgrade(&host);
        Ok(host)
    }

    fn interrupted(&self) -> MutexGuard<'_, HashSet<InlineStr>> {
        self.interrupted.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct Factory(Arc<Pool>);

impl SinkFactory for Factory {
    fn preview(&self, event: &EventRef, origin: &Arc<str>) -> Result<Preview, Rejection> {
        Ok(encode::preview(event, Format::Json, origin))
    }

    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async move {
            let host = Some(self.0.host_for(context).await?);
            Ok(Box::new(Handler {
                pool: Arc::clone(&self.0),
                host,
                context: context.clone(),
                attempt: 1,
                retries: Vec::new(),
            }) as Box<dyn Sink>)
        })
    }

    fn per_event(&self) -> Option<PerEvent> {
        (!self.0.takes_batches).then_some(PerEvent { parallel: 1, limits_time: true })
    }

    fn survives_outages(&self) -> bool {
        true
    }
}

struct Handler {
    pool: Arc<Pool>,
    /// `None` once it is closed.
    host: Option<Arc<Host>>,
    context: SinkContext,
    attempt: u32,
    retries: Vec<(Seq, u32)>,
}

impl Handler {
    /// A list of several events that fails is deferred, and the relay then sends parts of it.
    async fn call_with_list(&self, events: &[EventRef]) -> Outcome {
        match self.call(Argument::List(events, &self.retries)).await {
            Outcome::Rejected(rejection) if events.len() > 1 => {
                // The message may quote a payload.
                let (destination, error_code) = (&self.context.destination, rejection.code);
                tracing::warn!(%destination, events = events.len(), error_code, "a batch has failed; splitting it");
                Outcome::Deferred
            }
            outcome => outcome,
        }
    }

    async fn call(&self, argument: Argument<'_>) -> Outcome {
        let was_interrupted = matches!(argument.events(), [event] if self.pool.interrupted().contains(&event.id));
        let outcome = match &self.host {
            Some(_) if was_interrupted => self.call_alone(argument).await,
            Some(host) => self.call_in(host, argument).await,
            None => Outcome::Deferred,
        };
        if matches!(outcome, Outcome::Delivered | Outcome::Unavailable(Unavailable { unsent: false, .. })) {
            self.pool.interrupted().retain(|id| argument.events().iter().all(|event| event.id != *id));
        }
        outcome
    }

    async fn call_in(&self, host: &Host, argument: Argument<'_>) -> Outcome {
        match host.call(argument, &self.context.origin, self.context.deadline).await {
            Reply::Outcome(Outcome::Rejected(rejection))
                if rejection.code == Rejection::CONNECT_FAILED && rejection.retry == RetryHint::Policy =>
            {
                Outcome::Rejected(Rejection { retry: RetryHint::Hold, ..rejection })
            }
            Reply::Outcome(outcome) => {
                // The handler may connect to its service only when it is imported.
                if matches!(outcome, Outcome::Unavailable(_)) && host.age() >= RESTART_AFTER {
                    host.retire();
                }
                outcome
            }
            Reply::Unsent if host.was_used() || host.is_outdated() => Outcome::Deferred,
            Reply::Unsent => {
                let message = "the handler's process ended before its first call";
                Outcome::Unavailable(Unavailable::new(UnavailableKind::Connect, message).unsent())
            }
            Reply::Interrupted => {
                let [event] = argument.events() else { return Outcome::Deferred };
                let (destination, event_id) = (&self.context.destination, &*event.id);
                tracing::warn!(%destination, event_id, "the handler's process ended during several calls; repeating this one alone");
                self.pool.interrupted().insert(event.id.clone());
                Outcome::Deferred
            }
        }
    }

    /// Uses a process of its own, for as long as the event is rejected.
    async fn call_alone(&self, argument: Argument<'_>) -> Outcome {
        let Ok(_turn) = tokio::time::timeout(TURN_WITHIN, self.pool.alone.lock()).await else {
            return Outcome::Deferred;
        };
        let started = tokio::time::timeout(self.context.deadline, self.pool.start(&self.context)).await;
        let late = || Err(Unavailable::new(UnavailableKind::Timeout, "the handler's process did not start in time"));
        match started.unwrap_or_else(|_| late()) {
            Ok(host) => self.call_in(&host, argument).await,
            Err(trouble) => Outcome::Unavailable(trouble.unsent()),
        }
    }
}

impl Sink for Handler {
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(async move {
            if self.pool.takes_batches {
                return vec![self.call_with_list(&batch.events).await; batch.events.len()];
            }
            let mut outcomes = vec![Outcome::Deferred; batch.events.len()];
            // The relay sends one event, unless an embedding program has wrapped the factory.
            let until = crate::clock::instant() + TURN_WITHIN;
            for (event, outcome) in batch.events.iter().zip(&mut outcomes) {
                *outcome = self.call(Argument::Event(event, self.attempt)).await;
                if *outcome != Outcome::Delivered || crate::clock::instant() >= until {
                    break;
                }
            }
            outcomes
        })
    }

    fn prepare_call(&mut self, attempt: u32) -> BoxFuture<'_, ()> {
        self.attempt = attempt;
        Box::pin(async {})
    }

    fn note_retries(&mut self, attempts: &[(Seq, u32)]) {
        attempts.clone_into(&mut self.retries);
    }

    fn is_closed(&mut self) -> bool {
        self.host.as_ref().is_none_or(|host| !host.is_usable())
    }

    fn close(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            if let Some(host) = self.host.take().and_then(Arc::into_inner) {
                host.close().await;
            }
        })
    }
}
