//! `handler`: calls a Python or Node.js function for each event.
//!
//! The client packages provide the programs. Invariant: each protocol batch holds one event, so an exit or a timeout
//! rejects only that event, and no other event is repeated.

use std::collections::{BTreeMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use litepost_core::{EventRef, Line, Outcome, Rejection, Unavailable};
use secrecy::SecretString;
use serde::Deserialize;

use super::process::Program;
use super::{Launch, wire, writer};
use crate::clock;
use crate::hidden::Hidden;
use crate::settings;
use crate::sink::{Batch, Sink, SinkConfigError, SinkContext, SinkFactory, SinkSettings, SinkType};

pub(crate) const HANDLER: SinkType = SinkType {
    name: "handler",
    summary: "calls your Python or Node.js function for each event",
    acknowledged: "the function has returned",
    duplicates: "a call that fails is retried, and recent calls are repeated if the relay crashes. Deduplicate by `id`",
    statements: false,
    connection_schema: || schemars::schema_for!(Connection),
    build,
};

/// No call starts this long after its delivery began. Slow handlers therefore save their progress often.
const DELIVERY_MAX: Duration = Duration::from_secs(1);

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
}

/// What the configuration adds to the connection.
#[derive(Deserialize)]
struct Options {
    /// The variables of `.env` and Doppler.
    #[serde(default)]
    environment: BTreeMap<String, SecretString>,
}

fn build(settings: &SinkSettings) -> Result<Arc<dyn SinkFactory>, SinkConfigError> {
    let Connection { python, node, interpreter, env, cwd } = settings::connection(settings)?;
    let Options { mut environment } = settings::options(settings)?;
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
        options: Hidden::new(serde_json::json!({ "handler": name })),
        statements: false,
    };
    Ok(Arc::new(Factory(launch)))
}

struct Factory(Launch);

impl SinkFactory for Factory {
    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async move {
            let mut program = Program::start(&self.0, &context.destination)?;
            program.hello(&wire::hello(&self.0, context)).await?;
            Ok(Box::new(Handler { program: Some(program), context: context.clone(), calls: 0 }) as Box<dyn Sink>)
        })
    }
}

struct Handler {
    /// `None` after a call that got no reply.
    program: Option<Program>,
    context: SinkContext,
    calls: u64,
}

impl Handler {
    async fn call(&mut self, event: &EventRef) -> Outcome {
        let Some(program) = &mut self.program else { return Outcome::Deferred };
        self.calls += 1;
        let line = wire::batch(self.calls, std::slice::from_ref(event), &self.context.origin);
        // The rest of the deadline covers the earlier calls of this delivery.
        let limit = self.context.deadline / 10 * 9;
        let (code, message) = match tokio::time::timeout(limit, program.ask(&line)).await {
            Ok(Ok(reply)) => match wire::outcomes(&reply, self.calls, 1) {
                Ok(mut outcomes) => return outcomes.pop().unwrap_or(Outcome::Deferred),
                Err(why) => ("protocol", program.blame(&why)),
            },
            Ok(Err(ended)) => ("exited", ended.message),
            Err(_) => {
                ("timeout", format!("the handler was killed after {limit:?}; raise `timeout` if it needs longer"))
            }
        };
        self.program = None;
        Outcome::Rejected(Rejection::new(code, message))
    }
}

impl Sink for Handler {
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(async move {
            let until = clock::instant() + DELIVERY_MAX.min(self.context.deadline / 20);
            let (mut outcomes, mut failed) = (vec![Outcome::Deferred; batch.events.len()], HashSet::new());
            for (event, outcome) in batch.events.iter().zip(&mut outcomes) {
                let line = Line::of(event, self.context.ordering);
                if failed.contains(&line) {
                    continue;
                }
                *outcome = self.call(event).await;
                if *outcome != Outcome::Delivered {
                    failed.insert(line);
                }
                if matches!(outcome, Outcome::Unavailable(_)) || clock::instant() >= until {
                    break;
                }
            }
            outcomes
        })
    }

    fn is_closed(&mut self) -> bool {
        self.program.as_mut().is_none_or(Program::has_exited)
    }

    fn close(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            if let Some(program) = &mut self.program {
                program.close().await;
            }
        })
    }
}
