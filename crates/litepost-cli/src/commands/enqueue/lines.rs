//! Events from JSON lines: batches, progress, bad lines.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::File;
use std::io::{BufWriter, IsTerminal as _, Read, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use litepost::{EnqueueError, NewEvent};
use litepost_core::{Hint, HintScope, hint};
use litepost_relay::stores::OutboxLocation;

use super::input::{InputItem, LineReader};
use super::limits::{self, SizeLimitCache};
use super::producer::{self, EnqueueOutcome, Producer};
use super::{EnqueueCommand, open};
use crate::events;
use crate::failure::CommandError;
use crate::output;
use crate::places::OutboxSource;
use crate::report;

/// Bad lines that are reported one by one; beyond, only counted.
const REPORTS_MAX: u64 = 100;
/// A batch is committed when its events may occupy this much memory.
const BATCH_BYTES: usize = 16 << 20;
/// Parsed headers can occupy about this many times their text.
const HEADER_GROWTH: usize = 64;
const SPOOL_HINT: &str = "check the free space and permissions of the database's directory";

/// Events with the numbers of their lines.
type NumberedEvents = Vec<(u64, NewEvent)>;
/// Lines and the outbox file that each is for.
type LinesByFile = Vec<(OutboxLocation, NumberedEvents)>;

#[derive(Default, serde::Serialize)]
struct EnqueueTotals {
    lines: u64,
    written: u64,
    duplicates: u64,
    bad: u64,
}

/// Writes every line of `file`.
pub(super) fn run(
    command: &EnqueueCommand,
    place: &OutboxSource,
    file: &Path,
    scope: &HintScope,
) -> Result<(), CommandError> {
    let (source, size) = input(file)?;
    let stop = if command.atomic {
        crate::stop::immediate_flag()
    } else {
        crate::stop::flag_on_signal(crate::platform::StopSignals::listen)
    };
    let input = LineReader::new(source, size.is_none(), command.max_line_bytes, Arc::clone(&stop));
    let bar = progress(size);
    let mut writer = LineEnqueuer {
        command,
        place,
        connections: BTreeMap::new(),
        totals: EnqueueTotals::default(),
        batch: Vec::new(),
        batch_bytes: 0,
        limits: SizeLimitCache::default(),
        spool: None,
        has_read_dead_letter: false,
    };
    let outcome = if command.atomic {
        writer.atomic(input, size.is_none(), &stop, &bar, scope)
    } else {
        writer.batches(input, &bar, scope)
    };
    bar.finish_and_clear();
    outcome?;
    let totals = &writer.totals;
    if command.json {
        output::json(totals)?;
    } else {
        let mut text = format!("{} written", output::count(totals.written, "event"));
        if totals.duplicates > 0 {
            // Writing into a String cannot fail.
            let _ = write!(text, ", {} skipped", output::count(totals.duplicates, "duplicate"));
        }
        if totals.bad > 0 {
            let _ = write!(text, ", {} skipped", output::count(totals.bad, "bad line"));
        }
        output::line(format_args!("{text}"))?;
    }
    if totals.bad > 0 { Err(CommandError::Finding) } else { Ok(()) }
}

fn input(file: &Path) -> Result<(Box<dyn Read + Send>, Option<u64>), CommandError> {
    if file == Path::new("-") {
        return Ok((Box::new(std::io::stdin()), None));
    }
    let fault = |error: std::io::Error| {
        CommandError::user(format!("{} cannot be read: {error}", file.display()), "check the path; \"-\" reads stdin")
    };
    let opened = File::open(file).map_err(fault)?;
    let size = opened.metadata().map_err(fault)?;
    if size.is_dir() {
        return Err(CommandError::user(
            format!("{} is a directory", file.display()),
            "give a file with one event per line",
        ));
    }
    Ok((Box::new(opened), size.is_file().then_some(size.len())))
}

fn warn_of_dead_letters(line_number: u64, scope: &HintScope) {
    report::warning(
        &format!(
            "line {line_number} is a dead letter; it becomes a new event for every destination of its topic, also for those \
             that already have it"
        ),
        &hint!("use `litepost dead replay ID` to send a dead letter only to the destination that missed it")
            .render(scope),
    );
}

fn progress(size: Option<u64>) -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let (bar, template) = match size {
        Some(size) => (ProgressBar::new(size), "{wide_bar:.cyan/blue} {binary_bytes}/{binary_total_bytes} {msg} {eta}"),
        None => (ProgressBar::no_length(), "{spinner} {binary_bytes} {msg}"),
    };
    bar.set_draw_target(ProgressDrawTarget::stderr_with_hz(8));
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style);
    }
    bar
}

