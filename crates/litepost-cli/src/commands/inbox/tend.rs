//! `litepost inbox schema | status | clean | forget`: the operator's part.
//!
//! Invariant: what is deleted is named first: `clean --dry-run` counts by the same cutoffs, and `forget` takes one scope.

use std::io::IsTerminal as _;
use std::time::{Duration, SystemTime};

use clap::{Args, ValueEnum};
use indicatif::{ProgressBar, ProgressStyle};
use litepost_core::hint;
use litepost_inbox::driver::CleanDriver;
use litepost_inbox::{
    CleanPlan, Cleaner, CleanupResult, Dialect, Inbox, InboxOptions, MessageId, RedeliveryHorizon, Scope,
};

use super::InboxArgs;
use super::connect::{self, InboxConnection};
use crate::args::ValueError;
use crate::failure::CommandError;
use crate::output::{self, BufferedStdout, age, harmless};

/// Print the DDL.
#[derive(Debug, Args)]
pub(super) struct InboxSchemaCommand {
    /// SQL dialect
    #[arg(long, value_enum, required_unless_present = "url")]
    dialect: Option<DialectArg>,
    /// Infer the dialect from this URL, without connecting
    #[arg(long, value_name = "URL", env = "LITEPOST_INBOX_URL", hide_env_values = true, conflicts_with = "dialect")]
    url: Option<String>,
    /// The table, or schema.table
    #[arg(long, value_name = "NAME", default_value = "inbox")]
    table: String,
    /// Add a column for results, so that a duplicate can return the first result
    #[arg(long)]
    results: bool,
    /// Add a column for payload digests, to detect an ID reused with different content
    #[arg(long)]
    digests: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum DialectArg {
    Postgres,
    Mysql,
    Sqlite,
}

/// Show what there is.
#[derive(Debug, Args)]
pub(super) struct InboxStatusCommand {
    #[command(flatten)]
    place: InboxArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Delete old markers.
#[derive(Debug, Args)]
pub(super) struct InboxCleanCommand {
    #[command(flatten)]
    place: InboxArgs,
    /// How long a marker is kept: 30d, 12h
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    retention: Duration,
    /// Longest time after which a message can be redelivered, including replays and backfills
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    redelivery: Duration,
    /// Longest normal idle time of a consumer; longer gaps count as downtime, during which markers do not age
    #[arg(long, value_name = "TIME", value_parser = parse_time, default_value = "0s")]
    downtime: Duration,
    /// Markers per transaction
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    batch: u32,
    /// Count markers without deleting them
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Reads a duration. A number without a unit is seconds, unless it is so small that days or hours were probably meant.
fn parse_time(text: &str) -> Result<Duration, ValueError> {
    const LIKELY_SECONDS_MIN: Duration = Duration::from_secs(1_000);

    let duration = crate::flags::parse_seconds(text).map_err(ValueError::Shared)?;
    let has_unit = crate::flags::parse_age_ms(text).is_ok();
    if !has_unit && !duration.is_zero() && duration < LIKELY_SECONDS_MIN {
        return Err(ValueError::NoUnit(duration.as_secs_f64()));
    }
    Ok(duration)
}

/// Delete markers by name.
#[derive(Debug, Args)]
pub(super) struct InboxForgetCommand {
    #[command(flatten)]
    place: InboxArgs,
    /// The consumer
    #[arg(long, allow_hyphen_values = true)]
    scope: String,
    /// One message
    #[arg(
        long,
        value_name = "ID",
        allow_hyphen_values = true,
        required_unless_present = "all",
        conflicts_with = "all"
    )]
    id: Option<String>,
    /// Every message of the scope
    #[arg(long)]
    all: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Runs the same code on whichever connection is open.
macro_rules! on {
    ($database:expr, $connection:ident => $work:expr) => {
        match $database {
            #[cfg(feature = "postgres")]
            InboxConnection::Postgres(boxed) => {
                let $connection = &mut **boxed;
                $work
            }
            #[cfg(feature = "mysql")]
            InboxConnection::MySql($connection) => $work,
            InboxConnection::Sqlite($connection) => $work,
        }
    };
}

pub(super) fn schema(schema: &InboxSchemaCommand) -> Result<(), CommandError> {
    let dialect = match (schema.dialect, &schema.url) {
        (Some(DialectArg::Postgres), _) => Dialect::Postgres,
        (Some(DialectArg::Mysql), _) => Dialect::MySql,
        (Some(DialectArg::Sqlite), _) => Dialect::Sqlite,
        (None, url) => connect::dialect(url.as_deref().unwrap_or_default())?,
    };
    let options = InboxOptions { results: schema.results, digests: schema.digests, ..InboxOptions::default() };
    let text = Inbox::with_options(&schema.table, options)?.schema(dialect);
    output::line(text.trim_end())
}

pub(super) async fn status(status: &InboxStatusCommand) -> Result<(), CommandError> {
    let inbox = status.place.inbox()?;
    let mut database = InboxConnection::open(&status.place.url).await?;
    on!(&mut database, connection => inbox.check(&mut *connection).await)?;
    let found = on!(&mut database, connection => inbox.status(&mut *connection).await)?;
    if status.json {
        let scopes: Vec<serde_json::Value> = found
            .scopes
            .iter()
            .map(|scope| {
                serde_json::json!({
                    "scope": scope.scope, "markers": scope.markers,
                    "oldest_ms": epoch_ms(scope.oldest), "newest_ms": epoch_ms(scope.newest),
                })
            })
            .collect();
        return output::json(&serde_json::json!({
            "table": status.place.table, "markers": found.markers, "now_ms": epoch_ms(Some(found.now)),
            "oldest_ms": epoch_ms(found.oldest), "newest_ms": epoch_ms(found.newest), "scopes": scopes,
        }));
    }
    let mut out = BufferedStdout::new();
    if found.scopes.is_empty() {
        out.line("no markers")?;
        return out.flush();
    }
    let since = |at: Option<SystemTime>| {
        at.and_then(|at| found.now.duration_since(at).ok()).map_or_else(|| "-".to_owned(), |past| age(ms(past)))
    };
    let mut table = output::table(["SCOPE", "MARKERS", "OLDEST", "NEWEST"]);
    for scope in &found.scopes {
        table.add_row([harmless(&scope.scope), scope.markers.to_string(), since(scope.oldest), since(scope.newest)]);
    }
    out.line(output::trimmed(&table))?;
    out.flush()
}

pub(super) async fn clean(clean: &InboxCleanCommand) -> Result<(), CommandError> {
    let inbox = clean.place.inbox()?;
    let horizon = RedeliveryHorizon::new(clean.redelivery, clean.downtime);
    let mut cleaner = Cleaner::new(&inbox, clean.retention, horizon)?.batch_size(clean.batch)?;
    let mut database = InboxConnection::open(&clean.place.url).await?;
    if clean.dry_run {
        let plan = on!(&mut database, connection => cleaner.plan(&mut *connection).await)?;
        return print_plan(&plan, clean.json);
    }
    let bar = progress();
    let shown = bar.clone();
    cleaner = cleaner.on_progress(move |progress| shown.set_position(progress.deleted));
    let result = on!(&mut database, connection => cleaner.run(&mut *connection).await);
    bar.finish_and_clear();
    print_result(&result?, clean.json)
}

pub(super) async fn forget(forget: &InboxForgetCommand) -> Result<(), CommandError> {
    let inbox = forget.place.inbox()?;
    let scope = Scope::new(forget.scope.as_str())?;
    let id = forget.id.as_deref().map(MessageId::new).transpose()?;
    let mut database = InboxConnection::open(&forget.place.url).await?;
    let forgotten = on!(&mut database, connection => one_or_all(&inbox, &mut *connection, &scope, id.as_ref()).await)?;
    if forget.json {
        output::json(&serde_json::json!({ "forgotten": forgotten }))?;
    } else {
        output::line(format_args!("{forgotten} forgotten"))?;
    }
    if forgotten == 0 && id.is_some() {
        return Err(CommandError::user(
            "there is no such marker",
            hint!("run `litepost inbox status --url URL` to list the scopes"),
        ));
    }
    Ok(())
}

async fn one_or_all<D: CleanDriver>(
    inbox: &Inbox,
    connection: &mut D,
    scope: &Scope,
    id: Option<&MessageId>,
) -> Result<u64, CommandError> {
    match id {
        Some(id) => Ok(u64::from(inbox.forget(connection, scope, id).await?)),
        None => Ok(inbox.forget_scope(connection, scope).await?),
    }
}

fn print_plan(plan: &CleanPlan, json: bool) -> Result<(), CommandError> {
    if json {
        let own: Vec<serde_json::Value> = plan
            .own
            .iter()
            .map(|own| {
                let silence = u64::try_from(own.silence.as_millis()).unwrap_or(u64::MAX);
                serde_json::json!({ "scope": own.scope, "cutoff_ms": epoch_ms(Some(own.cutoff)), "silence_ms": silence })
            })
            .collect();
        return output::json(&serde_json::json!({
            "dry_run": true, "would_delete": plan.doomed, "cutoff_ms": epoch_ms(Some(plan.cutoff)), "own_cutoffs": own,
        }));
    }
    let mut out = BufferedStdout::new();
    out.line(format_args!("would delete {} markers from before {}", plan.doomed, when(plan.cutoff)))?;
    for own in &plan.own {
        out.line(format_args!(
            "  {}: from before {} ({} of downtime)",
            harmless(&own.scope),
            when(own.cutoff),
            age(ms(own.silence))
        ))?;
    }
    out.flush()
}

fn print_result(result: &CleanupResult, json: bool) -> Result<(), CommandError> {
    if json {
        return output::json(
            &serde_json::json!({ "deleted": result.deleted, "cutoff_ms": epoch_ms(Some(result.cutoff)) }),
        );
    }
    output::line(format_args!("deleted {} markers from before {}", result.deleted, when(result.cutoff)))
}

/// A count that moves, on a terminal.
fn progress() -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let bar = ProgressBar::new_spinner();
    if let Ok(style) = ProgressStyle::with_template("{spinner} {pos} markers deleted, {per_sec}") {
        bar.set_style(style);
    }
    bar
}

fn ms(past: Duration) -> i64 {
    i64::try_from(past.as_millis()).unwrap_or(i64::MAX)
}

fn epoch_ms(at: Option<SystemTime>) -> Option<i64> {
    at.and_then(|at| at.duration_since(SystemTime::UNIX_EPOCH).ok()).map(ms)
}

fn when(at: SystemTime) -> String {
    jiff::Timestamp::try_from(at).map_or_else(|_| "the beginning".to_owned(), |at| at.strftime("%F %TZ").to_string())
}
