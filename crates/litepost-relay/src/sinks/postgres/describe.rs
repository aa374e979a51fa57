//! Asks the server for the types of a statement's parameters and of the columns they are stored in.
//!
//! Called by the session, inside a transaction. Invariants: the statement that is prepared for the question is deallocated in the
//! same transaction; a remembered description is used only in a transaction that ends with [`recheck`], which fails when DDL has
//! changed anything it was built from. The locks of that transaction keep other sessions' DDL out until it commits.

use std::sync::LazyLock;

use futures_util::future::join3;
use litepost_core::{Rejection, Unavailable, UnavailableKind, Value};
use tokio_postgres::types::{Kind, Type};
use tokio_postgres::{Client, Error, Row};

use super::exact::Target;
use super::transaction::{INPUT, Message, Purpose, quoted_array};
use super::types::{Encoded, encode};
use super::{errors, exact};
use crate::dialect::{Column, Outline, Verb};
use crate::sinks::sql::{Fault, one_line};

/// A statement with the types that the server has inferred for it.
#[derive(Debug)]
pub(super) struct Described {
    pub(super) sql: String,
    pub(super) outline: Outline,
    /// Changes when DDL changes any of the types below.
    pub(super) fingerprint: String,
    pub(super) parameters: Vec<Parameter>,
}

/// A parameter of a statement.
#[derive(Debug)]
pub(super) struct Parameter {
    /// Without any domain around it. `UNKNOWN` where the server cannot describe the statement.
    ty: Type,
    /// The type as PL/pgSQL declares it; `None` when assigning text to it differs from binding that text.
    pub(super) declaration: Option<String>,
    /// The columns that store it unchanged.
    targets: Vec<Target>,
}

impl Described {
    /// The values as they are sent, or why one would not be stored exactly.
    pub(super) fn encode(&self, values: &[Value]) -> Result<Vec<Encoded>, Rejection> {
        let one = |(at, (value, parameter)): (usize, (&Value, &Parameter))| {
            let mut encoded = encode(value, &parameter.ty, at + 1)?;
            if let Encoded::Text(text) = &mut encoded {
                for target in &parameter.targets {
                    exact::fit(text, target, at + 1)?;
                }
            }
            Ok(encoded)
        };
        values.iter().zip(&self.parameters).enumerate().map(one).collect()
    }

    /// Whether its meaning depends on types at all.
    pub(super) fn is_typed(&self) -> bool {
        !self.fingerprint.is_empty()
    }
}

/// The fingerprint of the prepared statement `name`, the columns of `tables`, and the procedures called `procedure`.
fn fingerprint(name: &str, tables: &str, procedure: &str) -> String {
    format!(
        "pg_catalog.concat(
  (SELECT s.parameter_types::oid[] FROM pg_catalog.pg_prepared_statements s WHERE s.name = {name}),
  ARRAY(SELECT ROW(a.attname, a.atttypid, a.atttypmod)::text FROM pg_catalog.pg_attribute a WHERE a.attnum > 0
    AND a.attrelid = ANY (ARRAY(SELECT pg_catalog.to_regclass(t)::oid FROM pg_catalog.unnest({tables}::text[]) t))
    ORDER BY a.attrelid, a.attnum),
  ARRAY(SELECT p.oid FROM pg_catalog.pg_proc p WHERE p.proname = {procedure}::name ORDER BY 1))"
    )
}

