//! `file`: one JSON object a line, appended to a file, each event once.
//!
//! After a kill -9 or a power cut the file holds no torn line (one is cut off when the file is opened again) and no
//! event is lost (a batch is confirmed only after `fdatasync`). What is sent again after a crash is recognised
//! among the file's last lines, so as long as one relay writes it, and nobody else does, no event is there twice.
//! An exclusive `flock` keeps a second relay out. To rotate, rename the file: the next batch starts a new one.

mod journal;
mod recent;
mod trail;
mod writer;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use futures_util::future::BoxFuture;
use litepost_connect::settings;
use litepost_core::{EventRef, Outcome, Unavailable, UnavailableKind};
use serde::Deserialize;

use self::recent::{Identity, digest};
use self::trail::Trail;
use self::writer::EventFile;
use crate::inspect::Finding;
use crate::shared::encode::{self, Format};
use crate::sink::{Batch, Sink, SinkConfigError, SinkContext, SinkFactory, SinkSettings, SinkType};

pub(crate) const TYPE: SinkType = SinkType {
    name: "file",
    summary: "appends JSON lines to a file",
    acknowledged: "the lines are synced to disk (with `sync = false`, written to the operating system)",
    duplicates: "none while only one relay writes the file. Events resent after a crash are detected, \
        also if the file was renamed within its directory",
    statements: false,
    connection_schema: || schemars::schema_for!(Connection),
    build,
};

/// `[app.N.sink.S.connection]` of a file destination.
#[derive(Debug, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
struct Connection {
    /// File path, relative to the configuration file. Created with mode 0600.
    path: PathBuf,
    /// Line format: `json` (the event's columns) or `cloudevents` (CloudEvents 1.0).
    #[serde(default)]
    #[schemars(extend("default" = "json"))]
    format: Format,
    /// Sync each batch to disk before acknowledging it.
    #[serde(default = "yes")]
    sync: bool,
}

fn yes() -> bool {
    true
}

struct Factory {
    path: PathBuf,
    format: Format,
    sync: bool,
}

type Shared = Mutex<Option<EventFile>>;

/// A file that this process has open for a destination.
struct Open {
    path: PathBuf,
    destination: Arc<str>,
    /// There while a sink has it.
    file: Weak<Shared>,
}

/// One for all lanes, slots and outbox files of a destination, whichever factory their sinks are of (a configuration that is read
/// again makes others): a second one would shut itself out by its own lock.
static OPEN: Mutex<Vec<Open>> = Mutex::new(Vec::new());

fn build(settings: &SinkSettings) -> Result<Arc<dyn SinkFactory>, SinkConfigError> {
    let Connection { path, format, sync } = settings::connection(settings)?;
    let path = settings::path(settings, &path, "connection.path")?;
    Ok(Arc::new(Factory { path, format, sync }))
}

/// The file that all sinks of a destination share.
fn shared(path: &Path, destination: &Arc<str>) -> Arc<Shared> {
    let mut all = OPEN.lock().unwrap_or_else(PoisonError::into_inner);
    all.retain(|open| open.file.strong_count() > 0);
    let known = all.iter().find(|open| open.path == path && open.destination == *destination);
    known.and_then(|open| open.file.upgrade()).unwrap_or_else(|| {
        let file = Arc::default();
        all.push(Open { path: path.to_owned(), destination: Arc::clone(destination), file: Arc::downgrade(&file) });
        file
    })
}

impl SinkFactory for Factory {
    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async move {
            let sink = FileSink {
                path: self.path.clone(),
                format: self.format,
                sync: self.sync,
                origin: Arc::clone(&context.origin),
                open: shared(&self.path, &context.destination),
                trail: Arc::new(Mutex::new(Trail::new(&self.path, context))),
            };
            sink.blocking(|_, trail, path, sync| {
                trail.resume(path, sync);
                Ok(())
            })
            .await?;
            Ok(Box::new(sink) as Box<dyn Sink>)
        })
    }

    /// Looks at the file and its folder; taking the file would cut a torn line off.
    fn inspect<'a>(&'a self, _: &'a SinkContext) -> BoxFuture<'a, Result<Vec<Finding>, Unavailable>> {
        Box::pin(std::future::ready(Ok(look(&self.path, self.sync))))
    }

    /// A file has one end: batches side by side would only wait for one another.
    fn needs_watermark(&self) -> bool {
        true
    }

    fn is_exclusive(&self) -> bool {
        true
    }
}