struct LineEnqueuer<'a> {
    command: &'a EnqueueCommand,
    place: &'a OutboxSource,
    connections: BTreeMap<OutboxLocation, Box<dyn Producer>>,
    totals: EnqueueTotals,
    /// Events of the open batch with their line numbers.
    batch: NumberedEvents,
    /// An estimate of the memory that `batch` occupies.
    batch_bytes: usize,
    limits: SizeLimitCache,
    /// Receives a copy of each line that is read.
    spool: Option<BufWriter<File>>,
    has_read_dead_letter: bool,
}

/// The result of reading from the input; see [`InputItem`].
#[derive(PartialEq)]
enum ParsedInput {
    Line,
    Quiet,
    Stopped,
    End,
}

/// What is wrong with one line.
struct BadLine {
    number: u64,
    why: String,
    hint: Hint,
    exit: fn(String, Hint) -> CommandError,
    /// The last of the lines, from this one on, that may be written or not.
    doubt: Option<u64>,
}

impl BadLine {
    fn nothing_written(self) -> CommandError {
        (self.exit)(format!("line {}: {}; nothing was written", self.number, self.why), self.hint)
    }

    /// Whether the line is at fault, and not the disk or a lock.
    fn is_users(&self) -> bool {
        matches!((self.exit)(String::new(), Hint::default()), CommandError::User { .. })
    }
}

