//! `litepost inbox claim`: one message, once.
//!
//! Invariant: `first` is told only after the commit, and nothing is committed when the command behind `--` has failed.

use std::process::{ExitStatus, Stdio};

use clap::Args;
use litepost_inbox::{Claim as Claimed, Inbox, MessageId, Scope};
use opentelemetry::KeyValue;
use opentelemetry::trace::SpanKind;
use tokio::process::Command;

use super::InboxArgs;
use super::connect::InboxConnection;
use crate::failure::CommandError;
use crate::output;
use crate::telemetry::TelemetryGuard;

pub(super) const EXAMPLES: &str = "\
Examples:
  litepost inbox claim --url sqlite:consumer.db --scope mail.v1 --id 42 -- ./send-mail.sh 42
  if litepost inbox claim --url $DATABASE_URL --scope report.daily --id 2026-11-30; then ./report.sh; fi

Without a command, the marker is committed immediately. Exit codes: 0 first claim, 1 duplicate, 2
error.

With a command, the marker is committed only if the command succeeds. Exit codes: 0 it succeeded or
the message is a duplicate, 1 it failed and can be retried. The command's writes are not part of the
claim's transaction, so it runs again if this process is killed before the commit. SIGTERM is
forwarded to the command, which keeps the claim until it exits. Other claims of the same message
wait. On SQLite all other writers wait too, so the command must not write to that database and
should be short.";

/// Claim a message.
#[derive(Debug, Args)]
pub(super) struct InboxClaimCommand {
    #[command(flatten)]
    place: InboxArgs,
    /// Consumer name, such as orders.ship.v1; each scope handles a message once
    #[arg(long, allow_hyphen_values = true)]
    scope: String,
    /// Message ID from the broker or producer
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    id: String,
    /// The message's traceparent header [default: $TRACEPARENT]
    #[arg(long, value_name = "TRACEPARENT")]
    traceparent: Option<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// A command to run when the message is new
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
}

impl InboxClaimCommand {
    /// Whether the answer is all that is wanted, and no command follows.
    pub(super) fn is_bare(&self) -> bool {
        self.command.first().is_none_or(String::is_empty)
    }

    /// Whether `--` announces a command in vain, as in `-- $HANDLER` if the variable is empty.
    fn lacks_announced_command(&self) -> bool {
        let words: Vec<_> = std::env::args_os().collect();
        let [.., previous_word, last_word] = &words[..] else { return false };
        let is_value =
            (previous_word == "--id" && self.id == "--") || (previous_word == "--scope" && self.scope == "--");
        self.is_bare() && (!self.command.is_empty() || (last_word == "--" && !is_value))
    }
}

enum ClaimedWorkOutcome {
    Duplicate,
    Done,
    Failed(ExitStatus),
}

/// Claims.
pub(super) async fn run(claim: &InboxClaimCommand) -> Result<(), CommandError> {
    let (scope, id) = (Scope::new(claim.scope.as_str())?, MessageId::new(claim.id.as_str())?);
    if claim.lacks_announced_command() {
        return Err(CommandError::user(
            "no command follows `--`, so the message was not claimed",
            "give the command after `--`, or remove `--` to claim without one",
        ));
    }
    let inbox = claim.place.inbox()?;
    let database = InboxConnection::open(&claim.place.url).await?;
    let telemetry = TelemetryGuard::start();
    let span = telemetry.span(
        format!("claim {}", claim.scope),
        SpanKind::Consumer,
        claim.traceparent.as_deref(),
        [
            KeyValue::new("messaging.system", "litepost"),
            KeyValue::new("messaging.operation.name", "claim"),
            KeyValue::new("messaging.operation.type", "process"),
            KeyValue::new("messaging.message.id", claim.id.clone()),
            KeyValue::new("litepost.scope", claim.scope.clone()),
        ],
    );
    let done = claimed(database, &inbox, &scope, &id, claim, span.traceparent().as_deref()).await;
    let word = match done {
        Ok(ClaimedWorkOutcome::Duplicate) => "duplicate",
        Ok(ClaimedWorkOutcome::Done) => "first",
        Ok(ClaimedWorkOutcome::Failed(_)) | Err(_) => "failed",
    };
    span.end(&done, word);
    let work = done?;
    if claim.json {
        let code = if let ClaimedWorkOutcome::Failed(status) = &work { status.code() } else { None };
        output::json(&serde_json::json!({ "claim": word, "scope": claim.scope, "id": claim.id, "exit_code": code }))?;
    } else if claim.command.is_empty() || !matches!(work, ClaimedWorkOutcome::Done) {
        output::line(word)?;
    }
    match work {
        ClaimedWorkOutcome::Failed(status) => Err(CommandError::user(
            format!("{} failed with {status}; its claim was rolled back", claim.command[0]),
            "fix the command and try again",
        )),
        ClaimedWorkOutcome::Duplicate if claim.command.is_empty() => Err(CommandError::Finding),
        ClaimedWorkOutcome::Duplicate | ClaimedWorkOutcome::Done => Ok(()),
    }
}

