//! Asks the destination for a table's columns and unique keys.

use litepost_core::BindValue;
use litepost_sql::SqlFault;
use litepost_sql::dialect::{Dialect, NamedRows, lexer};

use crate::sql::shared::SchemaConnection;
use crate::sql::shared::ledger::text;

// Each query returns pairs of a key's name and a column. The table's own columns come in their order, under the empty name.
const SQLITE_COLUMNS: &str = "SELECT '', name FROM pragma_table_info(?1)";
const SQLITE_KEYS: &str = "SELECT '.', name FROM pragma_table_info(?1) WHERE pk > 0 UNION ALL \
    SELECT list.name, coalesce(info.name, '') FROM pragma_index_list(?1) AS list, pragma_index_info(list.name) AS info \
    WHERE list.\"unique\" AND NOT list.partial";
const POSTGRES_COLUMNS: &str = "SELECT '', attname::text FROM pg_attribute \
    WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped ORDER BY attnum";
const POSTGRES_KEYS: &str = "SELECT indexrelid::text, attname::text FROM pg_index \
    JOIN pg_attribute ON attrelid = indrelid AND attnum = ANY ((indkey::int2[])[0:indnkeyatts - 1]) \
    WHERE indrelid = to_regclass($1) AND indisunique AND indpred IS NULL AND indexprs IS NULL";
const MYSQL_COLUMNS: &str = "SELECT '', column_name FROM information_schema.columns \
    WHERE table_schema = coalesce(nullif(?, ''), database()) AND table_name = ? ORDER BY ordinal_position";
const MYSQL_KEYS: &str = "SELECT index_name, coalesce(column_name, '') FROM information_schema.statistics \
    WHERE table_schema = coalesce(nullif(?, ''), database()) AND table_name = ? AND non_unique = 0";

/// A table, with its columns' names in lower case. Both lists are empty if the destination does not tell.
#[derive(Debug, Default)]
pub(super) struct TableKeys {
    pub(super) columns: Vec<String>,
    pub(super) unique_keys: Vec<Vec<String>>,
}

impl TableKeys {
    pub(super) async fn read(connection: &mut impl SchemaConnection, statement: &NamedRows) -> Result<Self, SqlFault> {
        let NamedRows { table, table_name, .. } = statement;
        let (queries, names) = match connection.dialect() {
            Dialect::Sqlite => ([SQLITE_COLUMNS, SQLITE_KEYS], vec![table_name.clone()]),
            Dialect::Postgres => ([POSTGRES_COLUMNS, POSTGRES_KEYS], vec![table.clone()]),
            Dialect::MySql(_) => {
                let schema = table.split_once('.').map_or_default(|(schema, _)| lexer::unquoted(schema));
                ([MYSQL_COLUMNS, MYSQL_KEYS], vec![schema, table_name.clone()])
            }
        };
        let values: Vec<BindValue> = names.into_iter().map(BindValue::Text).collect();

        let mut pairs = Vec::new();
        for query in queries {
            match connection.ask(query, &values).await {
                Ok(rows) => pairs.extend(rows.iter().map(|row| (text(row.first()), text(row.get(1)).to_lowercase()))),
                Err(SqlFault::Rejected(_)) => {}
                Err(fault) => return Err(fault),
            }
        }

        pairs.sort_by(|(one_key, _), (other_key, _)| one_key.cmp(other_key));
        let mut keys = Self::default();
        for key_pairs in pairs.chunk_by(|(one_key, _), (other_key, _)| one_key == other_key) {
            let columns = key_pairs.iter().map(|(_, column)| column.clone()).collect();
            match &key_pairs[0] {
                (key_name, _) if key_name.is_empty() => keys.columns = columns,
                _ => keys.unique_keys.push(columns),
            }
        }
        Ok(keys)
    }
}