impl LineEnqueuer<'_> {
    /// Batch by batch; a bad line ends it unless it was told to go on.
    fn batches(&mut self, mut input: LineReader, bar: &ProgressBar, scope: &HintScope) -> Result<(), CommandError> {
        let most = usize::try_from(self.command.batch).unwrap_or(usize::MAX);
        loop {
            match self.next(&mut input, bar, scope) {
                Ok(ParsedInput::Line) => {}
                Ok(ParsedInput::Quiet) => self.flush(scope)?,
                Ok(ParsedInput::End) => break,
                Ok(ParsedInput::Stopped) => {
                    self.flush(scope)?;
                    let EnqueueTotals { lines, written, .. } = self.totals;
                    return Err(CommandError::user(
                        format!("stopped by a signal after line {lines}; {} written", output::count(written, "event")),
                        format!("continue with: tail -n +{}", lines + 1),
                    ));
                }
                Err(bad) => {
                    self.flush(scope)?;
                    self.bad(bad, scope)?;
                }
            }
            if self.batch.len() >= most || self.batch_bytes >= BATCH_BYTES {
                self.flush(scope)?;
                bar.set_message(output::count(self.totals.written, "event"));
            }
        }
        self.flush(scope)
    }

    /// Everything in one transaction. A pipe is read to its end first, so that it cannot hold the write lock.
    fn atomic(
        &mut self,
        mut input: LineReader,
        is_pipe: bool,
        stop: &AtomicBool,
        bar: &ProgressBar,
        scope: &HintScope,
    ) -> Result<(), CommandError> {
        let location = match self.place {
            OutboxSource::Database(location) => Some(location.clone()),
            // A configuration keeps the password off the command line.
            place => place.outbox_for(self.command.app.as_deref(), "").ok().filter(|name| name.file().is_none()),
        };
        let location = &location.ok_or_else(|| {
            CommandError::user("--atomic needs one database", "give --database FILE; a transaction cannot span files")
        })?;
        let mut connection = open::writer(location, false, scope)?;
        if is_pipe {
            input = self.validate_and_spool(input, location, stop, bar, scope)?;
        }
        // Without WAL, the transaction can lock a second connection out.
        self.limits.refresh_limits(location);
        let mut tx = connection.begin()?;
        while self.next_or_abort(&mut input, stop, bar, scope)? {
            for (number, event) in self.batch.drain(..) {
                match tx.enqueue(&event) {
                    Ok(EnqueueOutcome::Written { .. }) => self.totals.written += 1,
                    Ok(EnqueueOutcome::Duplicate) => self.totals.duplicates += 1,
                    Err(error) => return Err(refused(number, &error).nothing_written()),
                }
            }
        }
        Ok(producer::commit(tx)?)
    }

    /// Validates the input and copies it to an unnamed file beside the database, because `/tmp` may be in memory.
    fn validate_and_spool(
        &mut self,
        mut input: LineReader,
        database: &OutboxLocation,
        stop: &AtomicBool,
        bar: &ProgressBar,
        scope: &HintScope,
    ) -> Result<LineReader, CommandError> {
        let fault = |error: std::io::Error| {
            CommandError::unexpected(format!("cannot write a temporary file: {error}; nothing was written"), SPOOL_HINT)
        };
        let directory = database.file().map(litepost::location::directory);
        let file = directory.map_or_else(tempfile::tempfile, tempfile::tempfile_in);
        let mut file = file.map_err(fault)?;
        self.spool = Some(BufWriter::new(file.try_clone().map_err(fault)?));
        while self.next_or_abort(&mut input, stop, bar, scope)? {
            self.batch.clear();
        }
        self.spool.take().map_or(Ok(()), |mut spool| spool.flush()).and_then(|()| file.rewind()).map_err(fault)?;
        self.totals.lines = 0;
        bar.reset();
        Ok(LineReader::new(Box::new(file), false, self.command.max_line_bytes, Arc::default()))
    }

    /// Reads on for `--atomic`; false at the end of the input.
    fn next_or_abort(
        &mut self,
        input: &mut LineReader,
        stop: &AtomicBool,
        bar: &ProgressBar,
        scope: &HintScope,
    ) -> Result<bool, CommandError> {
        let step = self.next(input, bar, scope);
        // Also at the end of the input: the same signal may have ended the program that wrote it.
        if stop.load(Ordering::SeqCst) {
            return Err(CommandError::user(
                "stopped by a signal; nothing was enqueued",
                "run it again with the whole input",
            ));
        }
        Ok(step.map_err(BadLine::nothing_written)? != ParsedInput::End)
    }

    /// Reads one line into the batch, if there is one.
    fn next(&mut self, input: &mut LineReader, bar: &ProgressBar, scope: &HintScope) -> Result<ParsedInput, BadLine> {
        let number = self.totals.lines + 1;
        let bad =
            |why: String, hint: Hint| BadLine { number, why, hint, exit: |m, h| CommandError::user(m, h), doubt: None };
        let read = input.read().map_err(|error| BadLine {
            exit: |m, h| CommandError::unexpected(m, h),
            ..bad(format!("the input cannot be read: {error}"), hint!("check the file and the disk"))
        })?;
        let line = match read {
            InputItem::Line(line) => line,
            InputItem::CommitDue => return Ok(ParsedInput::Quiet),
            InputItem::Stopped => return Ok(ParsedInput::Stopped),
            InputItem::End => return Ok(ParsedInput::End),
            InputItem::TooLong => {
                self.totals.lines = number;
                let why = format!("the line is longer than the limit of {} bytes", self.command.max_line_bytes);
                return Err(bad(why, hint!("write one JSON object per line, or raise --max-line-bytes")));
            }
            InputItem::OutOfMemory => {
                self.totals.lines = number;
                return Err(bad("the line does not fit in memory".to_owned(), hint!("write one JSON object per line")));
            }
        };
        self.totals.lines = number;
        bar.inc(line.len() as u64 + 1);
        if let Some(spool) = &mut self.spool {
            spool.write_all(line).and_then(|()| spool.write_all(b"\n")).map_err(|error| BadLine {
                exit: |m, h| CommandError::unexpected(m, h),
                ..bad(format!("cannot write a temporary file: {error}"), SPOOL_HINT.into())
            })?;
        }
        let text = line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(line).trim_ascii();
        if text.is_empty() {
            return Ok(ParsedInput::Line);
        }
        let (mut header_bytes, mut hint) = (0, hint!("write one JSON object per line; see `litepost enqueue --help`"));
        let mut admit = |topic: &str, sizes: events::EventSizes| {
            header_bytes = sizes.headers;
            if !SizeLimitCache::may_refuse(sizes) {
                return Ok(());
            }
            // A topic without an outbox gets the default limits here, and is reported by `by_file`.
            let outbox = self.place.outbox_for(self.command.app.as_deref(), topic);
            let outbox = outbox.unwrap_or_else(|_| OutboxLocation::File(PathBuf::new()));
            self.limits.check(&outbox, sizes).inspect_err(|_| hint = limits::hint()).map_err(|error| error.to_string())
        };
        let event = events::parse(text, self.command.topic.as_deref(), self.command.max_nesting, &mut admit);
        let events::ParsedLine { event, is_dead_letter } = event
            .map_err(|why| bad(why, std::str::from_utf8(text).map_or(hint!("save the input as UTF-8"), |_| hint)))?;
        if is_dead_letter && !std::mem::replace(&mut self.has_read_dead_letter, true) {
            bar.suspend(|| warn_of_dead_letters(number, scope));
        }
        let bytes = size_of::<NewEvent>() + text.len() + header_bytes.saturating_mul(HEADER_GROWTH);
        self.batch_bytes = self.batch_bytes.saturating_add(bytes);
        self.batch.push((number, event));
        Ok(ParsedInput::Line)
    }

    /// Commits the batch, one transaction per outbox file. What a guard refuses is reported by its line.
    fn flush(&mut self, scope: &HintScope) -> Result<(), CommandError> {
        let (files, stopped) = self.by_file(scope)?;
        for (location, events) in files {
            if !self.connections.contains_key(&location) {
                let connection = open::writer(&location, self.place.makes_files(), scope)?;
                self.connections.insert(location.clone(), connection);
            }
            let Some(connection) = self.connections.get_mut(&location) else { continue };
            for bad in write(&mut **connection, &events, self.command.continue_on_error, &mut self.totals) {
                self.bad(bad, scope)?;
            }
        }
        stopped.map_or(Ok(()), |bad| self.bad(bad, scope))
    }

    /// The batch by outbox file. Where a bad line ends the command, the lines before it must be the ones written, so
    /// files are then written in the order of the lines; the bad line comes with them, and what stands behind it is dropped.
    fn by_file(&mut self, scope: &HintScope) -> Result<(LinesByFile, Option<BadLine>), CommandError> {
        let mut files = LinesByFile::new();
        self.batch_bytes = 0;
        for (number, event) in std::mem::take(&mut self.batch) {
            let location = match self.place.outbox_for(self.command.app.as_deref(), event.topic()) {
                Ok(location) => location,
                Err(CommandError::User { message, hint }) => {
                    let bad =
                        BadLine { number, why: message, hint, exit: |m, h| CommandError::user(m, h), doubt: None };
                    if !self.command.continue_on_error {
                        return Ok((files, Some(bad)));
                    }
                    self.bad(bad, scope)?;
                    continue;
                }
                Err(failure) => return Err(failure),
            };
            let at = if self.command.continue_on_error {
                files.iter().position(|(other, _)| *other == location)
            } else {
                files.len().checked_sub(1).filter(|last| files[*last].0 == location)
            };
            match at {
                Some(at) => files[at].1.push((number, event)),
                None => files.push((location, vec![(number, event)])),
            }
        }
        Ok((files, None))
    }

    /// Reports a bad line, or ends the command with it.
    fn bad(&mut self, bad: BadLine, scope: &HintScope) -> Result<(), CommandError> {
        let users = bad.is_users();
        let BadLine { number, why, hint, exit, doubt } = bad;
        if self.command.continue_on_error && users {
            self.totals.bad += 1;
            match self.totals.bad {
                ..=REPORTS_MAX => report::error(&format!("line {number}: {why}"), &hint.render(scope)),
                count if count == REPORTS_MAX + 1 => {
                    report::error("more bad lines follow", "they are counted at the end");
                }
                _ => {}
            }
            return Ok(());
        }
        let before = match (doubt, number) {
            (Some(last), _) => {
                format!("lines {number} to {last} may or may not have been written; earlier lines were written")
            }
            (None, 1) => "nothing was written".to_owned(),
            (None, 2) => "line 1 was written; fix the input and continue with: tail -n +2".to_owned(),
            _ => format!(
                "the first {} lines were written; fix the input and continue with: tail -n +{number}",
                number - 1
            ),
        };
        Err(exit(format!("line {number}: {why}"), hint!("{hint}\n  hint: {before}")))
    }
}

