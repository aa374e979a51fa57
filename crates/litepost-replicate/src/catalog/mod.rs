//! The tables of a source database, and the choice among them.

mod ddl;
mod keyless;
mod read;
mod select;
mod tokens;

pub use litepost_store::quote::{identifier as quote, literal};

use crate::table::Table;
pub(crate) use ddl::trigger_writes_to;
pub(crate) use keyless::{best_key_index, demote_primary_key, keyed_by_index, keyed_by_rowid};
pub use read::read;
pub(crate) use read::{column_text, query_rows};
pub(crate) use select::column_name_in_path;
pub use select::{select, select_existing};
use tokens::{DdlTokenKind, Token};

/// The application's tables, sorted by name. Views and the tables of SQLite and litepost are left out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Catalog {
    /// The tables that can be captured.
    pub tables: Vec<Table>,
    /// The others.
    pub skipped: Vec<SkippedTable>,
    /// Those of the others that only lack a primary key. Replication gives them another key.
    pub keyless: Vec<Table>,
}

/// Why a shadow table is skipped. It is left out together with its virtual table.
const SHADOW_TABLE_REASON: &str = "it holds the data of a virtual table";

/// SQLite's own collations. litepost never registers another: with a substitute, lookups in an index would miss rows.
const BUILTIN_COLLATIONS: [&str; 3] = ["BINARY", "NOCASE", "RTRIM"];

/// Whether only the application has this collation.
pub(crate) fn is_application_collation(name: &str) -> bool {
    !BUILTIN_COLLATIONS.contains(&name)
}

/// A table that cannot be captured.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct SkippedTable {
    /// Its name.
    pub name: String,
    /// Why not, such as "it is a virtual table".
    pub reason: String,
}

impl Catalog {
    /// The table called `name`, without regard to ASCII case.
    #[must_use]
    pub fn table(&self, name: &str) -> Option<&Table> {
        self.tables.iter().find(|table| table.name.eq_ignore_ascii_case(name))
    }

    /// Whether there is such a table, even one that cannot be captured.
    pub(crate) fn contains_table(&self, name: &str) -> bool {
        self.table(name).is_some() || self.skipped.iter().any(|skipped| skipped.name.eq_ignore_ascii_case(name))
    }
}

/// The columns that `expression` names, as sorted indexes into [`Table::columns`].
///
/// No column is missed. One that is named like a keyword of the expression, such as `end`, is included.
#[must_use]
pub fn columns_used(table: &Table, expression: &str) -> Vec<usize> {
    let mut names = Vec::new();
    collect_column_names(&tokens::tokenize(expression), &mut names);
    let is_used = |column: &usize| names.iter().any(|name| name.eq_ignore_ascii_case(&table.columns[*column].name));
    (0..table.columns.len()).filter(is_used).collect()
}

/// `expression` without the table and schema names before its columns.
pub(crate) fn strip_qualifiers(expression: &str) -> String {
    fn render(tokens: &[Token<'_>], sql: &str) -> String {
        let may_be_name =
            |index: usize| tokens.get(index).is_some_and(|token| !matches!(token.kind, DdlTokenKind::Literal));
        let is_qualifier_dot = |index: usize| may_be_name(index + 1) && tokens[index].text == ".";

        let mut text = String::new();
        let mut follows_qualifier = false;
        for (index, token) in tokens.iter().enumerate() {
            // Skip each dot, and the table or schema name before it.
            if is_qualifier_dot(index) || is_qualifier_dot(index + 1) {
                follows_qualifier = true;
                text.push(' ');
                continue;
            }

            // An operator such as `->>` is several tokens, which must stay together.
            let has_space_before = index > 0
                && tokens::source_text(sql, &tokens[index - 1..=index]).len()
                    > tokens[index - 1].text.len() + token.text.len();
            if has_space_before {
                text.push(' ');
            }

            let rendered = match token.group() {
                Some(inner) => format!("({})", render(inner, sql)),
                None if follows_qualifier => quote(&token.unquoted_name()),
                None => token.text.to_owned(),
            };
            text.push_str(&rendered);
            follows_qualifier = false;
        }
        text
    }

    render(&tokens::tokenize(expression), expression)
}

/// The name that `expression` consists of, if it is nothing else.
pub(crate) fn sole_name(expression: &str) -> Option<String> {
    match tokens::tokenize(expression).as_slice() {
        [token] if matches!(token.kind, DdlTokenKind::Word | DdlTokenKind::Quoted) => Some(token.unquoted_name()),
        _ => None,
    }
}

/// A column's default as an expression. In a column definition, a bare or quoted name is a string.
pub(crate) fn default_sql(default: &str) -> String {
    const KEYWORDS: [&str; 6] = ["NULL", "TRUE", "FALSE", "CURRENT_TIME", "CURRENT_DATE", "CURRENT_TIMESTAMP"];
    match sole_name(default) {
        Some(name) if !KEYWORDS.iter().any(|word| word.eq_ignore_ascii_case(default)) => literal(&name),
        _ => format!("({default})"),
    }
}

/// Adds every name in `tokens` that may refer to a column, including those in parentheses.
fn collect_column_names(tokens: &[Token<'_>], names: &mut Vec<String>) {
    for (index, token) in tokens.iter().enumerate() {
        let previous = index.checked_sub(1).map(|index| &tokens[index]);
        let is_function_or_table = tokens.get(index + 1).is_some_and(|next| next.group().is_some() || next.text == ".");
        let is_collation_or_type = previous.is_some_and(|word| word.is_keyword("COLLATE") || word.is_keyword("AS"));

        let is_name = match &token.kind {
            DdlTokenKind::Group(inner) => {
                collect_column_names(inner, names);
                false
            }
            DdlTokenKind::Word => !["AND", "OR", "NOT", "NULL", "IS", "IN", "CASE", "WHEN", "THEN", "ELSE"]
                .iter()
                .any(|word| token.is_keyword(word)),
            DdlTokenKind::Quoted => true,
            // SQLite accepts `table.'column'`.
            DdlTokenKind::String => previous.is_some_and(|previous| previous.text == "."),
            DdlTokenKind::Literal | DdlTokenKind::Symbol => false,
        };

        if is_name && !is_function_or_table && !is_collation_or_type {
            names.push(token.unquoted_name());
        }
    }
}
