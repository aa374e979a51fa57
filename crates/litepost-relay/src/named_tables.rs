//! Finds the other tables of its destination that a statement's text names.
//!
//! Any identifier counts, unless it is certainly a column. Invariant: a mistake makes a statement wait needlessly, and never lets
//! it pass a table that it names.

use std::collections::HashMap;
use std::sync::Arc;

use litepost_core::Event;
use litepost_core::pipeline::NamedTables;
use litepost_sql::dialect::lexer::{self, Token, TokenKind};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::value::RawValue;

/// An application has tens of texts, unless it writes its values into them.
const CACHED_TEXTS_MAX: usize = 1_024;
const CACHED_TEXT_BYTES_MAX: usize = 16 * 1_024;

type TableNames = Arc<[Arc<str>]>;

/// The `tables` of one destination.
#[derive(Debug)]
pub(crate) struct DestinationTables {
    tables: Vec<Arc<str>>,
    cache: Mutex<TextCache>,
}

/// The tables that recent statements name. A statement's own table is among them.
#[derive(Debug, Default)]
struct TextCache {
    /// By the statement's text, as a JSON string.
    tables_by_text: HashMap<String, TableNames>,
    /// The last payload up to the end of its text, its topic, and its result. This saves parsing most payloads.
    last: Option<(String, Arc<str>, TableNames)>,
}

#[derive(Deserialize)]
struct StatementText<'a> {
    #[serde(borrow)]
    sql: &'a RawValue,
}

impl DestinationTables {
    pub(crate) fn new(tables: impl IntoIterator<Item = impl Into<Arc<str>>>) -> Self {
        Self { tables: tables.into_iter().map(Into::into).collect(), cache: Mutex::default() }
    }

    fn named_in(&self, json_text: &str) -> TableNames {
        let sql: String = serde_json::from_str(json_text).unwrap_or_default();
        let identifiers = possible_table_names(&sql);

        let is_named = |table: &&Arc<str>| {
            let name_without_schema = table.rsplit('.').next().unwrap_or_default();
            identifiers.iter().any(|name| name.eq_ignore_ascii_case(name_without_schema) || **name == ***table)
        };
        self.tables.iter().filter(is_named).cloned().collect()
    }
}

impl NamedTables for DestinationTables {
    fn of(&self, event: &Event) -> TableNames {
        let payload = event.payload.as_str().unwrap_or_default();
        let mut cache = self.cache.lock();
        if let Some((payload_start, topic, tables)) = &cache.last
            && *topic == event.topic
            && payload.starts_with(payload_start)
        {
            return Arc::clone(tables);
        }

        // The destination rejects a payload that is no statement.
        let Ok(StatementText { sql }) = serde_json::from_str(payload) else { return TableNames::default() };
        let json_text = sql.get();
        let all_tables = cache.tables_by_text.get(json_text).cloned().unwrap_or_else(|| self.named_in(json_text));
        let other_tables: TableNames = all_tables.iter().filter(|table| **table != event.topic).cloned().collect();

        if json_text.len() <= CACHED_TEXT_BYTES_MAX {
            if cache.tables_by_text.len() >= CACHED_TEXTS_MAX {
                cache.tables_by_text.clear();
            }
            cache.tables_by_text.entry(json_text.to_owned()).or_insert(all_tables);

            let text_end = json_text.as_ptr().addr() - payload.as_ptr().addr() + json_text.len();
            cache.last = Some((payload[..text_end].to_owned(), Arc::clone(&event.topic), Arc::clone(&other_tables)));
        }
        other_tables
    }

    fn only_inserts(&self, event: &Event) -> bool {
        let statement = serde_json::from_str::<StatementText<'_>>(event.payload.as_str().unwrap_or_default());
        let sql: String = statement.and_then(|text| serde_json::from_str(text.sql.get())).unwrap_or_default();

        let tokens = lexer::scan(&sql);
        let has_word = |word| tokens.iter().any(|(_, token)| token.is(word));
        has_word("INSERT") && !["UPDATE", "REPLACE", "DELETE"].into_iter().any(has_word)
    }
}

/// The identifiers of `sql`, without the columns that an INSERT lists and those before `=`.
fn possible_table_names(sql: &str) -> Vec<String> {
    let tokens: Vec<Token<'_>> = lexer::scan(sql).into_iter().map(|(_, token)| token).collect();
    let is_identifier = |token: &Token<'_>| matches!(token.kind, TokenKind::Word | TokenKind::Name);

    let mut names = Vec::new();
    let mut is_before_column_list = false;
    let mut is_in_column_list = false;
    for (index, token) in tokens.iter().enumerate() {
        let next_token = tokens.get(index + 1);
        if is_identifier(token) && !is_in_column_list && next_token.is_none_or(|next| next.text != "=") {
            names.push(lexer::unquoted(token.text));
        }

        let begins_query = |token: &Token<'_>| token.is("SELECT") || token.is("WITH") || token.is("VALUES");
        let continues_list = is_in_column_list && (is_identifier(token) || token.text == ",");
        let opens_list = is_before_column_list && token.text == "(" && !next_token.is_some_and(begins_query);
        is_in_column_list = continues_list || opens_list;

        let continues_target = is_before_column_list && (is_identifier(token) || token.text == ".");
        is_before_column_list = token.is("INTO") || (continues_target && !begins_query(token));
    }
    names
}

#[cfg(test)]
mod tests {
    use litepost_core::Seq;

    use super::*;

    #[test]
    fn a_statement_names_the_other_tables_in_its_text() {
        let tables = DestinationTables::new(["lines", "orders", "shop.wallets"]);

        for (topic, sql, expected) in [
            ("lines", "INSERT INTO lines (id) VALUES (?)", &[][..]),
            ("lines", "INSERT INTO lines SELECT id FROM orders", &["orders"]),
            ("orders", "INSERT INTO lines SELECT id FROM orders", &["lines"]),
            ("lines", "INSERT INTO lines (SELECT id FROM orders)", &["orders"]),
            ("lines", "INSERT INTO lines (id) VALUES ((SELECT max(id) FROM \"Orders\"))", &["orders"]),
            ("lines", "INSERT INTO lines VALUES ((SELECT 1 FROM `orders`, shop.wallets))", &["orders", "shop.wallets"]),
            ("lines", "DELETE FROM lines USING orders WHERE orders.id = $1", &["orders"]),
            ("orders", "INSERT INTO main.orders (id, lines) VALUES (?, 'lines') -- lines", &[]),
            ("orders", "UPDATE orders SET lines = 2, all_lines = :lines", &[]),
        ] {
            let payloads = [
                format!("{{\"sql\": {}, \"args\": [\"wallets\"]}}", serde_json::json!(sql)),
                format!("{{\"args\": [], \"sql\": {}}}", serde_json::json!(sql)),
            ];
            // The second of each pair comes from the cache.
            for payload in payloads.iter().flat_map(|payload| [payload, payload]) {
                let names = tables.of(&Event::new(Seq(1), "id", topic, payload));
                assert_eq!(names.iter().map(|name| &**name).collect::<Vec<_>>(), expected, "{payload}");
            }
        }
    }
}