/// One transaction. Stops at the first event that a guard refuses unless told to go on; what came before it is
/// committed. Any other fault (a full disk, a lock) is no event's: the whole transaction is undone.
fn write(
    connection: &mut dyn Producer,
    events: &[(u64, NewEvent)],
    go_on: bool,
    totals: &mut EnqueueTotals,
) -> Vec<BadLine> {
    let first = events.first().map_or(0, |(number, _)| *number);
    let undone = |error: &EnqueueError| refused(first, error);
    let (mut written, mut duplicates, mut bad) = (0, 0, Vec::new());
    let mut tx = match connection.begin() {
        Ok(tx) => tx,
        Err(error) => return vec![undone(&error)],
    };
    let batch: Vec<&NewEvent> = events.iter().map(|(_, event)| event).collect();
    let results = tx.enqueue_each(&batch, &|error| go_on && refused(first, error).is_users());
    for ((number, _), result) in events.iter().zip(results) {
        match result {
            Ok(EnqueueOutcome::Written { .. }) => written += 1,
            Ok(EnqueueOutcome::Duplicate) => duplicates += 1,
            Err(error) => {
                let line = refused(*number, &error);
                if !line.is_users() {
                    return vec![undone(&error)];
                }
                bad.push(line);
            }
        }
    }
    if let Err(error) = producer::commit(tx) {
        let last = events.last().map(|(number, _)| *number);
        let doubt = last.filter(|_| producer::may_have_committed(&error));
        return vec![BadLine { doubt, ..undone(&error) }];
    }
    totals.written += written;
    totals.duplicates += duplicates;
    bad
}

fn refused(number: u64, error: &EnqueueError) -> BadLine {
    let exit: fn(String, Hint) -> CommandError = match CommandError::from(error.clone()) {
        CommandError::User { .. } => |m, h| CommandError::user(m, h),
        _ => |m, h| CommandError::unexpected(m, h),
    };
    BadLine { number, why: error.to_string(), hint: error.hint(), exit, doubt: None }
}
