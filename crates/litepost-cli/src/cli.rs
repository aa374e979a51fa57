//! The list of commands, and the dispatch to them. The parser, `--help`, completions and man pages derive from it.
//!
//! Invariant: no command imports this module. Each command's own arguments are in its file.

use std::sync::LazyLock;

use clap::{CommandFactory as _, Parser, Subcommand};
use litepost_core::HintScope;
use litepost_store::browse::WaitReason;

use crate::commands;
use crate::failure::CommandError;

const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  a problem was found, or the input is invalid
  2  an unexpected error; also a usage error in `inbox` and in
     the commands shared with sqloutbox

Logging: LOG_LEVEL=error|warn|info|debug|trace, or RUST_LOG for a filter; JSON unless stderr is a terminal.";

/// A transactional outbox for SQLite and PostgreSQL: write events and jobs in your transaction, and a relay delivers them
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
    Migrate(commands::migrate::MigrateCommand),
    /// Add events to an outbox
    Enqueue(Box<commands::enqueue::EnqueueCommand>),
    /// Run the relay, which delivers events
    Run(commands::run::RunCommand),
    /// Like `run`, but exit if another relay locked the directory
    Runservice(commands::run::RunCommand),
    /// Replicate SQLite tables to another database
    Replicate(Box<commands::replicate::ReplicateCommand>),
    /// Make the running relay reload its configuration
    Reload(commands::reload::ReloadCommand),
    /// Show the delivery status of each destination
    Status(commands::status::StatusCommand),
    /// Watch delivery live in the terminal
    Top(commands::top::TopCommand),
    /// Show the events in the log
    Tail(commands::tail::TailCommand),
    /// List, replay, edit, discard or export dead letters
    Dead(commands::dead::DeadCommand),
    /// List, show or replay dead letters by table and number
    DeadLetter(commands::dead_letter::DeadLetterCommand),
    /// Deduplicate messages in a consumer's database
    Inbox(commands::inbox::InboxCommand),
    /// Pause delivery to a destination, topic or key
    Pause(commands::pause::PauseCommand),
    /// Resume paused delivery, or keys held by a dead letter
    Resume(commands::pause::ResumeCommand),
    /// Retry blocked keys and an unavailable destination now
    Retry(commands::retry::RetryCommand),
    /// Cancel a scheduled event or a tracked job
    Cancel(commands::cancel::CancelCommand),
    /// Wait until all current events are delivered
    Drain(commands::drain::DrainCommand),
    /// Move pending events to the dead letters
    Skip(commands::skip::SkipCommand),
    /// Deliver events again from an earlier position
    Rewind(commands::rewind::RewindCommand),
    /// Delete the delivery state of a removed destination
    Forget(commands::forget::ForgetCommand),
    /// Move a destination's delivery state to its new name
    Rename(commands::rename::RenameCommand),
    /// Show the audit log of operator commands
    Audit(commands::audit::AuditCommand),
    /// Take over a status-column outbox, or the files of sqloutbox
    Import(commands::import::ImportCommand),
    /// Check schema versions before a deployment
    Preflight(commands::preflight::PreflightCommand),
    /// Check for lost, duplicated or modified events
    Verify(commands::verify::VerifyCommand),
    /// Show the delivery status of one event
    Where(commands::locate::LocateCommand),
    /// List the keys that are failing, held or paused
    #[command(after_help = commands::waiting::BLOCKED_HELP)]
    Blocked(commands::waiting::WaitingListArgs),
    /// List the events that are scheduled for later
    #[command(after_help = commands::waiting::SCHEDULED_HELP)]
    Scheduled(commands::waiting::WaitingListArgs),
    /// Delete delivered events now
    Prune(commands::prune::PruneCommand),
    /// Resume delivery from a restored or copied outbox
    Adopt(commands::incarnation::AdoptCommand),
    /// Adopt a restored outbox and mark its events as delivered
    FastForward(commands::incarnation::FastForwardCommand),
    /// Back up an outbox database while it is in use
    Backup(commands::backup::BackupCommand),
    /// Restore an outbox database from a backup
    Restore(commands::backup::RestoreCommand),
    /// Check for risks to durability and delivery
    Doctor(commands::doctor::DoctorCommand),
    /// Measure commit and delivery speed on this machine
    Bench(commands::bench::BenchCommand),
    /// Validate the configuration, and optionally the destinations
    Check(commands::check::CheckCommand),
    /// Decrypt an encrypted payload
    Decrypt(commands::decrypt::DecryptCommand),
    /// Create a starter configuration
    Init(commands::init::InitCommand),
    /// Run an example application and verify its delivery
    Demo(commands::demo::DemoCommand),
    /// Inject faults and verify that no event is lost
    Torture(commands::torture::TortureCommand),
    /// Print the SQL that creates the tables
    Schema(commands::schema::SchemaCommand),
    /// List the destination types
    Sinks(commands::sinks::SinksCommand),
    /// Print completions for a shell
    Completions(commands::completions::CompletionsCommand),
    /// Print the manual page
    Man(commands::man::ManCommand),
    /// Producer process for `torture`
    #[command(hide = true)]
    TortureProducer(commands::torture::TortureProducerCommand),
    /// Application process for `demo`
    #[command(hide = true)]
    DemoApp(commands::demo_app::DemoAppCommand),
}