/// One row for each parameter (owner -1), procedure argument (owner 0) and column (owner: its table, from 1). Domains, arrays and
/// ranges are followed to the type whose input function reads the values.
static TYPES: LazyLock<String> = LazyLock::new(|| {
    format!(
        "WITH RECURSIVE chain (owner, place, name, declared, type, modifier, nested, depth) AS (
  SELECT -1::int8, u.place, ''::text COLLATE \"C\", u.type, u.type, -1, false, 0
    FROM pg_catalog.pg_prepared_statements s, pg_catalog.unnest(s.parameter_types::oid[]) WITH ORDINALITY u (type, place)
    WHERE s.name = $1
  UNION ALL SELECT 0, u.place, coalesce(p.proargnames[u.place], ''), u.type, u.type, -1, false, 0
    FROM pg_catalog.pg_proc p, pg_catalog.unnest(coalesce(p.proallargtypes, p.proargtypes::oid[])) WITH ORDINALITY u (type, place)
    WHERE p.proname = $3::name AND p.prokind = 'p'
  UNION ALL SELECT u.owner, row_number() OVER (PARTITION BY u.owner ORDER BY a.attnum), a.attname::text, a.atttypid, a.atttypid,
      a.atttypmod, false, 0
    FROM pg_catalog.unnest($2::text[]) WITH ORDINALITY u (name, owner)
    JOIN pg_catalog.pg_attribute a ON a.attrelid = pg_catalog.to_regclass(u.name) AND a.attnum > 0 AND NOT a.attisdropped
  UNION ALL SELECT c.owner, c.place, c.name, c.declared, coalesce(r.rngsubtype, nullif(t.typbasetype, 0), t.typelem),
      greatest(c.modifier, t.typtypmod), c.nested OR t.typtype <> 'd', c.depth + 1
    FROM chain c JOIN pg_catalog.pg_type t ON t.oid = c.type LEFT JOIN pg_catalog.pg_range r ON r.rngtypid = t.oid
    WHERE t.typtype IN ('d', 'r') OR t.typcategory = 'A' AND t.typelem <> 0)
SELECT c.owner, c.place, c.name, c.type, c.nested, pg_catalog.format_type(c.declared, NULL),
  CASE WHEN c.type = 'pg_catalog.money'::regtype THEN pg_catalog.scale(0::money::numeric) ELSE c.modifier END,
  (SELECT pg_catalog.format('%s.%I', d.typnamespace::regnamespace, d.typname) FROM pg_catalog.pg_type d, pg_catalog.pg_type b
    WHERE d.oid = c.declared AND b.oid = c.type AND b.typtype NOT IN ('c', 'p') AND NOT EXISTS (SELECT FROM pg_catalog.pg_cast k
      WHERE k.castsource = 'pg_catalog.text'::regtype AND k.casttarget IN (d.oid, b.oid) AND k.castmethod = 'f')),
  {}
FROM (SELECT DISTINCT ON (owner, place, name, declared) * FROM chain ORDER BY owner, place, name, declared, depth DESC) c",
        fingerprint("$1", "$2", "$3")
    )
});

/// Reads the name for prepared statements, then four values for each statement, from the input cursor.
static RECHECK: LazyLock<String> = LazyLock::new(|| {
    format!(
        "DO $litepost$ DECLARE input refcursor := '{INPUT}'; given text[]; actual text; BEGIN
  FETCH input INTO given; CLOSE input;
  FOR i IN 2 .. cardinality(given) BY 4 LOOP
    IF given[i] IS NOT NULL THEN EXECUTE 'PREPARE ' || given[1] || ' AS ' || given[i]; END IF;
    actual := {};
    IF given[i] IS NOT NULL THEN EXECUTE 'DEALLOCATE ' || given[1]; END IF;
    IF actual <> given[i + 3] THEN RAISE 'litepost: column types have changed; the batch is retried'; END IF;
  END LOOP;
EXCEPTION WHEN OTHERS OR query_canceled THEN
  IF EXISTS (SELECT FROM pg_catalog.pg_prepared_statements s WHERE s.name = given[1]) THEN EXECUTE 'DEALLOCATE ' || given[1]; END IF;
  RAISE;
END $litepost$",
        fingerprint("given[1]", "given[i + 1]", "given[i + 2]")
    )
});

/// Messages that fail unless every description is still current. They go after the statements, whose locks they rely on.
pub(super) fn recheck<'d>(name: &str, statements: impl Iterator<Item = &'d Described>) -> Vec<Message> {
    let mut given = vec![Some(name.to_owned())];
    for described in statements.filter(|described| described.is_typed()) {
        let Described { sql, outline, fingerprint, .. } = described;
        let sql = (outline.verb != Verb::Call).then(|| sql.clone());
        given.extend([sql, Some(quoted_array(&outline.tables)), outline.procedure.clone(), Some(fingerprint.clone())]);
    }
    if given.len() == 1 { Vec::new() } else { Message::block(RECHECK.clone(), given, Purpose::Block).into() }
}

