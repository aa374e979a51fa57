//! `--remove`: takes a replica's triggers and cursor out of the source. Needs neither the target nor its secrets.

use std::path::{Path, PathBuf};

use litepost_relay::config::Purpose;
use litepost_store::operations::{self, Operator, Who};
use serde_json::json;

use super::{Replicate, select};
use crate::failure::Failure;
use crate::output::{self, Out, harmless};
use crate::{platform, report, store};

pub(super) fn run(command: &Replicate) -> Result<(), Failure> {
    let mut results = Vec::new();
    for (database, name) in replicas(command)? {
        let existed = remove(&database, &name, command.dry_run).map_err(|failure| failure.about(&database))?;
        results.push((database, name, existed));
    }
    if command.source.is_none() && !command.dry_run {
        report::say("note: remove the replica from the configuration too, or the next `litepost run` starts it again");
    }
    if command.json {
        let results: Vec<_> =
            results.iter().map(|(_, name, existed)| json!({ "name": name, "removed": existed })).collect();
        return output::json(&json!({ "dry_run": command.dry_run, "replicas": results }));
    }
    let mut out = Out::new();
    if results.is_empty() {
        out.line("there is no replica to remove")?;
    }
    for (database, name, existed) in results {
        let (database, name) = (database.display(), harmless(&name));
        let verb = if command.dry_run { "would remove" } else { "removed" };
        if existed {
            out.line(format_args!("{verb} {name} and its triggers from {database}; the target keeps its tables"))?;
        } else {
            out.line(format_args!("{database} has no replica {name}"))?;
        }
    }
    out.flush()
}

/// The source and name of each replica to remove.
fn replicas(command: &Replicate) -> Result<Vec<(PathBuf, String)>, Failure> {
    let Some(source) = &command.source else {
        let declared = select::replicas(&select::declared(command, Purpose::Look)?);
        return Ok(declared.into_iter().map(|replica| (replica.database, replica.name.to_string())).collect());
    };
    select::require_source(source, command.any_file_system)?;
    let installed = select::installed(source)?;
    let choose = || format!("select one with --name: {}", harmless(&installed.join(", ")));
    match select::name(command, select::target(command)?.map(|(_, address)| address).as_ref()) {
        // Succeeding would suggest that the triggers are gone.
        Some(name) if !installed.is_empty() && !installed.contains(&name) => {
            Err(Failure::user(format!("{} has no replica {}", source.display(), harmless(&name)), choose()))
        }
        Some(name) => Ok(vec![(source.clone(), name)]),
        None if installed.len() > 1 => {
            Err(Failure::user(format!("{} has several replicas", source.display()), choose()))
        }
        None => Ok(installed.iter().map(|name| (source.clone(), name.clone())).collect()),
    }
}

/// False if there was no such replica.
fn remove(database: &Path, name: &str, dry_run: bool) -> Result<bool, Failure> {
    let exists = select::installed(database)?.iter().any(|installed| installed == name);
    if dry_run || !exists {
        return Ok(exists);
    }
    // First the cursor: a running relay hands over its lane, and without one it cannot install the triggers again.
    let outbox = litepost_relay::stores::Location::File(database.into());
    if store::read(&outbox, operations::destinations)?.iter().any(|known| known == name) {
        let who = Who {
            actor: platform::user_name().unwrap_or_else(|| "unknown".into()),
            reason: Some("replicate --remove".into()),
        };
        Operator::open(&*outbox.store(), who)?.outlast_leases(name)?.forget(name)?;
    }
    litepost_replicate::remove(database, name)?;
    Ok(true)
}
