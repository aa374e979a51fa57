//! `litepost preflight`: whether the outbox files have the tables this program needs, before it is deployed.
//!
//! sqloutbox's command with its exit codes: 0 all current, 1 one needs `litepost migrate`, 2 one was written by a newer
//! program or cannot be read. Invariant: reads only.

use clap::Args;
use litepost::StoreError;
use litepost::connection::{self, AccessMode};
use litepost::schema::{self, SchemaState};
use litepost_relay::config::LoadPurpose;
use litepost_relay::stores::OutboxLocation;
use serde::Serialize;

use crate::args::Where;
use crate::failure::Failure;
use crate::output::{self, Out, harmless};

const EXAMPLES: &str = "\
Examples:
  litepost preflight --config litepost.toml && systemctl restart litepost
  litepost preflight --db-dir data/shop

Exit codes: 0 every file is usable, 1 a file needs `litepost migrate`, 2 a file is unreadable or
from a newer litepost. sqloutbox files need no migration: the relay adds its own tables.";

/// Check the files' schema before a deployment.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, infer_long_args = true, args_override_self = true)]
pub(crate) struct Preflight {
    #[command(flatten)]
    place: Where,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// How bad a file's state is; the worst is the exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
enum Verdict {
    Current,
    NeedsMigration,
    Incompatible,
}

#[derive(Serialize)]
struct Row {
    database: String,
    verdict: Verdict,
    state: String,
}

/// Looks at every file.
pub(crate) fn run(command: &Preflight) -> Result<(), Failure> {
    let place = command.place.load_as_sqloutbox(LoadPurpose::Look).map_err(Failure::of_deployment)?;
    // A file that is not there yet is made by its first event.
    let rows: Vec<Row> = place
        .files()
        .into_iter()
        .filter(OutboxLocation::exists)
        .chain(place.unreadable().iter().cloned().map(OutboxLocation::File))
        .map(|location| look(&location))
        .collect();
    if command.json {
        output::json(&serde_json::json!({ "databases": rows }))?;
    } else {
        let mut out = Out::new();
        for row in &rows {
            out.line(format_args!("{}: {}", harmless(&row.database), harmless(&row.state)))?;
        }
        if rows.is_empty() {
            out.line("there is no outbox file yet")?;
        }
        out.flush()?;
    }
    match rows.iter().map(|row| row.verdict).max().unwrap_or(Verdict::Current) {
        Verdict::Current => Ok(()),
        Verdict::NeedsMigration => Err(Failure::Finding),
        Verdict::Incompatible => {
            Err(Failure::unexpected("an outbox cannot be used by this litepost", "use a newer litepost; see above"))
        }
    }
}

fn look(location: &OutboxLocation) -> Row {
    let read = || -> Result<(Verdict, String), StoreError> {
        let Some(path) = location.file() else {
            return match location.store().read(|_| Ok(())) {
                Err(
                    error @ (StoreError::NotMigrated
                    | StoreError::SchemaOlder { .. }
                    | StoreError::SchemaDamaged { .. }),
                ) => Ok((Verdict::NeedsMigration, format!("needs `litepost migrate`: {error}"))),
                Err(StoreError::Refused { message, way_out }) if way_out == StoreError::NotMigrated.hint() => {
                    Ok((Verdict::NeedsMigration, format!("needs `litepost migrate`: {message}")))
                }
                read => read.map(|()| (Verdict::Current, "up to date".into())),
            };
        };
        let connection = connection::open(path, AccessMode::ReadOnly)?;
        Ok(match schema::version(&connection)? {
            SchemaState::Current(version) => (Verdict::Current, format!("up to date, schema version {version}")),
            SchemaState::Older(version) => {
                (Verdict::Current, format!("usable, schema version {version}; `litepost migrate` upgrades it"))
            }
            SchemaState::Absent if litepost::sqloutbox::is_newer(&connection)? => {
                (Verdict::Incompatible, "written by an unsupported newer sqloutbox".into())
            }
            SchemaState::Absent if litepost::sqloutbox::is_present(&connection)? => {
                (Verdict::Current, "sqloutbox's; the relay will import it".into())
            }
            SchemaState::Absent => (Verdict::NeedsMigration, "needs `litepost migrate`: no litepost tables".into()),
            SchemaState::Newer(version) => {
                (Verdict::Incompatible, format!("written by a newer litepost: schema version {version}"))
            }
            SchemaState::Damaged { missing } => {
                (Verdict::NeedsMigration, format!("needs `litepost migrate`: {missing} is missing"))
            }
            state => (Verdict::Incompatible, format!("cannot be used: {state:?}")),
        })
    };
    let (verdict, state) = read().unwrap_or_else(|error| (Verdict::Incompatible, error.to_string()));
    Row { database: location.to_string(), verdict, state }
}
