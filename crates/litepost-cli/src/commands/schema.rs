//! `litepost schema`: the SQL that makes the tables, for people who run their own migrations.
//!
//! Invariant: it prints and changes nothing, and needs no secret: a target's `connection` is not looked at.

mod format;
#[cfg(feature = "postgres")]
mod postgres;

use std::path::PathBuf;

use clap::Args;
use litepost_core::HintScope;
use litepost_relay::config::{self, Config, LoadPurpose};
use litepost_relay::sinks;

use self::format::{Migration, MigrationFormat};
use crate::failure::CommandError;
use crate::output::BufferedStdout;
use crate::{places, report};

const EXAMPLES: &str = "\
Examples:
  litepost schema | sqlite3 shop.db        the same as `litepost migrate --database shop.db`
  litepost schema > migrations/0042_litepost.sql
  litepost schema --postgres | psql --single-transaction \"$DATABASE_URL\"
  litepost schema --format rails > db/migrate/20260101000000_install_litepost.rb
  litepost schema --postgres --schema litepost --format drizzle > drizzle/0001_litepost.sql
  litepost schema --target shop.warehouse         SQL that creates that destination's ledger
  litepost schema --target shop.warehouse --drop  SQL that drops it; litepost never runs this itself
  litepost schema --config-schema > litepost.schema.json   for editors";

/// Print the SQL that makes the tables.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct SchemaCommand {
    /// Print a migration file for this tool
    #[arg(long, value_enum, default_value = "sql", conflicts_with_all = ["of_config", "target"])]
    format: MigrationFormat,
    /// Print the SQL for an outbox in PostgreSQL, to be run in one transaction
    #[arg(long, conflicts_with_all = ["of_config", "target"])]
    postgres: bool,
    /// With --postgres: create the outbox in this schema, and the schema if needed [default: the first in search_path]
    #[allow(clippy::doc_markdown, reason = "this is help text")]
    #[arg(long = "schema", value_name = "NAME", requires = "postgres", value_parser = plain_name)]
    namespace: Option<String>,
    /// Print the JSON Schema of the configuration instead
    #[arg(long = "config-schema")]
    of_config: bool,
    /// Print the ledger SQL for this SQL destination: APP.NAME, or NAME if unique
    #[arg(long, value_name = "NAME", conflicts_with = "of_config")]
    target: Option<String>,
    /// With --target: print the SQL that drops the ledger, and with it the record of applied events
    #[arg(long, requires = "target")]
    drop: bool,
    /// With --target: configuration file [default: litepost.toml or outbox.toml in the working directory]
    #[arg(long, short = 'c', value_name = "FILE", requires = "target")]
    config: Option<PathBuf>,
}

fn plain_name(text: &str) -> Result<String, &'static str> {
    let is_plain =
        (1..=63).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    is_plain.then(|| text.to_owned()).ok_or("expected at most 63 ASCII letters, digits and underscores")
}

/// Prints it.
pub(crate) fn run(command: &SchemaCommand, scope: &mut HintScope) -> Result<(), CommandError> {
    if command.target.is_none() {
        report::unused_options("--target", &[("--drop", command.drop), ("--config", command.config.is_some())]);
    }
    if !command.postgres {
        report::unused_options("--postgres", &[("--schema", command.namespace.is_some())]);
    }

    let mut out = BufferedStdout::new();
    if let Some(name) = &command.target {
        let config = places::config(command.config.as_deref(), LoadPurpose::Look, scope)?;
        let (create, drop) = ledger(&config, name)?;
        out.line(if command.drop { drop } else { create }.trim_end())?;
    } else if command.postgres {
        #[cfg(feature = "postgres")]
        out.line(command.format.render(&postgres::build_migration(command.namespace.as_deref())).trim_end())?;
        #[cfg(not(feature = "postgres"))]
        return Err(super::absent::missing_feature_error("litepost schema --postgres", "postgres"));
    } else if command.of_config {
        let text = serde_json::to_string_pretty(&config::json_schema()).map_err(|error| {
            CommandError::unexpected(format!("cannot serialize the schema: {error}"), "report this as a bug")
        })?;
        out.line(text)?;
    } else {
        out.line(command.format.render(&Migration::sqlite()).trim_end())?;
    }
    out.flush()
}

/// The SQL that makes and that drops the ledger of the target `name`.
fn ledger(config: &Config, name: &str) -> Result<(&'static str, &'static str), CommandError> {
    let all = || config.apps.iter().flat_map(|app| &app.destinations).filter(|target| !target.is_replica());
    let mut found: Vec<_> = all().filter(|target| *target.name == *name).collect();
    if found.is_empty() {
        found = all().filter(|target| target.short == name).collect();
    }
    let names = |of: &dyn Fn(&&config::Destination) -> bool| {
        all().filter(|target| of(target)).map(|target| target.name.to_string()).collect::<Vec<_>>().join(", ")
    };
    match found[..] {
        [target] => sinks::ledger_ddl(target.kind.name).ok_or_else(|| {
            CommandError::user(
                format!("{} is of type {}, which keeps no ledger", target.name, target.kind.name),
                format!("choose a SQL destination: {}", names(&|target| target.kind.statements)),
            )
        }),
        [] => Err(CommandError::user(
            format!("the configuration has no destination {name:?}"),
            format!("choose a SQL destination: {}", names(&|target| target.kind.statements)),
        )),
        _ => Err(CommandError::user(
            format!("several destinations are called {name:?}"),
            format!("name one in full: {}", names(&|target| target.short == name)),
        )),
    }
}
