//! `file`: one JSON object a line, appended to a file, each event once.
//!
//! After a kill -9 or a power cut the file holds no torn line (one is cut off when the file is opened again) and no
//! event is lost (a batch is confirmed only after `fdatasync`). What is sent again after a crash is recognised
//! by the file's journal or among its last lines, so as long as one relay writes it, and nobody else does, no event is there twice.
//! An exclusive `flock` keeps a second relay out. To rotate, rename the file: the next batch starts a new one. A
//! truncation stops delivery, unless a copy has every line.

mod inspect;
mod journal;
mod place;
mod recent;
mod writer;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use futures_util::future::BoxFuture;
use litepost_connect::settings;
use litepost_core::pipeline::DeliveryOrder;
use litepost_core::{EventRef, Ordering, Outcome, Rejection, Seq, StopReason, Unavailable, UnavailableKind, line_hash};
use litepost_engine::sink::SinkCapabilities;
use parking_lot::Mutex;
use serde::Deserialize;

use self::journal::Journal;
use self::recent::{LineAuthor, LineIdentity, fingerprint};
use self::writer::EventFile;
use crate::inspect::InspectionFinding;
use crate::shared::encode::{self, Format};
use crate::sink::{
    Batch, DeliveryPreview, LogPeek, Sink, SinkConfigError, SinkContext, SinkFactory, SinkSettings, SinkType,
};

pub(crate) const TYPE: SinkType = SinkType {
    name: "file",
    summary: "appends JSON lines to a file",
    acknowledged: "the lines are synced to disk (with `sync = false`, written to the operating system)",
    duplicates: "none while only one relay writes the file. Events resent after a crash are detected, \
        also if the file was rotated",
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

type SharedEventFile = Mutex<Option<EventFile>>;

/// A file that this process has open for a destination.
struct OpenFileEntry {
    path: PathBuf,
    destination: Arc<str>,
    /// There while a sink has it.
    file: Weak<SharedEventFile>,
}

/// One for all lanes, slots and outbox files of a destination, whichever factory their sinks are of (a configuration that is read
/// again makes others): a second one would shut itself out by its own lock.
static OPEN: Mutex<Vec<OpenFileEntry>> = Mutex::new(Vec::new());

fn build(settings: &SinkSettings) -> Result<Arc<dyn SinkFactory>, SinkConfigError> {
    let Connection { path, format, sync } = settings::connection(settings)?;
    let path = settings::path(settings, &path, "connection.path")?;
    Ok(Arc::new(Factory { path, format, sync }))
}

/// The file that all sinks of a destination share.
fn shared(path: &Path, destination: &Arc<str>) -> Arc<SharedEventFile> {
    let mut all = OPEN.lock();
    all.retain(|open| open.file.strong_count() > 0);
    let known = all.iter().find(|open| open.path == path && open.destination == *destination);
    known.and_then(|open| open.file.upgrade()).unwrap_or_else(|| {
        let file = Arc::default();
        all.push(OpenFileEntry {
            path: path.to_owned(),
            destination: Arc::clone(destination),
            file: Arc::downgrade(&file),
        });
        file
    })
}

impl SinkFactory for Factory {
    fn preview(&self, event: &EventRef, origin: &Arc<str>) -> Result<DeliveryPreview, Rejection> {
        Ok(encode::preview(event, self.format, origin))
    }

    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async move {
            let run = format!("{} {} {}", context.epoch, context.restarts, context.state_name);
            let lane = format!("{} {} {}", context.generation, context.lane.index, context.ordering.as_str());
            let writer = LineAuthor::of(&context.origin, &run, &lane);
            let open = shared(&self.path, &context.destination);
            let (path, sync) = (self.path.clone(), self.sync);
            let opened = blocking(&open, move |open| Ok(EventFile::current(open, &path, sync)?.asks(writer))).await;
            // Deleting the journal ends the stop, and does not bring the lines back.
            if opened.as_ref().is_err_and(|error| error.stop == Some(StopReason::FileTruncated)) {
                litepost_engine::loss::record_settled(context).await?;
            }
            // A file stops only when lines may be missing from it.
            let is_asked = opened.map_err(|error| match error.stop {
                Some(reason) => litepost_engine::loss::stopped(context, reason, &error.message, error.hint),
                None => error,
            })?;
            let sink = FileSink {
                path: self.path.clone(),
                format: self.format,
                sync: self.sync,
                origin: Arc::clone(&context.origin),
                ordering: context.ordering,
                log: context.log.clone(),
                open,
                writer,
                is_asked,
            };
            Ok(Box::new(sink) as Box<dyn Sink>)
        })
    }

    /// Looks at the file and its folder; taking the file would cut a torn line off.
    fn inspect<'a>(&'a self, _: &'a SinkContext) -> BoxFuture<'a, Result<Vec<InspectionFinding>, Unavailable>> {
        Box::pin(std::future::ready(Ok(inspect::findings(&self.path, self.sync))))
    }

    /// `copytruncate` may remove the last lines after they were acknowledged.
    fn recheck<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Option<Unavailable>, Unavailable>> {
        let (open, path, sync) = (shared(&self.path, &context.destination), self.path.clone(), self.sync);
        Box::pin(async move {
            let check = move |open: &mut Option<EventFile>| match open.as_mut().map(EventFile::is_truncated) {
                Some(true) => EventFile::current(open, &path, sync).map(drop),
                Some(false) => Ok(()),
                None => journal::require_kept(&path),
            };
            Ok(blocking(&open, check).await.err())
        })
    }

    fn capabilities(&self) -> SinkCapabilities {
        // A file has one end: batches side by side would only wait for one another.
        SinkCapabilities { needs_watermark: true, is_exclusive: true, ..SinkCapabilities::default() }
    }
}

