//! Compares the triggers that protect the log with those of a new file.

use std::collections::HashMap;

use litepost_store::verify::VerifyProblem;
use rusqlite::Connection;

use super::inspect::DOING;
use crate::error::{ErrorContext as _, StoreError};
use crate::schema;

pub(super) fn check(snapshot: &Connection, problems: &mut Vec<VerifyProblem>) -> Result<(), StoreError> {
    let fresh = Connection::open_in_memory().doing(DOING)?;
    let here = texts(snapshot)?;
    fresh.execute_batch(&schema::definitions(schema::VERSION).join(";")).doing(DOING)?;
    let mut wanted: Vec<_> = texts(&fresh)?.into_iter().collect();
    if let Some(limit) = schema::max_pending(snapshot)?
        && !schema::has_known_trigger(snapshot)?
    {
        let trigger = format!("CREATE TRIGGER {}", schema::max_pending_trigger(snapshot, limit)?);
        wanted.push((schema::MAX_PENDING_TRIGGER.into(), trigger));
    }
    wanted.sort();
    for (name, text) in wanted {
        match here.get(&name) {
            None => problems.push(VerifyProblem::SchemaMissing { object: name }),
            Some(found) if !schema::text::is_equivalent(found, &text) => {
                problems.push(VerifyProblem::GuardDiffers { object: name });
            }
            Some(_) => {}
        }
    }
    Ok(())
}

/// The definitions by name.
fn texts(connection: &Connection) -> Result<HashMap<String, String>, StoreError> {
    let mut statement = connection
        .prepare(
            "SELECT lower(name), sql FROM main.sqlite_schema WHERE type = 'trigger' \
             AND lower(tbl_name) IN ('litepost_outbox', 'litepost_aside', 'litepost_relay_cancel')",
        )
        .doing(DOING)?;
    let rows = statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?))).doing(DOING)?;
    rows.collect::<Result<_, _>>().doing(DOING)
}
