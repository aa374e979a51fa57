//! The tables of a source database, and the choice among them.

mod ddl;
mod read;
mod select;
mod tokens;

pub(crate) use ddl::writes_to;
pub use read::read;
pub(crate) use read::{rows, text};
pub use select::{select, select_existing};

use crate::table::Table;
use tokens::{Kind, Token};

/// The application's tables, sorted by name. Views and the tables of SQLite and litepost are left out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Catalog {
    /// The tables that can be captured.
    pub tables: Vec<Table>,
    /// The others.
    pub skipped: Vec<Skipped>,
}

/// A table that cannot be captured.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Skipped {
    /// Its name.
    pub name: String,
    /// Why not, such as "it has no primary key".
    pub reason: String,
}

impl Catalog {
    /// The table called `name`, without regard to ASCII case.
    #[must_use]
    pub fn table(&self, name: &str) -> Option<&Table> {
        self.tables.iter().find(|table| table.name.eq_ignore_ascii_case(name))
    }
}

/// `name` as an identifier of SQLite or PostgreSQL.
#[must_use]
pub fn quote(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// `text` as a string literal of SQLite.
#[must_use]
pub fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// The columns that `expression` names, as sorted indexes into [`Table::columns`].
///
/// No column is missed. One that is named like a keyword of the expression, such as `end`, is included.
#[must_use]
pub fn columns_used(table: &Table, expression: &str) -> Vec<usize> {
    let mut names = Vec::new();
    collect_names(&tokens::scan(expression), &mut names);
    let is_used = |column: &usize| names.iter().any(|name| name.eq_ignore_ascii_case(&table.columns[*column].name));
    (0..table.columns.len()).filter(is_used).collect()
}

fn collect_names(tokens: &[Token<'_>], names: &mut Vec<String>) {
    for (at, token) in tokens.iter().enumerate() {
        let previous = at.checked_sub(1).map(|at| &tokens[at]);
        let is_function_or_table = tokens.get(at + 1).is_some_and(|next| next.group().is_some() || next.text == ".");
        let is_collation_or_type = previous.is_some_and(|word| word.is("COLLATE") || word.is("AS"));
        let is_name = match &token.kind {
            Kind::Group(inner) => {
                collect_names(inner, names);
                false
            }
            Kind::Word => !["AND", "OR", "NOT", "NULL", "IS", "IN", "CASE", "WHEN", "THEN", "ELSE"]
                .iter()
                .any(|word| token.is(word)),
            Kind::Quoted => true,
            Kind::String => previous.is_some_and(|dot| dot.text == "."),
            Kind::Literal | Kind::Symbol => false,
        };
        if is_name && !is_function_or_table && !is_collation_or_type {
            names.push(token.name());
        }
    }
}
