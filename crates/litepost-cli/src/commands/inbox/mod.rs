//! `litepost inbox`: the consumer's side, for cron and shell scripts.
//!
//! Invariant: a marker is committed only with success: with a command of the caller's behind `--`, it is committed after
//! that command has ended well, and rolled back otherwise.

mod claim;
mod connect;
mod tend;

use clap::{Args, Subcommand};
use litepost_inbox::{InboxError, InboxOptions};

use crate::failure::CommandError;

const EXAMPLES: &str = "\
Examples:
  litepost inbox schema --dialect postgres
  litepost inbox claim --url postgres://app@db/shop --scope orders.ship.v1 --id 0197-42 -- ./ship.sh 42
  litepost inbox status --url sqlite:consumer.db --json
  litepost inbox clean --url $DATABASE_URL --retention 30d --redelivery 14d --dry-run
  litepost inbox forget --url sqlite:consumer.db --scope orders.ship.v1 --id 0197-42

Set LITEPOST_INBOX_URL instead of --url to keep the URL out of the process list.";

/// Make a consumer idempotent, from the shell.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct InboxCommand {
    #[command(subcommand)]
    action: InboxSubcommand,
}

#[derive(Debug, Subcommand)]
enum InboxSubcommand {
    /// Print the DDL of the table, for your own migrations
    #[command(after_help = EXAMPLES)]
    Schema(tend::InboxSchemaCommand),
    /// Claim a message, optionally running a command given after --
    #[command(after_help = claim::EXAMPLES)]
    Claim(claim::InboxClaimCommand),
    /// Show how many markers there are, and how old
    #[command(after_help = EXAMPLES)]
    Status(tend::InboxStatusCommand),
    /// Delete markers older than the retention
    #[command(after_help = EXAMPLES)]
    Clean(tend::InboxCleanCommand),
    /// Delete a marker, or a whole scope, so that its messages can be handled again
    #[command(after_help = EXAMPLES)]
    Forget(tend::InboxForgetCommand),
}

/// Where the inbox is.
#[derive(Debug, Args)]
struct InboxArgs {
    /// The consumer's database: postgres://…, mysql://… or sqlite:PATH
    #[arg(long, value_name = "URL", env = "LITEPOST_INBOX_URL", hide_env_values = true)]
    url: String,
    /// The table, or schema.table
    #[arg(long, value_name = "NAME", default_value = "inbox")]
    table: String,
}

impl InboxArgs {
    fn inbox(&self) -> Result<litepost_inbox::Inbox, CommandError> {
        Ok(litepost_inbox::Inbox::with_options(&self.table, InboxOptions::default())?)
    }
}

/// Does what was asked.
pub(crate) fn run(command: &InboxCommand) -> Result<(), CommandError> {
    match &command.action {
        InboxSubcommand::Schema(schema) => tend::schema(schema),
        // To a script, 1 means a duplicate: nothing else may end like that.
        InboxSubcommand::Claim(one) if one.is_bare() => wait_for(claim::run(one)).map_err(CommandError::of_deployment),
        InboxSubcommand::Claim(one) => wait_for(claim::run(one)),
        InboxSubcommand::Status(status) => wait_for(tend::status(status)),
        InboxSubcommand::Clean(clean) => wait_for(tend::clean(clean)),
        InboxSubcommand::Forget(forget) => wait_for(tend::forget(forget)),
    }
}

/// Runs to the end on one thread: these commands do one thing after the other.
fn wait_for(work: impl Future<Output = Result<(), CommandError>>) -> Result<(), CommandError> {
    crate::operation_args::runtime(tokio::runtime::Builder::new_current_thread(), "check the limits of this process")?
        .block_on(work)
}

impl From<InboxError> for CommandError {
    fn from(error: InboxError) -> Self {
        let (message, hint) = (error.to_string(), error.hint().into());
        match error {
            InboxError::Database { .. } | InboxError::Contended { .. } => Self::Unexpected { message, hint },
            _ => Self::User { message, hint },
        }
    }
}

impl From<litepost_inbox::IdentError> for CommandError {
    fn from(error: litepost_inbox::IdentError) -> Self {
        InboxError::from(error).into()
    }
}
