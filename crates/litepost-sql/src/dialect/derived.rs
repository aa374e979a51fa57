//! Follows the columns of a subquery in `FROM` to the select list.
//!
//! Called by `writes` for the rows that an INSERT stores. Invariant: only `*` and plain column names are replaced, and only those
//! of the first table in `FROM`.

use super::passed::NESTING_MAX;
use super::tokens::{self, Tokens, after, bracketed, is_any, is_name, path, rows_with, starts, unquoted, until};

/// A subquery is not followed if its rows and the select list would make more values than this.
const VALUES_MAX: usize = 1 << 20;

type RowExpressions<'t> = Vec<Tokens<'t>>;

/// The rows of a query. A column of a subquery is replaced by its expression, once for each row of the subquery.
pub(super) fn rows(tokens: Tokens<'_>, depth: usize) -> Vec<RowExpressions<'_>> {
    rows_with(tokens, |items, rest| {
        Subquery::read(rest, depth)
            .filter(|subquery| subquery.rows.len() * items.len() <= VALUES_MAX)
            .map(|subquery| subquery.select(items))
    })
}

struct Subquery<'t> {
    rows: Vec<RowExpressions<'t>>,
    alias: String,
    columns: Vec<String>,
    /// Whether `*` starts with its columns. `USING` and `NATURAL` put the join columns first.
    is_first: bool,
}

impl<'t> Subquery<'t> {
    /// Reads `FROM (…) [AS] alias [(columns)]`.
    fn read(tokens: Tokens<'t>, depth: usize) -> Option<Self> {
        let from = tokens.get(1..).filter(|_| starts(tokens, "FROM") && depth < NESTING_MAX)?;
        let (_, rest) = bracketed(from, "(")?;
        let query = &from[1..from.len() - rest.len() - 1];
        let rows = rows(query, depth + 1);
        let (alias, rest) = path(after(rest, "AS", 1));
        let listed = bracketed(rest, "(").filter(|_| alias.first().is_some_and(|alias| !alias.is("WHERE")));
        let named =
            listed.map(|(names, _)| names).or_else(|| tokens::rows(query).into_iter().next()).unwrap_or_default();
        let is_first = !until(rest, |_, token| token.is("UNION")).0.iter().any(|t| is_any(t, &["USING", "NATURAL"]));
        let columns = named.iter().map(|item| last_name(item)).collect();
        (!rows.is_empty()).then(|| Self { alias: last_name(&alias), columns, is_first, rows })
    }

    fn select(&self, items: &[Tokens<'t>]) -> Vec<RowExpressions<'t>> {
        let select = |row: &RowExpressions<'t>| {
            let mut selected = Vec::new();
            for item in items {
                let (parts, rest) = path(item);
                let is_star = item.last().is_some_and(|last| last.text == "*");
                let table = if is_star { &parts[..] } else { &parts[..parts.len().saturating_sub(1)] };
                let is_own = table.is_empty() || last_name(table) == self.alias;
                if is_star {
                    if is_own && (self.is_first || !table.is_empty()) {
                        selected.extend(row);
                    }
                    // The position of later items is unknown.
                    break;
                }
                let is_plain = is_own && !parts.is_empty() && (rest.is_empty() || starts(rest, "AS"));
                let name = last_name(&parts);
                let place = self.columns.iter().position(|column| is_plain && *column == name);
                selected.push(place.and_then(|place| row.get(place).copied()).unwrap_or(*item));
            }
            selected
        };
        self.rows.iter().map(select).collect()
    }
}

/// The name that a select item or a path ends with, in lower case. Empty if there is none.
fn last_name(tokens: Tokens<'_>) -> String {
    tokens.last().filter(|last| is_name(last)).map(|last| unquoted(last).to_lowercase()).unwrap_or_default()
}
