//! Sets the sequences of a PostgreSQL target, so that the application's next rows get new numbers.

use super::{Context, Work};
use crate::destination::existing::Present;
use crate::destination::session::{Fault, Session, text};
use crate::destination::value::Kind;

/// The sequences that no column owns or uses.
const STANDALONE: &str = "SELECT c.oid::regclass
    FROM pg_sequence JOIN pg_class c ON c.oid = seqrelid JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE nspname = current_schema() AND NOT starts_with(relname, 'litepost_')
      AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype IN ('a', 'i', 'e'))
      AND NOT EXISTS (SELECT FROM pg_depend WHERE classid IN ('pg_attrdef'::regclass, 'pg_type'::regclass) AND refobjid = c.oid)
    ORDER BY relname";

/// The sequences that the table's columns own or use. Several columns may share one.
pub(super) fn of_columns(context: &Context<'_>, work: &mut Work) {
    let layout = context.layout;
    let columns = layout.existing.iter().flat_map(|existing| &existing.columns);
    for column in columns.filter(|column| !column.sequence.is_empty()) {
        let used = context.sequence.filter(|_| layout.key_names() == [column.name.as_str()]);
        work.require(&format!("the sequence of {}.{}", layout.name, column.name), set(context, column, used));
    }
}

/// `used` is the highest number that the source has assigned, which may have been deleted since.
fn set(context: &Context<'_>, column: &Present, used: Option<i64>) -> String {
    let (engine, sequence) = (context.engine, &column.sequence);
    let number = match Kind::of(&column.sql_type, engine) {
        Kind::Integer { .. } | Kind::Decimal(_) | Kind::Double => engine.quote(&column.name),
        // Such as 'INV-' || nextval(…).
        _ => format!("substring({}::text FROM '([0-9]{{1,18}})[^0-9]*$')::bigint", engine.quote(&column.name)),
    };
    let highest = used.map_or(format!("max({number})"), |used| format!("greatest(max({number}), {used})"));
    format!(
        "SELECT setval(seqrelid, last::bigint) FROM {sequence} JOIN pg_sequence ON seqrelid = {}::regclass, LATERAL \
         (SELECT CASE WHEN seqincrement > 0 THEN high ELSE low END AS last FROM (SELECT {highest} AS high, min({number}) AS low FROM {}) AS bounds) AS loaded \
         WHERE sign(last::numeric - last_value) <> -sign(seqincrement)",
        engine.text(sequence),
        context.layout.written
    )
}

/// An application that calls `nextval` itself may store the number anywhere and in any form, so only the user can set these.
pub(super) fn name_standalone(session: &mut dyn Session, work: &mut Work) -> Result<(), Fault> {
    for row in session.query(STANDALONE)? {
        let name = text(&row, 0);
        let why = format!(
            "no column uses it, so it is not set and may repeat numbers; before you start the application, run \
             SELECT setval({}, N) with the last number that it has used",
            session.engine().text(&name)
        );
        work.skip(&format!("the sequence {name}"), &why);
    }
    Ok(())
}
