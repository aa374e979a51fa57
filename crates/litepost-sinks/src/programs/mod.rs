//! `exec` and `python`: a program of the user's is the destination, spoken to over its stdin and stdout.
//!
//! `exec` starts any command and hands it events; `python` (`writer.rs`) starts litepost's Python host, which hands
//! statements to a class of the user's. Both speak the protocol of docs/deliver-events/exec-protocol.md. Invariant: a program that says
//! anything but one outcome per event has delivered nothing as far as the relay is concerned: the destination is
//! unavailable, the reason is exact, and the program is started anew.

mod code;
mod handler;
mod host;
mod pool;
mod process;
mod shared;
mod stale;
mod unreceived;
mod wire;
mod writer;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use litepost_connect::hidden::Redacted;
use litepost_connect::settings;
use litepost_core::{EventRef, Outcome, Rejection, Unavailable, UnavailableKind};
use litepost_engine::sink::{ProgramKind, SinkCapabilities};
use secrecy::{ExposeSecret as _, SecretString};
use serde::Deserialize;

use crate::shared::encode::{self, Format};
use crate::sink::{Batch, DeliveryPreview, Sink, SinkConfigError, SinkContext, SinkFactory, SinkSettings, SinkType};
pub(super) use handler::HANDLER;
pub use host::{release_handler_locks, reload_handlers};
use process::RunningProgram;
#[cfg(any(test, fuzzing))]
pub use wire::feed;
pub(super) use writer::PYTHON;
pub use writer::find_python;

pub(crate) const EXEC: SinkType = SinkType {
    name: "exec",
    summary: "sends events to your program as JSON lines over stdin and stdout",
    acknowledged: "the program has replied `ok` for the event",
    duplicates: "the last batch is resent if the program crashes, and the events since the last saved cursor if the relay does. Deduplicate by `id`",
    statements: false,
    connection_schema: || schemars::schema_for!(Connection),
    build: build_exec,
};

/// `[app.N.sink.S.connection]` of an exec destination.
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
struct Connection {
    /// Program and arguments, run without a shell. A bare name is looked up in `PATH`; a relative path starts at the
    /// configuration directory.
    command: Vec<String>,
    /// Environment variables added to those of the relay.
    #[serde(default)]
    #[schemars(with = "BTreeMap<String, String>")]
    env: BTreeMap<String, SecretString>,
    /// Working directory. If unset, the configuration directory.
    #[serde(default)]
    cwd: Option<PathBuf>,
    /// Table sent to the program in the first line. Put secrets here, because other users can read command lines.
    #[serde(default)]
    options: BTreeMap<String, serde_json::Value>,
}

/// The program to start, and the options in its first message.
struct LaunchSpec {
    program: PathBuf,
    arguments: Vec<String>,
    env: BTreeMap<String, SecretString>,
    folder: PathBuf,
    options: Redacted<serde_json::Value>,
    /// Whether it is the Python host, which outlives the relay to record the results of its last call.
    statements: bool,
}

impl PartialEq for LaunchSpec {
    fn eq(&self, other: &Self) -> bool {
        let same_variable = |((a, x), (b, y)): ((&String, &SecretString), (&String, &SecretString))| {
            a == b && x.expose_secret() == y.expose_secret()
        };
        (&self.program, &self.arguments, &self.folder, self.options.expose(), self.env.len())
            == (&other.program, &other.arguments, &other.folder, other.options.expose(), other.env.len())
            && self.env.iter().zip(&other.env).all(same_variable)
    }
}

struct Factory {
    launch: Arc<LaunchSpec>,
}

fn build_exec(settings: &SinkSettings) -> Result<Arc<dyn SinkFactory>, SinkConfigError> {
    let Connection { command, env, cwd, options } = settings::connection(settings)?;
    let mut words = command.into_iter();
    let Some(program) = words.next().filter(|program| !program.is_empty()) else {
        return Err(SinkConfigError::new("connection.command", "must name a program, such as [\"./deliver.sh\"]"));
    };
    let program = if program.contains(std::path::is_separator) {
        settings.base_dir.join(program)
    } else {
        PathBuf::from(program)
    };
    let options = serde_json::to_value(options);
    let options = options.map_err(|error| SinkConfigError::new("connection.options", error.to_string()))?;
    let folder = cwd.map_or_else(|| settings.base_dir.clone(), |cwd| settings.base_dir.join(cwd));
    let launch = LaunchSpec {
        program,
        arguments: words.collect(),
        env,
        folder,
        options: Redacted::new(options),
        statements: false,
    };
    Ok(Arc::new(Factory { launch: Arc::new(launch) }))
}

impl SinkFactory for Factory {
    fn capabilities(&self) -> SinkCapabilities {
        SinkCapabilities { program: Some(ProgramKind::Exec), ..SinkCapabilities::default() }
    }

    fn preview(&self, event: &EventRef, origin: &Arc<str>) -> Result<DeliveryPreview, Rejection> {
        Ok(encode::preview(event, Format::Json, origin))
    }

    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async move {
            let mut program = RunningProgram::start(&self.launch, &context.destination)?;
            program.hello(&wire::hello(&self.launch, context)).await?;
            let sink = ExecSink { program, origin: Arc::clone(&context.origin), batch: 0 };
            Ok(Box::new(sink) as Box<dyn Sink>)
        })
    }
}

struct ExecSink {
    program: RunningProgram,
    origin: Arc<str>,
    batch: u64,
}

impl Sink for ExecSink {
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(async move {
            self.batch += 1;
            let count = batch.events.len();
            let line = wire::batch(self.batch, &batch.events, &self.origin);
            let answer = self.program.ask(&line).await;
            let outcomes = answer.and_then(|answer| {
                wire::outcomes(&answer, self.batch, count)
                    .map_err(|why| Unavailable::new(UnavailableKind::Server, self.program.blame(&why.to_string())))
            });
            outcomes.unwrap_or_else(|trouble| vec![Outcome::Unavailable(trouble); count])
        })
    }

    fn close(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(self.program.close())
    }
}
