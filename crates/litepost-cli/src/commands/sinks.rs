//! `litepost sinks`: the types of destinations, from the registry.

use clap::Args;
use litepost_relay::sinks;
use serde::Serialize;

use crate::failure::CommandError;
use crate::output::{self, BufferedStdout};

const EXAMPLES: &str = "\
Examples:
  litepost sinks               every type, one line each
  litepost sinks file          what \"acknowledged\" means there, its connection keys
  litepost sinks file --json   the same with the JSON Schema of the connection";

/// List the types of destinations.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct SinksCommand {
    /// Show the details of this type
    name: Option<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct SinkTypeRow {
    name: &'static str,
    family: &'static str,
    /// Whether `[app.NAME.replica.…]` can have this type too.
    replica: bool,
    summary: &'static str,
    acknowledged: &'static str,
    duplicates: &'static str,
    connection: serde_json::Value,
}

/// Lists them.
pub(crate) fn run(command: &SinksCommand) -> Result<(), CommandError> {
    let rows: Vec<SinkTypeRow> = sinks::registry()
        .iter()
        .map(|kind| SinkTypeRow {
            name: kind.name,
            family: if kind.statements { "db" } else { "sink" },
            replica: litepost_relay::config::replica_types().any(|name| name == kind.name),
            summary: kind.summary,
            acknowledged: kind.acknowledged,
            duplicates: kind.duplicates,
            connection: kind.schema().to_value(),
        })
        .collect();
    let Some(name) = &command.name else {
        return if command.json { output::json(&serde_json::json!({ "sinks": rows })) } else { list(&rows) };
    };
    let Some(row) = rows.iter().find(|row| row.name == name) else {
        if let Some(feature) = sinks::missing_feature(name) {
            return Err(super::absent::missing_feature_error(&format!("the type {name:?}"), feature));
        }
        let names: Vec<&str> = rows.iter().map(|row| row.name).collect();
        return Err(CommandError::user(
            format!("there is no type {name:?}"),
            format!("known types: {}", names.join(", ")),
        ));
    };
    if command.json { output::json(row) } else { one(row) }
}

fn list(rows: &[SinkTypeRow]) -> Result<(), CommandError> {
    let mut table = output::table(["TYPE", "IN", "DESCRIPTION"]);
    for row in rows {
        table.add_row([row.name, &format!("[app.NAME.{}.…]", row.family), row.summary]);
    }
    let mut out = BufferedStdout::new();
    out.line(output::trimmed(&table))?;
    let replicas: Vec<&str> = rows.iter().filter(|row| row.replica).map(|row| row.name).collect();
    out.line(format_args!("\nTypes of [app.NAME.replica.…]: {}", replicas.join(", ")))?;
    out.flush()
}

fn one(row: &SinkTypeRow) -> Result<(), CommandError> {
    let mut out = BufferedStdout::new();
    out.line(format_args!("{}: {}", row.name, row.summary))?;
    out.line(format_args!("  section       [app.NAME.{}.…]", row.family))?;
    out.line(format_args!("  acknowledged  {}", row.acknowledged))?;
    out.line(format_args!("  duplicates    {}", row.duplicates))?;
    let Some(keys) = row.connection["properties"].as_object().filter(|keys| !keys.is_empty()) else {
        out.line("\nIt has no connection keys.")?;
        return out.flush();
    };
    out.line("\nConnection keys:\n")?;
    let required: Vec<&str> = row.connection["required"]
        .as_array()
        .map_or_default(|list| list.iter().filter_map(|name| name.as_str()).collect());
    let mut table = output::table(["KEY", "NEEDED", "DESCRIPTION"]);
    for (key, schema) in keys {
        let text = schema["description"].as_str().unwrap_or_default().replace('\n', " ");
        table.add_row([key.as_str(), if required.contains(&key.as_str()) { "yes" } else { "no" }, &text]);
    }
    out.line(output::trimmed(&table))?;
    out.flush()
}
