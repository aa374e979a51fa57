//! The command line: from these types follow the parser, `--help`, the completions and the man page.
//!
//! Parsed by `main`. Each command's own arguments stand in its file.

use std::path::PathBuf;
use std::sync::LazyLock;

use clap::{Args, Parser, Subcommand};

use crate::commands;
use crate::places::DatabaseName;

const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  a problem was found, or the input is invalid
  2  an unexpected error; also a usage error in `inbox` and in
     the commands shared with sqloutbox

Logging: LOG_LEVEL=error|warn|info|debug|trace, or RUST_LOG for a filter; JSON unless stderr is a terminal.";

/// A transactional outbox for SQLite: write events in your transaction, and a relay delivers them in order
#[derive(Debug, Parser)]
#[command(name = "litepost", version = version(), after_help = EXIT_CODES, disable_help_subcommand = true)]
pub(crate) struct Cli {
    /// What to do.
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The commands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create or upgrade the outbox tables
    Migrate(commands::migrate::Migrate),
    /// Add events to an outbox
    Enqueue(Box<commands::enqueue::Enqueue>),
    /// Run the relay, which delivers events
    Run(commands::run::Run),
    /// Like `run`, but exit if another relay locked the directory
    Runservice(commands::run::Run),
    /// Make the running relay reload its configuration
    Reload(commands::reload::Reload),
    /// Show the delivery status of each destination
    Status(commands::status::Status),
    /// Watch delivery live in the terminal
    Top(commands::top::Top),
    /// Show the events in the log
    Tail(commands::tail::Tail),
    /// List, replay, edit, discard or export dead letters
    Dead(commands::dead::Dead),
    /// List, show or replay dead letters by table and number
    DeadLetter(commands::dead_letter::DeadLetter),
    /// Deduplicate messages in a consumer's database
    Inbox(commands::inbox::Inbox),
    /// Pause delivery to a destination, topic or key
    Pause(commands::pause::Pause),
    /// Resume paused delivery, or keys held by a dead letter
    Resume(commands::pause::Resume),
    /// Retry blocked keys and an unavailable destination now
    Retry(commands::retry::Retry),
    /// Wait until all current events are delivered
    Drain(commands::drain::Drain),
    /// Move pending events to the dead letters
    Skip(commands::skip::Skip),
    /// Deliver events again from an earlier position
    Rewind(commands::rewind::Rewind),
    /// Delete the delivery state of a removed destination
    Forget(commands::forget::Forget),
    /// Move a destination's delivery state to its new name
    Rename(commands::rename::Rename),
    /// Show the audit log of operator commands
    Audit(commands::audit::Audit),
    /// Import pending rows from sqloutbox files
    Import(commands::import::Import),
    /// Check schema versions before a deployment
    Preflight(commands::preflight::Preflight),
    /// Check for lost, duplicated or modified events
    Verify(commands::verify::Verify),
    /// Show the delivery status of one event
    Where(commands::locate::Locate),
    /// Delete delivered events now
    Prune(commands::prune::Prune),
    /// Resume delivery from a restored or copied outbox
    Adopt(commands::incarnation::Adopt),
    /// Adopt a restored outbox and mark its events as delivered
    FastForward(commands::incarnation::FastForward),
    /// Back up an outbox database while it is in use
    Backup(commands::backup::Backup),
    /// Restore an outbox database from a backup
    Restore(commands::backup::Restore),
    /// Check for risks to durability and delivery
    Doctor(commands::doctor::Doctor),
    /// Measure commit and delivery speed on this machine
    Bench(commands::bench::Bench),
    /// Validate the configuration, and optionally the destinations
    Check(commands::check::Check),
    /// Decrypt an encrypted payload
    Decrypt(commands::decrypt::Decrypt),
    /// Create a starter configuration
    Init(commands::init::Init),
    /// Run an example application and verify its delivery
    Demo(commands::demo::Demo),
    /// Inject faults and verify that no event is lost
    Torture(commands::torture::Torture),
    /// Print the SQL that creates the tables
    Schema(commands::schema::Schema),
    /// List the destination types
    Sinks(commands::sinks::Sinks),
    /// Print completions for a shell
    Completions(commands::completions::Completions),
    /// Print the manual page
    Man(commands::man::Man),
    /// Producer process for `torture`
    #[command(hide = true)]
    TortureProducer(commands::torture::TortureProducer),
    /// Application process for `demo`
    #[command(hide = true)]
    DemoApp(commands::demo_app::DemoApp),
}

impl Command {
    /// What is logged unless the environment says otherwise: a relay tells what it does, other commands what fails.
    pub(crate) const fn log_level(&self) -> &'static str {
        match self {
            Self::Run(_) | Self::Runservice(_) => "info",
            // The screen is the terminal's, line by line.
            Self::Top(_) => "off",
            _ => "warn",
        }
    }
}

/// Which outbox files a command is about.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct Where {
    /// The outbox database, or a directory of outbox files
    #[arg(long, short = 'd', value_name = "FILE", value_parser = DatabaseName)]
    pub(crate) database: Option<PathBuf>,
    /// An app's directory of outbox files
    #[arg(long, value_name = "DIR", conflicts_with = "database", value_parser = DatabaseName)]
    pub(crate) db_dir: Option<PathBuf>,
    /// Configuration file [default: litepost.toml or outbox.toml in the working directory]
    #[arg(long, short = 'c', value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
}

/// A number as Python's `int` reads it, for sqloutbox's flags: one that no row can have is none of the parser's business.
pub(crate) fn number(text: &str) -> Result<i64, String> {
    let digits = text.trim().replace('_', "");
    let is_number = digits.strip_prefix(['-', '+']).unwrap_or(&digits).bytes().all(|byte| byte.is_ascii_digit());
    match digits.parse::<i64>() {
        Ok(number) => Ok(number),
        Err(_) if is_number && digits.len() > 1 => Ok(if digits.starts_with('-') { i64::MIN } else { i64::MAX }),
        Err(error) => Err(error.to_string()),
    }
}

fn version() -> &'static str {
    static TEXT: LazyLock<String> =
        LazyLock::new(|| match option_env!("LITEPOST_COMMIT").filter(|commit| !commit.is_empty()) {
            Some(commit) => format!("{} ({commit}, SQLite {})", env!("CARGO_PKG_VERSION"), rusqlite::version()),
            None => format!("{} (SQLite {})", env!("CARGO_PKG_VERSION"), rusqlite::version()),
        });
    &TEXT
}
