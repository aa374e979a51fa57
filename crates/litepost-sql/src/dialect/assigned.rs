//! Which column a bind parameter goes into, where the statement says so plainly.
//!
//! Called by `translate`. The sinks use `writes`, of which this is a summary. Invariant: a parameter inside any expression is not
//! named here.

use super::writes::StatementWrites;

/// Parameters that are stored unchanged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AssignedParameters {
    /// The table's name as written.
    pub written: String,
    /// Its parts without quotes: the table, or the schema and the table.
    pub path: Vec<String>,
    /// A parameter's index (from 0) and its column.
    pub columns: Vec<(usize, ColumnRef)>,
}

/// A column of the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ColumnRef {
    /// By its name, without quotes.
    Named(String),
    /// By its place, from 0: an INSERT without column names.
    At(usize),
}

/// The parameters that are whole values of columns of the first table that gets any.
pub(super) fn summary(writes: &StatementWrites) -> Option<AssignedParameters> {
    let plain =
        writes.stores.iter().filter(|s| !s.value.is_indirect && s.value.fields.is_empty() && s.tables.len() == 1);
    let first = plain.clone().next()?.tables.start;
    let columns = plain.filter(|s| s.tables.start == first).map(|s| (s.value.parameter, s.column.clone())).collect();
    let table = &writes.tables[first];
    Some(AssignedParameters { written: table.written.clone(), path: table.path.clone(), columns })
}

#[cfg(test)]
mod tests {
    use crate::dialect::{ArgumentShape, ColumnRef, Dialect, MySqlModes, translate};

    fn assigned(sql: &str, values: usize, dialect: Dialect) -> String {
        let translated = translate(sql, &ArgumentShape::Positional(values), dialect).unwrap();
        let Some(assigned) = translated.assigned else { return "-".into() };
        let columns = assigned.columns.iter().map(|(at, column)| match column {
            ColumnRef::Named(name) => format!("{at}:{name}"),
            ColumnRef::At(place) => format!("{at}:#{place}"),
        });
        format!("{} {}", assigned.path.join("/"), columns.collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn a_parameter_that_stands_alone_is_its_columns() {
        let mysql = Dialect::MySql(MySqlModes::default());
        for (sql, values, expected) in [
            ("INSERT INTO stock VALUES (?, ?, abs(?))", 3, "stock 0:#0 1:#1"),
            ("INSERT INTO s.stock (a, b) VALUES (?, ?), (?, 1 + ?)", 4, "s/stock 0:a 1:b 2:a"),
            ("INSERT INTO stock (a) VALUES (?) ON CONFLICT (a) DO UPDATE SET a = ?", 2, "stock 0:a 1:a"),
            ("UPDATE stock SET a = ?, b = b + ?, c = ? WHERE d = ?", 4, "stock 0:a 2:c"),
            ("UPDATE stock AS s SET a = (SELECT ?), b = ?", 2, "stock 1:b"),
            ("UPDATE stock SET a = round(?, 2) RETURNING a", 1, "-"),
            ("DELETE FROM stock WHERE a = ?", 1, "-"),
            ("INSERT INTO stock SELECT ?, ? AS b, ? + 1, t.*, ? FROM t", 4, "stock 0:#0 1:#1"),
            ("WITH w AS (SELECT ?) INSERT INTO stock VALUES ((?))", 2, "stock 1:#0"),
            ("INSERT INTO stock AS s (a) VALUES (1) ON CONFLICT (a) DO UPDATE SET b = ? WHERE c = ?", 2, "stock 0:b"),
            ("UPDATE stock SET a = b IS DISTINCT FROM ?", 1, "-"),
        ] {
            assert_eq!(assigned(sql, values, Dialect::Postgres), expected, "{sql}");
            assert_eq!(assigned(sql, values, mysql), expected, "{sql}");
        }
        for (sql, dialect, expected) in [
            ("INSERT IGNORE stock SET a = ?, b = ? ON DUPLICATE KEY UPDATE c = ?", mysql, "stock 0:a 1:b 2:c"),
            (
                "INSERT INTO stock VALUES ROW(?) AS n ON DUPLICATE KEY UPDATE a = n.a + ?, b = ?",
                mysql,
                "stock 0:#0 2:b",
            ),
            ("UPDATE OR IGNORE stock SET (a, b) = (?, ?), c = ?", Dialect::Sqlite, "stock 0:a 1:b 2:c"),
        ] {
            assert_eq!(assigned(sql, 3, dialect), expected, "{sql}");
        }
        // The same value twice, by number: MySQL has a parameter for each.
        let twice = "INSERT INTO \"st\"\"ock\" (b, a) VALUES (?1, ?1)";
        assert_eq!(assigned(twice, 1, Dialect::Postgres), "st\"ock 0:b 0:a");
        assert_eq!(assigned("INSERT INTO `st``ock` (b, a) VALUES (?1, ?1)", 1, mysql), "st`ock 0:b 1:a");
    }
}