impl Command {
    /// The log level unless the environment sets one. A relay logs its activity, and other commands only problems.
    pub(crate) const fn log_level(&self) -> &'static str {
        match self {
            Self::Run(_) | Self::Runservice(_) => "info",
            // Log lines would corrupt the full-screen display.
            Self::Top(_) => "off",
            _ => "warn",
        }
    }
}

/// Runs the command that was asked for.
pub(crate) fn run(cli: Cli, scope: &mut HintScope) -> Result<(), CommandError> {
    match cli.command {
        Command::Migrate(command) => commands::migrate::run(&command, scope),
        Command::Enqueue(command) => commands::enqueue::run(&command, scope),
        Command::Run(command) => commands::run::run(&command, commands::run::OnRunningRelay::StandBy, scope),
        Command::Runservice(command) => commands::run::run(&command, commands::run::OnRunningRelay::End, scope),
        Command::Replicate(command) => commands::replicate::run(&command, scope),
        Command::Status(command) => commands::status::run(&command, scope),
        Command::Top(command) => commands::top::run(&command, scope),
        Command::Tail(command) => commands::tail::run(&command, scope),
        Command::Dead(command) => commands::dead::run(&command, scope),
        Command::DeadLetter(command) => commands::dead_letter::run(&command, scope),
        Command::Inbox(command) => commands::inbox::run(&command),
        Command::Pause(command) => commands::pause::pause(&command, scope),
        Command::Resume(command) => commands::pause::resume(&command, scope),
        Command::Retry(command) => commands::retry::run(&command, scope),
        Command::Cancel(command) => commands::cancel::run(&command, scope),
        Command::Drain(command) => commands::drain::run(&command, scope),
        Command::Skip(command) => commands::skip::run(&command, scope),
        Command::Reload(command) => commands::reload::run(&command, scope),
        Command::Rewind(command) => commands::rewind::run(&command, scope),
        Command::Forget(command) => commands::forget::run(&command, scope),
        Command::Rename(command) => commands::rename::run(&command, scope),
        Command::Audit(command) => commands::audit::run(&command, scope),
        Command::Import(command) => commands::import::run(&command, scope),
        Command::Preflight(command) => commands::preflight::run(&command, scope),
        Command::Verify(command) => commands::verify::run(&command, scope),
        Command::Prune(command) => commands::prune::run(&command, scope),
        Command::Where(command) => commands::locate::run(&command, scope),
        Command::Blocked(command) => commands::waiting::run(&command, WaitReason::Blocked, scope),
        Command::Scheduled(command) => commands::waiting::run(&command, WaitReason::Scheduled, scope),
        Command::Adopt(command) => commands::incarnation::adopt(&command, scope),
        Command::FastForward(command) => commands::incarnation::fast_forward(&command, scope),
        Command::Backup(command) => commands::backup::backup(&command),
        Command::Restore(command) => commands::backup::restore(&command),
        Command::Doctor(command) => commands::doctor::run(&command, scope),
        Command::Bench(command) => commands::bench::run(&command, scope),
        Command::Decrypt(command) => commands::decrypt::run(&command),
        Command::Check(command) => commands::check::run(&command, scope),
        Command::Init(command) => commands::init::run(&command),
        Command::Demo(command) => commands::demo::run(&command),
        Command::DemoApp(command) => commands::demo_app::run(&command),
        Command::Torture(command) => commands::torture::run(&command),
        Command::TortureProducer(command) => commands::torture::produce(&command),
        Command::Schema(command) => commands::schema::run(&command, scope),
        Command::Sinks(command) => commands::sinks::run(&command),
        Command::Completions(command) => commands::completions::run(&command, Cli::command()),
        Command::Man(command) => commands::man::run(&command, Cli::command()),
    }
}

fn version() -> &'static str {
    static VERSION_TEXT: LazyLock<String> =
        LazyLock::new(|| match option_env!("LITEPOST_COMMIT").filter(|commit| !commit.is_empty()) {
            Some(commit) => format!("{} ({commit}, SQLite {})", env!("CARGO_PKG_VERSION"), rusqlite::version()),
            None => format!("{} (SQLite {})", env!("CARGO_PKG_VERSION"), rusqlite::version()),
        });
    &VERSION_TEXT
}