async fn claimed(
    database: InboxConnection,
    inbox: &Inbox,
    scope: &Scope,
    id: &MessageId,
    claim: &InboxClaimCommand,
    traceparent: Option<&str>,
) -> Result<ClaimedWorkOutcome, CommandError> {
    match database {
        #[cfg(feature = "postgres")]
        InboxConnection::Postgres(mut client) => {
            let tx = client.transaction().await.map_err(litepost_inbox::InboxError::from)?;
            let work = act(inbox.claim(&tx, scope, id).await?, &claim.command, traceparent).await?;
            if let ClaimedWorkOutcome::Done = work {
                tx.commit().await.map_err(litepost_inbox::InboxError::from)?;
            }
            Ok(work)
        }
        #[cfg(feature = "mysql")]
        InboxConnection::MySql(mut conn) => {
            let mut tx = conn
                .start_transaction(mysql_async::TxOpts::default())
                .await
                .map_err(litepost_inbox::InboxError::from)?;
            let work = act(inbox.claim(&mut tx, scope, id).await?, &claim.command, traceparent).await?;
            match work {
                ClaimedWorkOutcome::Done => tx.commit().await,
                _ => tx.rollback().await,
            }
            .map_err(litepost_inbox::InboxError::from)?;
            conn.disconnect().await.map_err(litepost_inbox::InboxError::from)?;
            Ok(work)
        }
        InboxConnection::Sqlite(mut connection) => {
            let tx = connection.transaction_with_behavior(rusqlite::TransactionBehavior::Immediate);
            let tx = tx.map_err(litepost_inbox::InboxError::from)?;
            let work = act(inbox.claim(&tx, scope, id)?, &claim.command, traceparent).await?;
            if let ClaimedWorkOutcome::Done = work {
                tx.commit().map_err(litepost_inbox::InboxError::from)?;
            }
            Ok(work)
        }
    }
}

/// Runs the caller's command when the message is new, within the claim's trace.
async fn act(
    claimed: Claimed,
    command: &[String],
    traceparent: Option<&str>,
) -> Result<ClaimedWorkOutcome, CommandError> {
    let (Claimed::First, [program, arguments @ ..]) = (claimed, command) else {
        return Ok(if claimed.is_first() { ClaimedWorkOutcome::Done } else { ClaimedWorkOutcome::Duplicate });
    };
    let mut child = Command::new(program);
    child.args(arguments).stdin(Stdio::inherit()).envs(traceparent.map(|text| ("TRACEPARENT", text)));
    // If this process exited first, the claim would be released while the command still runs.
    let status = crate::platform::run_to_end(child).await.map_err(|error| {
        CommandError::user(format!("{program} cannot be started: {error}"), "check its name and execute permission")
    })?;
    Ok(if status.success() { ClaimedWorkOutcome::Done } else { ClaimedWorkOutcome::Failed(status) })
}