/// Describes `sql`, which has `count` parameters. `name` is unique to the session.
///
/// After [`Fault::Unavailable`] the prepared statement may remain. The caller must then close the connection without ending the
/// transaction, so that a pooler discards the server connection too.
pub(super) async fn describe(client: &Client, name: &str, sql: &str, count: usize) -> Result<Described, Fault> {
    let outline = Outline::of(sql);
    let mut rows = Vec::new();
    if count > 0 && outline.verb != Verb::Utility {
        let prepared = outline.verb != Verb::Call;
        let run = |sql: String| async move { if prepared { client.execute_typed(&sql, &[]).await } else { Ok(0) } };
        let tables = quoted_array(&outline.tables);
        let (prepare, types, deallocate) = join3(
            run(format!("PREPARE {name} AS {sql}")),
            client.query_typed(&TYPES, &[(&name, Type::TEXT), (&tables, Type::TEXT), (&outline.procedure, Type::TEXT)]),
            run(format!("DEALLOCATE {name}")),
        )
        .await;
        prepare.map_err(|error| errors::sort(&error))?;
        rows = types.map_err(|error| unreadable(&error))?;
        deallocate.map_err(|error| unreadable(&error))?;
    }
    let fingerprint = rows.first().map(|row| row.try_get(8)).transpose().map_err(|error| unreadable(&error))?;
    let found: Vec<Typed> =
        rows.iter().map(Typed::read).collect::<Result<_, _>>().map_err(|error| unreadable(&error))?;
    let parameters = (0..count).map(|at| parameter(at, &outline, &found)).collect();
    // A procedure that does not exist yet has no rows, and must be described again once it does.
    let missing = if count > 0 && outline.verb == Verb::Call { "missing" } else { "" };
    Ok(Described {
        sql: sql.to_owned(),
        outline,
        fingerprint: fingerprint.unwrap_or_else(|| missing.to_owned()),
        parameters,
    })
}

fn unreadable(error: &Error) -> Fault {
    match errors::sort(error) {
        Fault::Rejected(_) => {
            let message = format!("the server's catalog cannot be read: {}", one_line(error));
            Fault::Unavailable(Unavailable::new(UnavailableKind::Server, message))
        }
        fault @ Fault::Unavailable(_) => fault,
    }
}

/// A row of [`TYPES`].
struct Typed {
    /// `None` for a parameter, 0 for a procedure's argument, otherwise the table, from 1.
    owner: Option<usize>,
    /// From 0.
    place: usize,
    ty: Type,
    target: Target,
    declaration: Option<String>,
}

impl Typed {
    fn read(row: &Row) -> Result<Self, Error> {
        let (oid, nested, shown): (u32, bool, String) = (row.try_get(3)?, row.try_get(4)?, row.try_get(5)?);
        let other = || Type::new(shown.clone(), 0, Kind::Simple, "public".to_owned());
        let element = Type::from_oid(oid).unwrap_or_else(other);
        Ok(Self {
            owner: usize::try_from(row.try_get::<_, i64>(0)?).ok(),
            place: usize::try_from(row.try_get::<_, i64>(1)? - 1).unwrap_or(0),
            ty: if nested { other() } else { element.clone() },
            target: Target { name: row.try_get(2)?, ty: element, modifier: row.try_get(6)?, nested },
            declaration: row.try_get(7)?,
        })
    }
}

fn parameter(at: usize, outline: &Outline, found: &[Typed]) -> Parameter {
    let mut columns = Vec::new();
    for store in outline.stores.iter().filter(|store| store.parameter == at) {
        let owned = found.iter().filter(|row| row.owner == Some(store.table.map_or(0, |table| table + 1)));
        let matching: Vec<&Typed> = owned
            .filter(|row| match &store.column {
                Column::At(place) => row.place == *place,
                Column::Named(name) => row.target.name == *name,
            })
            .collect();
        // Overloaded procedures may disagree about an argument.
        columns.extend(matching.first().copied().filter(|first| matching.iter().all(|row| row.ty == first.ty)));
    }
    let own = found.iter().find(|row| row.owner.is_none() && row.place == at);
    Parameter {
        ty: own.or(columns.first().copied()).map_or(Type::UNKNOWN, |row| row.ty.clone()),
        declaration: own.and_then(|row| row.declaration.clone()),
        targets: columns.into_iter().map(|row| row.target.clone()).collect(),
    }
}
