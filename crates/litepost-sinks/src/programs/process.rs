//! The program of an exec destination while it runs: its pipes, its end, its words.
//!
//! Used by the sink next door. Invariant: the program ends with its [`RunningProgram`] (killed if it must be; the Python host
//! ends by itself), its stderr goes to the log line by line, and a line of any length takes a bounded amount of memory.

use std::collections::VecDeque;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use litepost_core::{Unavailable, UnavailableKind};
use parking_lot::Mutex;
use secrecy::ExposeSecret as _;
use serde::Deserialize;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};

use super::{LaunchSpec, wire};

/// A longer answer is no answer.
const ANSWER_BYTES_MAX: u64 = 64 << 20;
/// A longer line of stderr is cut.
const LOG_BYTES_MAX: u64 = 4 << 10;
/// Starts a [`HandlerLogRecord`] on stderr.
const RECORD_START: u8 = 0x1e;
/// Enough for the hosts' 8,000 characters, even if each is escaped.
const RECORD_BYTES_MAX: u64 = 100 << 10;
/// How long a program may take to end after its stdin was closed.
const END_WITHIN: Duration = Duration::from_secs(5);
/// How long its last words may take after its stdout was closed.
const LAST_WORDS_WITHIN: Duration = Duration::from_millis(300);

pub(super) struct RunningProgram {
    name: String,
    child: Child,
    stdin: Option<ChildStdin>,
    stdout: BufReader<ChildStdout>,
    last_words: Arc<Mutex<String>>,
    has_greeted: bool,
    is_writer: bool,
}

impl RunningProgram {
    /// Starts it.
    pub(super) fn start(launch: &LaunchSpec, destination: &Arc<str>) -> Result<Self, Unavailable> {
        let name = launch.program.display().to_string();
        let cannot =
            |why: String| Unavailable::new(UnavailableKind::Connect, format!("{name} cannot be started: {why}"));
        let mut command = Command::new(&launch.program);
        command
            .args(&launch.arguments)
            .envs(launch.env.iter().map(|(name, value)| (name, value.expose_secret())))
            .kill_on_drop(!launch.statements);
        // The folder of `--config litepost.toml` has no name, and is this one.
        if !launch.folder.as_os_str().is_empty() {
            command.current_dir(&launch.folder);
        }
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        // A Ctrl+C in the terminal is the relay's: it finishes with the program before it ends it.
        crate::platform::use_own_process_group(&mut command);
        let mut child = command.spawn().map_err(|error| {
            // The system gives the same error for a missing directory as for a missing program.
            let folder = &launch.folder;
            if folder.as_os_str().is_empty() || folder.is_dir() {
                return cannot(error.to_string());
            }
            let message = format!("the working directory {} does not exist; correct connection.cwd", folder.display());
            Unavailable::new(UnavailableKind::Connect, message)
        })?;
        let (Some(stdin), Some(stdout), Some(stderr)) = (child.stdin.take(), child.stdout.take(), child.stderr.take())
        else {
            return Err(cannot("its pipes could not be opened".into()));
        };
        let last_words = Arc::new(Mutex::new(String::new()));
        tokio::spawn(log(stderr, Arc::clone(destination), Arc::clone(&last_words)));
        Ok(Self {
            name,
            child,
            stdin: Some(stdin),
            stdout: BufReader::new(stdout),
            last_words,
            has_greeted: false,
            is_writer: launch.statements,
        })
    }

    /// Says hello and waits for the program to be ready. A writer that runs, but reports an outage, fails with
    /// [`UnavailableKind::Server`], as it would in a call. Every other failure is [`UnavailableKind::Connect`].
    pub(super) async fn hello(&mut self, line: &[u8]) -> Result<wire::ProgramCapabilities, Unavailable> {
        let answer = self.ask(line).await?;
        self.has_greeted = true;

        wire::ready(&answer).map_err(|error| {
            let is_writer_outage = self.is_writer && matches!(error, wire::StartError::Reported(_));
            let kind = if is_writer_outage { UnavailableKind::Server } else { UnavailableKind::Connect };
            Unavailable::new(kind, self.blame(&error.to_string()))
        })
    }

    /// Writes a line and reads one. Both at once: a program may answer before it has read everything.
    pub(super) async fn ask(&mut self, line: &[u8]) -> Result<Vec<u8>, Unavailable> {
        let Some(stdin) = &mut self.stdin else {
            return Err(Unavailable::new(UnavailableKind::Connect, format!("{}: its stdin is closed", self.name)));
        };
        let mut answer = Vec::new();
        let write = async {
            stdin.write_all(line).await?;
            stdin.flush().await
        };
        let mut limited = (&mut self.stdout).take(ANSWER_BYTES_MAX);
        let (written, read) = tokio::join!(write, limited.read_until(b'\n', &mut answer));
        // A failed write shows as the end of stdout.
        drop(written);
        self.check_line(&answer, read).await.map(|()| answer)
    }

