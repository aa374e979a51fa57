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
    processed_at_ms: Vec<i64>,
    results: Vec<Option<Vec<u8>>>,
    digests: Vec<Option<Vec<u8>>>,
}

/// Creates the inbox `table` in the target if it is missing, and adds the source's markers of processed messages in one
/// transaction.
pub(super) fn copy_markers(source: &Path, table: &str, target: &TargetAddress) -> Result<(), CommandError> {
    let copy_error = |reason: &str| {
        let message = harmless(&format!("cannot copy the inbox {table}: {reason}"));
        CommandError::user(message, "correct that, and run the cutover again before you start the application")
    };
    let target_error = |error: tokio_postgres::Error| {
        copy_error(error.as_db_error().map_or("the connection failed", |db_error| db_error.message()))
    };
    let server = target.postgres().ok_or_else(|| copy_error("the target is not PostgreSQL"))?;

    let source_connection = connection::open(source, AccessMode::ReadOnly)?;
    let options = detect_options(&source_connection, table).map_err(Error::from)?;
    let schema = Inbox::with_options(table, options)?.schema(Dialect::Postgres);
    let (select_sql, insert_sql) = build_statements(table, options);
    let mut select = source_connection.prepare(&select_sql).map_err(Error::from)?;
    let mut rows = select.query([]).map_err(Error::from)?;

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| copy_error(&error.to_string()))?.block_on(async {
        let mut client =
            server.address.connect(server.limits.connect).await.map_err(|reason| copy_error(&reason.message))?;
        let tx = client.transaction().await.map_err(target_error)?;
        // A large inbox may take longer than the server's `transaction_timeout`.
        tx.batch_execute(LIFT_TRANSACTION_TIMEOUT).await.map_err(target_error)?;
        tx.batch_execute(&schema).await.map_err(target_error)?;

        loop {
            let page = read_page(&mut rows).map_err(Error::from)?;
            tx.query_typed(
                &insert_sql,
                &[
                    (&page.scopes, Type::TEXT_ARRAY),
                    (&page.ids, Type::TEXT_ARRAY),
                    (&page.processed_at_ms, Type::INT8_ARRAY),
                    (&page.results, Type::BYTEA_ARRAY),
                    (&page.digests, Type::BYTEA_ARRAY),
                ],
            )
            .await
            .map_err(target_error)?;
            if page.ids.len() < PAGE_ROWS {
                return tx.commit().await.map_err(target_error);
            }
        }
    })
}

/// Finds out which optional columns the inbox has.
fn detect_options(source_connection: &Connection, table: &str) -> rusqlite::Result<InboxOptions> {
    let has_column = |column: &str| {
        source_connection.prepare("SELECT 1 FROM pragma_table_info(?1) WHERE name = ?2")?.exists([table, column])
    };
    Ok(InboxOptions { results: has_column("result")?, digests: has_column("digest")?, ..InboxOptions::default() })
}

/// The query that reads a [`MarkerColumns`]'s columns, and the statement that writes them.
fn build_statements(table: &str, options: InboxOptions) -> (String, String) {
    let table = quote(table);
    let optional_columns = [("result", options.results), ("digest", options.digests)];
    let selected_columns = optional_columns.map(|(column, exists)| if exists { column } else { "NULL" }).join(", ");
    let inserted_columns =
        optional_columns.map(|(column, exists)| if exists { format!(", {column}") } else { String::new() }).concat();

    let select_sql = format!("SELECT scope, message_id, processed_at, {selected_columns} FROM main.{table}");
    let insert_sql = format!(
        "INSERT INTO {table} (scope, message_id, processed_at{inserted_columns}) \
         SELECT scope, id, timestamptz 'epoch' + millis * interval '1 millisecond'{inserted_columns} \
         FROM unnest($1, $2, $3, $4, $5) AS page (scope, id, millis, result, digest) ON CONFLICT DO NOTHING"
    );
    (select_sql, insert_sql)
}

fn read_page(rows: &mut Rows<'_>) -> rusqlite::Result<MarkerColumns> {
    let mut page = MarkerColumns::default();
    while page.ids.len() < PAGE_ROWS
        && let Some(row) = rows.next()?
    {
        page.scopes.push(row.get(0)?);
        page.ids.push(row.get(1)?);
        page.processed_at_ms.push(row.get(2)?);
        page.results.push(row.get(3)?);
        page.digests.push(row.get(4)?);
    }
    Ok(page)
}
