//! The part of `--cutover` that copies an inbox's markers to PostgreSQL. Without them a consumer would repeat its effects.
//!
//! Invariant: markers that the target has are kept, so the copy can be repeated.

use std::path::Path;

use litepost::connection::{self, AccessMode};
use litepost_inbox::{Dialect, Inbox, InboxOptions};
use litepost_replicate::Error;
use litepost_replicate::catalog::quote;
use litepost_replicate::destination::TargetAddress;
use litepost_store::postgres_settings::LIFT_TRANSACTION_TIMEOUT;
use rusqlite::{Connection, Rows};
use tokio_postgres::types::Type;

use crate::failure::CommandError;
use crate::output::harmless;

const PAGE_ROWS: usize = 1_000;

/// Some markers, column by column.
#[derive(Default)]
struct MarkerColumns {
    scopes: Vec<String>,
    ids: Vec<String>,
    millis: Vec<i64>,
    results: Vec<Option<Vec<u8>>>,
    digests: Vec<Option<Vec<u8>>>,
}

/// Creates the inbox `table` in the target if it is missing, and adds the source's markers in one transaction.
pub(super) fn copy(source: &Path, table: &str, target: &TargetAddress) -> Result<(), CommandError> {
    let failed = |why: &str| {
        let message = harmless(&format!("cannot copy the inbox {table}: {why}"));
        CommandError::user(message, "correct that, and run the cutover again before you start the application")
    };
    let refused =
        |error: tokio_postgres::Error| failed(error.as_db_error().map_or("the connection failed", |db| db.message()));
    let server = target.postgres().ok_or_else(|| failed("the target is not PostgreSQL"))?;
    let file = connection::open(source, AccessMode::ReadOnly)?;
    let options = options(&file, table).map_err(Error::from)?;
    let schema = Inbox::with_options(table, options)?.schema(Dialect::Postgres);
    let (select, insert) = statements(table, options);
    let mut select = file.prepare(&select).map_err(Error::from)?;
    let mut rows = select.query([]).map_err(Error::from)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| failed(&error.to_string()))?.block_on(async {
        let mut client = server.address.connect(server.limits.connect).await.map_err(|why| failed(&why.message))?;
        let tx = client.transaction().await.map_err(refused)?;
        tx.batch_execute(LIFT_TRANSACTION_TIMEOUT).await.map_err(refused)?;
        tx.batch_execute(&schema).await.map_err(refused)?;
        loop {
            let page = read_page(&mut rows).map_err(Error::from)?;
            tx.query_typed(
                &insert,
                &[
                    (&page.scopes, Type::TEXT_ARRAY),
                    (&page.ids, Type::TEXT_ARRAY),
                    (&page.millis, Type::INT8_ARRAY),
                    (&page.results, Type::BYTEA_ARRAY),
                    (&page.digests, Type::BYTEA_ARRAY),
                ],
            )
            .await
            .map_err(refused)?;
            if page.ids.len() < PAGE_ROWS {
                return tx.commit().await.map_err(refused);
            }
        }
    })
}

fn options(file: &Connection, table: &str) -> rusqlite::Result<InboxOptions> {
    let has =
        |column: &str| file.prepare("SELECT 1 FROM pragma_table_info(?1) WHERE name = ?2")?.exists([table, column]);
    Ok(InboxOptions { results: has("result")?, digests: has("digest")?, ..InboxOptions::default() })
}

/// The query that reads a [`MarkerColumns`]'s columns, and the statement that writes them.
fn statements(table: &str, options: InboxOptions) -> (String, String) {
    let (table, optional) = (quote(table), [("result", options.results), ("digest", options.digests)]);
    let read = optional.map(|(column, exists)| if exists { column } else { "NULL" }).join(", ");
    let written = optional.map(|(column, exists)| if exists { format!(", {column}") } else { String::new() }).concat();
    let insert = format!(
        "INSERT INTO {table} (scope, message_id, processed_at{written}) \
         SELECT scope, id, timestamptz 'epoch' + millis * interval '1 millisecond'{written} \
         FROM unnest($1, $2, $3, $4, $5) AS page (scope, id, millis, result, digest) ON CONFLICT DO NOTHING"
    );
    (format!("SELECT scope, message_id, processed_at, {read} FROM main.{table}"), insert)
}

fn read_page(rows: &mut Rows<'_>) -> rusqlite::Result<MarkerColumns> {
    let mut page = MarkerColumns::default();
    while page.ids.len() < PAGE_ROWS
        && let Some(row) = rows.next()?
    {
        page.scopes.push(row.get(0)?);
        page.ids.push(row.get(1)?);
        page.millis.push(row.get(2)?);
        page.results.push(row.get(3)?);
        page.digests.push(row.get(4)?);
    }
    Ok(page)
}
