//! `litepost preflight`: whether the outbox files have the tables this program needs, before it is deployed.
//!
//! sqloutbox's command with its exit codes: 0 all current, 1 one needs `litepost migrate`, 2 one was written by a newer
//! program or cannot be read. Invariant: reads only.

use clap::Args;
use litepost::StoreError;
use litepost::connection::{self, AccessMode};
use litepost::schema::{self, SchemaState};
use litepost_core::{Hint, HintScope, hint};
use litepost_relay::config::LoadPurpose;
use litepost_relay::stores::OutboxLocation;
use serde::Serialize;

use crate::args::OutboxArgs;
use crate::failure::CommandError;
use crate::output::{self, BufferedStdout, harmless};

const EXAMPLES: &str = "\
Examples:
  litepost preflight --config litepost.toml && systemctl restart litepost
  litepost preflight --db-dir data/shop

Exit codes: 0 every file is usable, 1 a file needs `litepost migrate`, 2 a file is unreadable or
from a newer litepost. sqloutbox files need no migration: the relay adds its own tables.";

const NEWER_HINT: &str = "use a newer litepost; see above";

/// Check the files' schema before a deployment.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, infer_long_args = true, args_override_self = true)]
pub(crate) struct PreflightCommand {
    #[command(flatten)]
    place: OutboxArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The worst verdict of all files decides the exit status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
enum SchemaVerdict {
    Current,
    NeedsMigration,
    Incompatible,
}

#[derive(Serialize)]
struct PreflightRow {
    database: String,
    verdict: SchemaVerdict,
    state: String,
    /// What to do if the verdict is `Incompatible`.
    #[serde(skip)]
    hint: Option<String>,
}

/// Looks at every file.
pub(crate) fn run(command: &PreflightCommand, scope: &mut HintScope) -> Result<(), CommandError> {
    let place = command.place.load_as_sqloutbox(LoadPurpose::Look, scope).map_err(CommandError::of_deployment)?;
    // A file that is not there yet is made by its first event.
    let rows: Vec<PreflightRow> = place
        .files()
        .into_iter()
        .filter(OutboxLocation::exists)
        .chain(place.unreadable_files())
        .map(|location| check_schema(&location, scope))
        .collect();
    if command.json {
        output::json(&serde_json::json!({ "databases": rows }))?;
    } else {
        let mut out = BufferedStdout::new();
        for row in &rows {
            out.line(format_args!("{}: {}", harmless(&row.database), harmless(&row.state)))?;
        }
        if rows.is_empty() {
            out.line("there is no outbox file yet")?;
        }
        out.flush()?;
    }
    match rows.iter().map(|row| row.verdict).max().unwrap_or(SchemaVerdict::Current) {
        SchemaVerdict::Current => Ok(()),
        SchemaVerdict::NeedsMigration => Err(CommandError::Finding),
        SchemaVerdict::Incompatible => Err(incompatible_error(&rows)),
    }
}

/// The error for the outboxes that cannot be used, with each different hint.
fn incompatible_error(rows: &[PreflightRow]) -> CommandError {
    let mut hints = Vec::new();
    for hint in rows.iter().filter_map(|row| row.hint.as_deref()) {
        if !hints.contains(&hint) {
            hints.push(hint);
        }
    }

    let is_only_version = hints == [NEWER_HINT];
    let message =
        if is_only_version { "an outbox cannot be used by this litepost" } else { "an outbox cannot be used" };
    CommandError::unexpected(message, hints.join("; "))
}

fn check_schema(location: &OutboxLocation, scope: &HintScope) -> PreflightRow {
    let mut incompatible_hint = Hint::from(NEWER_HINT);
    let mut read = || -> Result<(SchemaVerdict, Hint), StoreError> {
        let Some(path) = location.file() else {
            return match location.store().read(|_| Ok(())) {
                Err(
                    error @ (StoreError::NotMigrated
                    | StoreError::SchemaOlder { .. }
                    | StoreError::SchemaDamaged { .. }
                    | StoreError::StaleLink { .. }),
                ) => Ok((SchemaVerdict::NeedsMigration, hint!("needs `litepost migrate`: {error}"))),
                Err(error @ StoreError::OutboxInOtherSchema { .. }) => {
                    Ok((SchemaVerdict::NeedsMigration, hint!("{error}; {}", error.hint())))
                }
                read => read.map(|()| (SchemaVerdict::Current, "up to date".into())),
            };
        };
        let connection = connection::open(path, AccessMode::ReadOnly)?;
        Ok(match schema::version(&connection)? {
            SchemaState::Current(version) => (SchemaVerdict::Current, hint!("up to date, schema version {version}")),
            SchemaState::Older(version) => {
                (SchemaVerdict::NeedsMigration, hint!("needs `litepost migrate`: schema version {version}"))
            }
            SchemaState::Absent if litepost::sqloutbox::is_newer(&connection)? => {
                (SchemaVerdict::Incompatible, "written by an unsupported newer sqloutbox".into())
            }
            SchemaState::Absent if litepost::sqloutbox::is_present(&connection)? => {
                (SchemaVerdict::Current, "sqloutbox's; the relay will import it".into())
            }
            SchemaState::Absent => {
                (SchemaVerdict::NeedsMigration, hint!("needs `litepost migrate`: no litepost tables"))
            }
            SchemaState::Newer(version) => {
                (SchemaVerdict::Incompatible, hint!("written by a newer litepost: schema version {version}"))
            }
            SchemaState::Damaged { missing } => {
                (SchemaVerdict::NeedsMigration, hint!("needs `litepost migrate`: {missing} is missing"))
            }
            state => {
                incompatible_hint = StoreError::ForeignObject { object: String::new() }.hint();
                (SchemaVerdict::Incompatible, format!("cannot be used: {state:?}").into())
            }
        })
    };
    let (verdict, state, hint) = match read() {
        Ok((verdict, state)) => {
            (verdict, state.render(scope), (verdict == SchemaVerdict::Incompatible).then_some(incompatible_hint))
        }
        Err(error @ StoreError::SchemaNewer { .. }) => {
            (SchemaVerdict::Incompatible, error.to_string(), Some(NEWER_HINT.into()))
        }
        Err(error) => (SchemaVerdict::Incompatible, error.to_string(), Some(error.hint())),
    };
    PreflightRow { database: location.to_string(), verdict, state, hint: hint.map(|hint| hint.render(scope)) }
}
