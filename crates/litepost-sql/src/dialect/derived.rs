//! Follows the columns of a subquery in `FROM` to the select list.
//!
//! Called by `writes` for the rows that an INSERT stores. Invariant: only `*` and plain column names are replaced, and only those
//! of the first table in `FROM`.

use super::passed::NESTING_MAX;
use super::tokens::{
    self, Tokens, is_any_keyword, is_name, parse_rows_with, skip_if_starts_with, split_before, split_bracketed_list,
    split_qualified_name, starts_with, unquoted,
};

/// A subquery is not followed if its rows and the select list would make more values than this.
const VALUES_MAX: usize = 1 << 20;

type RowExpressions<'t> = Vec<Tokens<'t>>;

/// The rows of a query. A column of a subquery is replaced by its expression, once for each row of the subquery.
pub(super) fn resolve_rows(tokens: Tokens<'_>, depth: usize) -> Vec<RowExpressions<'_>> {
    parse_rows_with(tokens, |select_list, after_select_list| {
        Subquery::parse(after_select_list, depth)
            .filter(|subquery| subquery.rows.len() * select_list.len() <= VALUES_MAX)
            .map(|subquery| subquery.apply_select_list(select_list))
    })
}

struct Subquery<'t> {
    rows: Vec<RowExpressions<'t>>,
    alias: String,
    column_names: Vec<String>,
    /// Whether `*` starts with its columns. `USING` and `NATURAL` put the join columns first.
    is_first_in_star: bool,
}

impl<'t> Subquery<'t> {
    /// Parses `FROM (…) [AS] alias [(columns)]`.
    fn parse(tokens: Tokens<'t>, depth: usize) -> Option<Self> {
        let after_from = tokens.get(1..).filter(|_| starts_with(tokens, "FROM") && depth < NESTING_MAX)?;
        let (_, after_subquery) = split_bracketed_list(after_from, "(")?;
        let closing_bracket_index = after_from.len() - after_subquery.len() - 1;
        let query = &after_from[1..closing_bracket_index];
        let rows = resolve_rows(query, depth + 1);

        let (alias, after_alias) = split_qualified_name(skip_if_starts_with(after_subquery, "AS", 1));
        // `WHERE (…)` has the shape of an alias with a column list.
        let column_list =
            split_bracketed_list(after_alias, "(").filter(|_| alias.first().is_some_and(|alias| !alias.is("WHERE")));
        // Without a column list, the subquery's first row names the columns.
        let column_items = column_list
            .map(|(names, _)| names)
            .or_else(|| tokens::parse_rows(query).into_iter().next())
            .unwrap_or_default();

        // `USING` and `NATURAL` move the join columns to the front of `*`.
        let (rest_of_select, _) = split_before(after_alias, |_, token| token.is("UNION"));
        let is_first_in_star = !rest_of_select.iter().any(|token| is_any_keyword(token, &["USING", "NATURAL"]));

        let column_names = column_items.iter().map(|item| trailing_name(item)).collect();
        (!rows.is_empty()).then(|| Self { alias: trailing_name(&alias), column_names, is_first_in_star, rows })
    }

    /// The outer query's `select_list` once for each row of this subquery, with references to the subquery's columns
    /// replaced by that row's expressions.
    fn apply_select_list(&self, select_list: &[Tokens<'t>]) -> Vec<RowExpressions<'t>> {
        let select_from_row = |row: &RowExpressions<'t>| {
            let mut expressions = Vec::new();
            for item in select_list {
                let (name_parts, rest) = split_qualified_name(item);
                let is_star = item.last().is_some_and(|last| last.text == "*");
                let qualifier =
                    if is_star { &name_parts[..] } else { &name_parts[..name_parts.len().saturating_sub(1)] };
                let refers_to_subquery = qualifier.is_empty() || trailing_name(qualifier) == self.alias;

                if is_star {
                    // `alias.*` is the subquery's row. A bare `*` starts with it, unless a join reorders the columns.
                    if refers_to_subquery && (self.is_first_in_star || !qualifier.is_empty()) {
                        expressions.extend(row);
                    }
                    // The position of later items is unknown.
                    break;
                }

                let is_plain_column =
                    refers_to_subquery && !name_parts.is_empty() && (rest.is_empty() || starts_with(rest, "AS"));
                let name = trailing_name(&name_parts);
                let column_index = self.column_names.iter().position(|column| is_plain_column && *column == name);
                let inner_expression = column_index.and_then(|index| row.get(index).copied());
                expressions.push(inner_expression.unwrap_or(*item));
            }
            expressions
        };

        self.rows.iter().map(select_from_row).collect()
    }
}

/// The name that a select item or a path ends with, in lower case. Empty if there is none.
fn trailing_name(tokens: Tokens<'_>) -> String {
    tokens.last().filter(|last| is_name(last)).map_or_default(|last| unquoted(last).to_lowercase())
}