fn look(path: &Path, sync: bool) -> Vec<Finding> {
    let shown = path.display();
    let mut found = Vec::new();
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    if !path.exists() {
        found.push(match folder {
            Some(folder) if !folder.is_dir() => Finding::broken(
                format!("{shown}: the directory {} does not exist", folder.display()),
                "create the directory",
            ),
            _ => Finding::creates(format!("the file {shown}")),
        });
    } else if let Err(error) = std::fs::OpenOptions::new().append(true).open(path) {
        found.push(Finding::broken(format!("{shown} cannot be written: {error}"), "check its permissions"));
    }
    if !sync {
        let message = "sync = false: a power cut may lose acknowledged events";
        found.push(Finding::weaker(message, "set sync = true"));
    }
    found
}

struct FileSink {
    path: PathBuf,
    format: Format,
    sync: bool,
    origin: Arc<str>,
    open: Arc<Shared>,
    trail: Arc<Mutex<Trail>>,
}

impl FileSink {
    /// Runs `work` on a thread that may block. When the caller is dropped half-way, the work still ends, under the
    /// lock: what it wrote is known to the next attempt, which does not write it again.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut EventFile, &mut Trail, &Path, bool) -> Result<T, Unavailable> + Send + 'static,
    ) -> Result<T, Unavailable> {
        let (open, trail, path, sync) = (Arc::clone(&self.open), Arc::clone(&self.trail), self.path.clone(), self.sync);
        let task = tokio::task::spawn_blocking(move || {
            let mut open = open.lock().unwrap_or_else(PoisonError::into_inner);
            let mut trail = trail.lock().unwrap_or_else(PoisonError::into_inner);
            let done = work(EventFile::current(&mut open, &path, sync)?, &mut trail, &path, sync);
            if done.is_err() {
                // Whatever is wrong with the file, the next attempt looks at it afresh.
                *open = None;
            }
            done
        });
        let broken = |e| Unavailable::new(UnavailableKind::Server, format!("writing the file failed: {e}"));
        task.await.unwrap_or_else(|e| Err(broken(e)))
    }
}

impl Sink for FileSink {
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(async move {
            let (events, format, origin) = (batch.events.clone(), self.format, Arc::clone(&self.origin));
            let written =
                self.blocking(move |file, trail, path, _| append(file, (trail, path), &events, format, &origin)).await;
            let outcome = match written {
                Ok(()) => Outcome::Delivered,
                Err(unavailable) => Outcome::Unavailable(unavailable),
            };
            vec![outcome; batch.events.len()]
        })
    }

    fn close(&mut self) -> BoxFuture<'_, ()> {
        self.trail.lock().unwrap_or_else(PoisonError::into_inner).close();
        Box::pin(async {})
    }
}

fn append(
    file: &mut EventFile,
    (trail, path): (&mut Trail, &Path),
    events: &[EventRef],
    format: Format,
    origin: &str,
) -> Result<(), Unavailable> {
    let outbox = digest(origin.as_bytes());
    let mut lines = Vec::with_capacity(events.len() * 256);
    let (mut all, mut fresh) = (Vec::with_capacity(events.len()), Vec::with_capacity(events.len()));
    for event in events {
        let start = lines.len();
        encode::push_line(&mut lines, event, format, origin);
        let identity = Identity::new(&lines[start..], outbox);
        all.push(identity);
        if file.recent.claims(identity) || trail.claims(identity) {
            lines.truncate(start);
        } else {
            fresh.push(identity);
        }
    }
    if !fresh.is_empty() {
        trail.note(path);
    }
    file.append(&lines, &fresh)?;
    trail.stored(&all, !fresh.is_empty());
    Ok(())
}