struct FileSink {
    path: PathBuf,
    format: Format,
    sync: bool,
    origin: Arc<str>,
    ordering: Ordering,
    log: LogPeek,
    open: Arc<SharedEventFile>,
    writer: LineAuthor,
    /// Whether the journal asks for this lane's progress.
    is_asked: bool,
}

/// Runs `work` on a thread that may block. When the caller is dropped half-way, the work still ends, under the
/// lock: what it wrote is known to the next attempt, which does not write it again.
async fn blocking<T: Send + 'static>(
    open: &Arc<SharedEventFile>,
    work: impl FnOnce(&mut Option<EventFile>) -> Result<T, Unavailable> + Send + 'static,
) -> Result<T, Unavailable> {
    let open = Arc::clone(open);
    let task = tokio::task::spawn_blocking(move || {
        let mut open = open.lock();
        let done = work(&mut open);
        if done.is_err() {
            // Whatever is wrong with the file, the next attempt looks at it afresh.
            *open = None;
        }
        done
    });
    let broken = |e| Unavailable::new(UnavailableKind::Server, format!("writing the file failed: {e}"));
    task.await.unwrap_or_else(|e| Err(broken(e)))
}

impl Sink for FileSink {
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(async move {
            let (events, path, origin) = (batch.events.clone(), self.path.clone(), Arc::clone(&self.origin));
            let Self { format, sync, ordering, writer, .. } = *self;
            let saved = if self.is_asked { self.log.saved().await } else { None };
            let written = blocking(&self.open, move |open| {
                if let (Some(file), Some(saved)) = (open.as_mut(), saved) {
                    file.forget(writer, &saved);
                }
                let (text, ends) = encode_lines(&events, format, &origin);
                let starts = std::iter::once(&0).chain(&ends);
                let lines = starts.zip(&ends).map(|(&start, &end)| &text[start..end]).zip(&events);
                let lines = lines.map(|(line, event)| (identify(event, line, writer, ordering), line));
                append(open, &path, sync, &lines.collect::<Vec<_>>())?;
                Ok(open.as_ref().is_some_and(|file| file.asks(writer)))
            });
            let outcome = match written.await {
                Ok(is_asked) => {
                    self.is_asked = is_asked;
                    Outcome::Delivered
                }
                Err(unavailable) => Outcome::Unavailable(unavailable),
            };
            vec![outcome; batch.events.len()]
        })
    }

    fn skips<'a>(&'a mut self, events: &'a [EventRef], _: DeliveryOrder) -> BoxFuture<'a, Vec<Seq>> {
        self.ask_journal(events, |journal, events| {
            events.iter().filter(|event| journal.contains(**event)).map(|event| event.seq).collect()
        })
    }

    fn has_passed<'a>(&'a mut self, events: &'a [EventRef], _: DeliveryOrder) -> BoxFuture<'a, Vec<Seq>> {
        self.ask_journal(events, Journal::overtaken_seqs)
    }
}

impl FileSink {
    /// Without a journal, no event is selected.
    fn ask_journal(
        &self,
        events: &[EventRef],
        select: fn(&Journal, &[LineIdentity]) -> Vec<Seq>,
    ) -> BoxFuture<'_, Vec<Seq>> {
        let events: Vec<_> = events.iter().map(|event| identify(event, &[], self.writer, self.ordering)).collect();
        let selected = blocking(&self.open, move |open| {
            Ok(open.as_ref().and_then(EventFile::journal).map(|journal| select(journal, &events)))
        });
        Box::pin(async { selected.await.ok().flatten().unwrap_or_default() })
    }
}

fn identify(event: &EventRef, line: &[u8], writer: LineAuthor, ordering: Ordering) -> LineIdentity {
    LineIdentity {
        fingerprint: fingerprint(event),
        ..LineIdentity::new(line, writer, event.seq, line_hash(event, ordering))
    }
}

/// The lines of the events, and where each ends.
fn encode_lines(events: &[EventRef], format: Format, origin: &str) -> (Vec<u8>, Vec<usize>) {
    let (mut text, mut ends) = (Vec::with_capacity(events.len() * 256), Vec::with_capacity(events.len()));
    for event in events {
        encode::push_line(&mut text, event, format, origin);
        ends.push(text.len());
    }
    (text, ends)
}

fn append(
    open: &mut Option<EventFile>,
    path: &Path,
    sync: bool,
    lines: &[(LineIdentity, &[u8])],
) -> Result<(), Unavailable> {
    const ROTATIONS_MAX: usize = 3;
    for _ in 0..ROTATIONS_MAX {
        if EventFile::current(open, path, sync)?.append(lines)? {
            return Ok(());
        }
    }
    Err(Unavailable::new(UnavailableKind::Busy, format!("{} is replaced during each write", path.display())))
}