    /// Appends the next line of stdout to `line`, and writes `outgoing` meanwhile. Loses nothing if it is cancelled.
    pub(super) async fn read_line(
        &mut self,
        outgoing: &mut VecDeque<u8>,
        line: &mut Vec<u8>,
    ) -> Result<(), Unavailable> {
        let write = async {
            if let Some(stdin) = &mut self.stdin {
                // A failed write shows as the end of stdout.
                let _ = stdin.write_all_buf(outgoing).await;
                let _ = stdin.flush().await;
            }
            std::future::pending().await
        };
        let mut limited = (&mut self.stdout).take(ANSWER_BYTES_MAX.saturating_sub(line.len() as u64));
        let read = tokio::select! {
            biased;
            never = write => never,
            read = limited.read_until(b'\n', line) => read,
        };
        self.check_line(line, read).await
    }

    async fn check_line(&mut self, line: &[u8], read: std::io::Result<usize>) -> Result<(), Unavailable> {
        let what = match read {
            Ok(_) if line.last() == Some(&b'\n') => return Ok(()),
            Ok(_) if line.len() as u64 >= ANSWER_BYTES_MAX => "replied with a line longer than 64 MiB".to_owned(),
            Ok(_) => self.end().await,
            Err(error) => format!("sent a reply that cannot be read: {error}"),
        };
        Err(Unavailable::new(UnavailableKind::Connect, self.blame(&what)))
    }

    /// What has become of a program that closed its stdout.
    async fn end(&mut self) -> String {
        match tokio::time::timeout(END_WITHIN, self.child.wait()).await {
            Ok(Ok(status)) => {
                // What it said at the end is on its way through the other pipe.
                tokio::time::sleep(LAST_WORDS_WITHIN).await;
                if status.success() && !self.has_greeted {
                    return format!("{}; {}", ended(status), wire::PROTOCOL_HINT);
                }
                ended(status)
            }
            Ok(Err(error)) => format!("closed its stdout, and its exit status is unknown: {error}"),
            Err(_) => "closed its stdout without replying".into(),
        }
    }

    /// `why`, with the program's name and the last line it wrote to stderr.
    pub(super) fn blame(&self, why: &str) -> String {
        let words = self.last_words.lock();
        if words.is_empty() {
            format!("{} {why}", self.name)
        } else {
            format!("{} {why}; last output on stderr: {words}", self.name)
        }
    }

    /// The id of the process and of its group, until it has ended.
    pub(super) fn id(&self) -> Option<u32> {
        self.child.id()
    }

    /// Ends the process at once.
    pub(super) async fn kill(&mut self) {
        let _ = self.child.kill().await;
    }

    /// Closes its stdin and waits for it to end by itself; after a while it is killed.
    pub(super) async fn close(&mut self) {
        self.stdin = None;
        if tokio::time::timeout(END_WITHIN, self.child.wait()).await.is_err() {
            self.kill().await;
        }
    }
}

fn ended(status: ExitStatus) -> String {
    match status.code() {
        Some(code) => format!("exited with status {code} without replying"),
        // `signal: 9 (SIGKILL)` and the like.
        None => format!("was terminated ({status}) without replying"),
    }
}

/// What a handler has printed or logged.
#[derive(Deserialize)]
struct HandlerLogRecord {
    level: String,
    event: Option<String>,
    message: String,
}

impl HandlerLogRecord {
    fn parse(line: &[u8]) -> Self {
        let record = line.strip_prefix(&[RECORD_START]).and_then(|json| serde_json::from_slice(json).ok());
        let plain =
            || Self { level: "info".into(), event: None, message: String::from_utf8_lossy(line).trim_end().into() };
        record.unwrap_or_else(plain)
    }

    fn log(&self, destination: &str) {
        let (level, message) = match self.message.strip_prefix("WARNING:") {
            Some(warning) if self.level == "info" => ("warn", warning.trim_start()),
            _ => (self.level.as_str(), self.message.as_str()),
        };
        let event_id = self.event.as_deref();
        match level {
            "error" => tracing::error!(%destination, event_id, "{message}"),
            "warn" => tracing::warn!(%destination, event_id, "{message}"),
            "debug" => tracing::debug!(%destination, event_id, "{message}"),
            _ => tracing::info!(%destination, event_id, "{message}"),
        }
    }
}

/// Its stderr, line by line, into the log.
async fn log(stderr: ChildStderr, destination: Arc<str>, last_words: Arc<Mutex<String>>) {
    let mut stderr = BufReader::new(stderr);
    while let Ok(&[first, ..]) = stderr.fill_buf().await {
        let (mut line, limit) = (Vec::new(), if first == RECORD_START { RECORD_BYTES_MAX } else { LOG_BYTES_MAX });
        if (&mut stderr).take(limit).read_until(b'\n', &mut line).await.is_err() {
            return;
        }
        let mut record = HandlerLogRecord::parse(&line);
        record.message = litepost_connect::mask::apply(&destination, &record.message);
        if let Some(last) = record.message.lines().rfind(|line| !line.trim().is_empty()) {
            record.log(&destination);
            last.clone_into(&mut last_words.lock());
        }
    }
}
