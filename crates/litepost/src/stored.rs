//! SQL that reads columns as their producer meant them: times in any Unix unit, and empty values as absent.
//!
//! Invariant: the stored row is never changed, and an event never moves to another lane or ordering group after a
//! destination has read it.

/// SQL for a time column in milliseconds, as [`crate::contract::millis`] computes it.
macro_rules! millis {
    ($column:literal) => {
        concat!(
            "(CASE WHEN ",
            $column,
            " BETWEEN 1000000000 AND 99999999999 THEN ",
            $column,
            " * 1000 WHEN ",
            $column,
            " BETWEEN 1200000000000000 AND 3999999999999999 THEN ",
            $column,
            " / 1000 WHEN ",
            $column,
            " BETWEEN 1200000000000000000 AND 3999999999999999999 THEN ",
            $column,
            " / 1000000 ELSE ",
            $column,
            " END)"
        )
    };
}
pub(crate) use millis;

/// SQL for the position up to which an empty `key` or `deliver_after` counts as a value. Earlier releases read them that
/// way, and chose lanes and blocked keys accordingly. Until [`FIX_LITERAL_UPTO`] stores it, it is the last position read.
macro_rules! literal_upto {
    () => {
        "coalesce((SELECT CAST(value AS INTEGER) FROM main.litepost_meta WHERE name = 'literal_upto'), \
         (SELECT max(max(acked, CAST(substr(acked_above, length(rtrim(acked_above, '0123456789')) + 1) AS INTEGER), \
           coalesce((SELECT max(first_seq) FROM main.litepost_blocked), 0))) FROM main.litepost_cursor), 0)"
    };
}
pub(crate) use literal_upto;

/// Must run before a cursor moves.
pub(crate) const FIX_LITERAL_UPTO: &str =
    concat!("INSERT OR IGNORE INTO main.litepost_meta (name, value) SELECT 'literal_upto', ", literal_upto!());

/// SQL for the key of an event.
macro_rules! key {
    () => {
        concat!("(CASE WHEN key = '' AND seq > ", $crate::stored::literal_upto!(), " THEN NULL ELSE key END)")
    };
}
pub(crate) use key;

/// SQL for `deliver_after`, in the stored unit.
macro_rules! deliver_after {
    () => {
        concat!(
            "(CASE WHEN deliver_after <= 0 AND seq > ",
            $crate::stored::literal_upto!(),
            " THEN NULL ELSE deliver_after END)"
        )
    };
}
pub(crate) use deliver_after;

/// An optional time in milliseconds. Zero and negative values mean absent.
pub(crate) fn optional_time(stored: Option<i64>) -> Option<litepost_core::Millis> {
    stored.filter(|time| *time > 0).map(crate::contract::millis)
}

#[cfg(test)]
mod tests {
    #[test]
    fn sql_and_rust_agree_on_units() {
        let connection = rusqlite::Connection::open_in_memory().unwrap();
        let bounds = [0, 1_000_000_000, 100_000_000_000, 1_200_000_000_000_000, 4_000_000_000_000_000];
        let bounds = bounds.into_iter().chain([1_200_000_000_000_000_000, 4_000_000_000_000_000_000, i64::MAX]);
        for stored in bounds.flat_map(|bound: i64| [bound - 1, bound]) {
            let read: i64 =
                connection.query_row(concat!("SELECT ", millis!("?1")), [stored], |row| row.get(0)).unwrap();
            assert_eq!(read, crate::contract::millis(stored).0, "{stored}");
        }
    }
}
