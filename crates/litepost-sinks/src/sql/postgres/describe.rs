//! Asks the server for the types of a statement's parameters and of the columns they are stored in.
//!
//! Called by the session, inside a transaction. Invariants: the statement that is prepared for the question is deallocated in the
//! same transaction; a remembered description is used only in a transaction that ends with [`recheck`], which fails when DDL has
//! changed anything it was built from. The locks of that transaction keep other sessions' DDL out until it commits.

use std::sync::LazyLock;

use futures_util::future::join3;
use litepost_connect::one_line;
use litepost_core::{BindValue, Rejection, Unavailable, UnavailableKind};
use litepost_sql::SqlFault;
use litepost_sql::dialect::{ColumnRef, Operand, StatementKind, StatementOutline, StoredParameter, TypeClass};
use litepost_sql::postgres::errors;
use tokio_postgres::types::{Kind, Type};
use tokio_postgres::{Client, Error, Row};

use super::exact;
use super::exact::ValueTarget;
use super::transaction::{INPUT, QueryMessage, QueryPurpose, quoted_array};
use super::types::{EncodedValue, encode};
use crate::sql::shared::{FloatConversion, must_keep_spelling};

/// A statement with the types that the server has inferred for it.
#[derive(Debug)]
pub(super) struct DescribedStatement {
    pub(super) sql: String,
    pub(super) outline: StatementOutline,
    /// Changes when DDL changes any of the types below.
    pub(super) fingerprint: String,
    /// The composite types that the fingerprint covers, by their relations.
    composites: Vec<u32>,
    pub(super) parameters: Vec<DescribedParameter>,
}

#[derive(Debug)]
pub(super) struct DescribedParameter {
    /// Without any domain around it. `UNKNOWN` where the server cannot describe the statement.
    ty: Type,
    /// The type as PL/pgSQL declares it; `None` when assigning text to it differs from binding that text.
    pub(super) declaration: Option<String>,
    /// The columns that store it unchanged.
    targets: Vec<(StoredParameter, ValueTarget)>,
    /// The columns that get it as a float, and whether that has 32 bits.
    floats: Vec<(StoredParameter, ValueTarget, bool)>,
}

impl DescribedStatement {
    /// The values as they are sent, or why one would not be stored exactly.
    pub(super) fn encode(&self, values: &[BindValue]) -> Result<Vec<EncodedValue>, Rejection> {
        let one = |(at, (value, parameter)): (usize, (&BindValue, &DescribedParameter))| {
            let mut encoded = encode(value, &parameter.ty, at + 1)?;
            if let EncodedValue::Text(text) = &mut encoded {
                for (_, target) in parameter.targets.iter().filter(|(store, _)| store.value.is_taken(values)) {
                    exact::fit(text, target, at + 1)?;
                    if [Type::INT2, Type::INT4, Type::INT8, Type::NUMERIC, Type::FLOAT4, Type::FLOAT8]
                        .contains(&parameter.ty)
                        && [Type::TEXT, Type::VARCHAR, Type::BPCHAR].contains(&target.ty)
                    {
                        must_keep_spelling(text, &target.name, at + 1)?;
                    }
                }
                for (_, target, is_single) in parameter.floats.iter().filter(|(store, ..)| store.value.is_taken(values))
                {
                    let conversion = match target.ty {
                        Type::INT2 | Type::INT4 | Type::INT8 => FloatConversion::Whole,
                        Type::NUMERIC => FloatConversion::Digits(if *is_single { 6 } else { 15 }),
                        Type::FLOAT8 if *is_single => FloatConversion::Shortest,
                        Type::TEXT | Type::VARCHAR | Type::BPCHAR if !matches!(value, BindValue::Real(_)) => {
                            FloatConversion::Text
                        }
                        _ => continue,
                    };
                    conversion.check(text, *is_single, &target.name, at + 1)?;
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

/// The fingerprint of the prepared statement `name`, the columns of `tables` and `composites`, and the procedures
/// called `procedure`.
fn fingerprint(name: &str, tables: &str, procedure: &str, composites: &str) -> String {
    format!(
        "pg_catalog.concat(
  (SELECT s.parameter_types::oid[] FROM pg_catalog.pg_prepared_statements s WHERE s.name = {name}),
  ARRAY(SELECT ROW(a.attname, a.atttypid, a.atttypmod)::text FROM pg_catalog.pg_attribute a WHERE a.attnum > 0
    AND a.attrelid = ANY (ARRAY(SELECT pg_catalog.to_regclass(t)::oid FROM pg_catalog.unnest({tables}::text[]) t) || {composites}::oid[])
    ORDER BY a.attrelid, a.attnum),
  ARRAY(SELECT p.oid FROM pg_catalog.pg_proc p WHERE p.proname = {procedure}::name ORDER BY 1))"
    )
}

/// One row for each parameter (owner -1), procedure argument (owner 0), column (owner: its table, from 1) and field of the composite
/// types `$4` (owner: minus its relation). Domains, arrays and ranges are followed to the type whose input function reads the values.
/// Following fields here too would raise the estimated cost enough to trigger JIT compilation.
static TYPES: LazyLock<String> = LazyLock::new(|| {
    format!(
        "WITH RECURSIVE chain (owner, place, name, declared, type, modifier, around, depth) AS (
  SELECT -1::int8, u.place, ''::text COLLATE \"C\", u.type, u.type, -1, ''::text, 0
    FROM pg_catalog.pg_prepared_statements s, pg_catalog.unnest(s.parameter_types::oid[]) WITH ORDINALITY u (type, place)
    WHERE s.name = $1
  UNION ALL SELECT 0, u.place, coalesce(p.proargnames[u.place], ''), u.type, u.type, -1, '', 0
    FROM pg_catalog.pg_proc p, pg_catalog.unnest(coalesce(p.proallargtypes, p.proargtypes::oid[])) WITH ORDINALITY u (type, place)
    WHERE p.proname = $3::name AND p.prokind = 'p'
  UNION ALL SELECT u.owner, row_number() OVER (PARTITION BY u.owner ORDER BY a.attnum), a.attname::text, a.atttypid, a.atttypid,
      a.atttypmod, '', 0
    FROM pg_catalog.unnest($2::text[]) WITH ORDINALITY u (name, owner)
    JOIN pg_catalog.pg_attribute a ON a.attrelid = pg_catalog.to_regclass(u.name) AND a.attnum > 0 AND NOT a.attisdropped
  UNION ALL SELECT -a.attrelid::int8, a.attnum, a.attname::text, a.atttypid, a.atttypid, a.atttypmod, '', 0
    FROM pg_catalog.pg_attribute a WHERE a.attrelid = ANY ($4::oid[]) AND a.attnum > 0 AND NOT a.attisdropped
  UNION ALL SELECT c.owner, c.place, c.name, c.declared, coalesce(r.rngsubtype, nullif(t.typbasetype, 0), t.typelem),
      greatest(c.modifier, t.typtypmod), c.around || CASE t.typtype WHEN 'd' THEN '' WHEN 'r' THEN 'r' ELSE 'a' END, c.depth + 1
    FROM chain c JOIN pg_catalog.pg_type t ON t.oid = c.type LEFT JOIN pg_catalog.pg_range r ON r.rngtypid = t.oid
    WHERE t.typtype IN ('d', 'r') OR t.typcategory = 'A' AND t.typelem <> 0)
SELECT c.owner, c.place, c.name, c.type, c.around, pg_catalog.format_type(c.declared, NULL),
  CASE WHEN c.type = 'pg_catalog.money'::regtype THEN pg_catalog.scale(0::money::numeric) ELSE c.modifier END,
  (SELECT pg_catalog.format('%s.%I', d.typnamespace::regnamespace, d.typname) FROM pg_catalog.pg_type d, pg_catalog.pg_type b
    WHERE d.oid = c.declared AND b.oid = c.type AND b.typtype NOT IN ('c', 'p') AND NOT EXISTS (SELECT FROM pg_catalog.pg_cast k
      WHERE k.castsource = 'pg_catalog.text'::regtype AND k.casttarget IN (d.oid, b.oid) AND k.castmethod = 'f')),
  {}, (SELECT t.typrelid FROM pg_catalog.pg_type t WHERE t.oid = c.type)
FROM (SELECT DISTINCT ON (owner, place, name, declared) * FROM chain ORDER BY owner, place, name, declared, depth DESC) c
ORDER BY c.owner, c.place",
        fingerprint("$1", "$2", "$3", "$4")
    )
});

/// Reads the name for prepared statements, then five values for each statement, from the input cursor.
static RECHECK: LazyLock<String> = LazyLock::new(|| {
    format!(
        "DO $litepost$ DECLARE input refcursor := '{INPUT}'; given text[]; actual text; BEGIN
  FETCH input INTO given; CLOSE input;
  FOR i IN 2 .. cardinality(given) BY 5 LOOP
    IF given[i] IS NOT NULL THEN EXECUTE 'PREPARE ' || given[1] || ' AS ' || given[i]; END IF;
    actual := {};
    IF given[i] IS NOT NULL THEN EXECUTE 'DEALLOCATE ' || given[1]; END IF;
    IF actual <> given[i + 4] THEN RAISE 'litepost: column types have changed; the batch is retried'; END IF;
  END LOOP;
EXCEPTION WHEN OTHERS OR query_canceled THEN
  IF EXISTS (SELECT FROM pg_catalog.pg_prepared_statements s WHERE s.name = given[1]) THEN EXECUTE 'DEALLOCATE ' || given[1]; END IF;
  RAISE;
END $litepost$",
        fingerprint("given[1]", "given[i + 1]", "given[i + 2]", "given[i + 3]")
    )
});

/// Messages that fail unless every description is still current. They go after the statements, whose locks they rely on.
pub(super) fn recheck<'d>(name: &str, statements: impl Iterator<Item = &'d DescribedStatement>) -> Vec<QueryMessage> {
    let mut given = vec![Some(name.to_owned())];
    for described in statements.filter(|described| described.is_typed()) {
        let DescribedStatement { sql, outline, fingerprint, composites, .. } = described;
        let sql = (outline.verb != StatementKind::Call).then(|| sql.clone());
        given.extend([sql, Some(quoted_array(&outline.tables)), outline.procedure.clone()]);
        given.extend([
            Some(quoted_array(&composites.iter().map(u32::to_string).collect::<Vec<_>>())),
            Some(fingerprint.clone()),
        ]);
    }
    if given.len() == 1 { Vec::new() } else { QueryMessage::block(RECHECK.clone(), given, QueryPurpose::Block).into() }
}

/// Describes `sql`, which has `count` parameters. `name` is unique to the session.
///
/// After [`SqlFault::Unavailable`] the prepared statement may remain. The caller must then close the connection without ending the
/// transaction, so that a pooler discards the server connection too.
pub(super) async fn describe(
    client: &Client,
    name: &str,
    sql: &str,
    count: usize,
) -> Result<DescribedStatement, SqlFault> {
    let outline = StatementOutline::of(sql);
    let (mut rows, mut found, mut composites) = (Vec::new(), Vec::<TypeRow>::new(), Vec::new());
    let mut is_complete = count == 0 || outline.verb == StatementKind::Utility;
    // Once more for each level of composite types, so that the last answer is consistent with its fingerprint.
    while !is_complete {
        rows = ask(client, name, sql, &outline, &composites).await?;
        found = rows.iter().map(TypeRow::read).collect::<Result<_, _>>().map_err(|error| unreadable(&error))?;
        is_complete = true;
        for relation in found.iter().filter_map(|row| row.relation) {
            if !composites.contains(&relation) {
                composites.push(relation);
                is_complete = false;
            }
        }
    }
    let fingerprint = rows.first().map(|row| row.try_get(8)).transpose().map_err(|error| unreadable(&error))?;
    let parameters = (0..count).map(|at| parameter(at, &outline, &found)).collect();
    // A procedure that does not exist yet has no rows, and must be described again once it does.
    let missing = if count > 0 && outline.verb == StatementKind::Call { "missing" } else { "" };
    Ok(DescribedStatement {
        sql: sql.to_owned(),
        outline,
        fingerprint: fingerprint.unwrap_or_else(|| missing.to_owned()),
        composites,
        parameters,
    })
}

/// The rows of [`TYPES`].
async fn ask(
    client: &Client,
    name: &str,
    sql: &str,
    outline: &StatementOutline,
    composites: &[u32],
) -> Result<Vec<Row>, SqlFault> {
    let prepared = outline.verb != StatementKind::Call;
    let run = |sql: String| async move { if prepared { client.execute_typed(&sql, &[]).await } else { Ok(0) } };
    let tables = quoted_array(&outline.tables);
    let (prepare, types, deallocate) = join3(
        run(format!("PREPARE {name} AS {sql}")),
        client.query_typed(
            &TYPES,
            &[
                (&name, Type::TEXT),
                (&tables, Type::TEXT),
                (&outline.procedure, Type::TEXT),
                (&composites, Type::OID_ARRAY),
            ],
        ),
        run(format!("DEALLOCATE {name}")),
    )
    .await;
    prepare.map_err(|error| errors::sort(&error))?;
    let rows = types.map_err(|error| unreadable(&error))?;
    deallocate.map_err(|error| unreadable(&error))?;
    Ok(rows)
}

fn unreadable(error: &Error) -> SqlFault {
    match errors::sort(error) {
        SqlFault::Rejected(_) => {
            let message = format!("the server's catalog cannot be read: {}", one_line(error));
            SqlFault::Unavailable(Unavailable::new(UnavailableKind::Server, message))
        }
        fault @ SqlFault::Unavailable(_) => fault,
    }
}

/// A row of [`TYPES`].
struct TypeRow {
    owner: i64,
    /// The relation of a composite type.
    relation: Option<u32>,
    /// From 0.
    place: usize,
    ty: Type,
    target: ValueTarget,
    declaration: Option<String>,
}

impl TypeRow {
    /// Its target, with the fields that `found` has for it. No composite type can contain itself.
    fn with_fields(&self, found: &[Self]) -> ValueTarget {
        let fields = found.iter().filter(|row| self.relation.is_some_and(|relation| row.owner == -i64::from(relation)));
        ValueTarget { fields: fields.map(|field| field.with_fields(found)).collect(), ..self.target.clone() }
    }

    fn read(row: &Row) -> Result<Self, Error> {
        let (oid, around, shown): (u32, String, String) = (row.try_get(3)?, row.try_get(4)?, row.try_get(5)?);
        let other = || Type::new(shown.clone(), 0, Kind::Simple, "public".to_owned());
        let element = Type::from_oid(oid).unwrap_or_else(other);
        Ok(Self {
            owner: row.try_get(0)?,
            relation: row.try_get::<_, Option<u32>>(9)?.filter(|relation| *relation != 0),
            place: usize::try_from(row.try_get::<_, i64>(1)? - 1).unwrap_or(0),
            ty: if around.is_empty() { element.clone() } else { other() },
            target: ValueTarget {
                name: row.try_get(2)?,
                ty: element,
                modifier: row.try_get(6)?,
                around,
                fields: Vec::new(),
            },
            declaration: row.try_get(7)?,
        })
    }
}

fn parameter(at: usize, outline: &StatementOutline, found: &[TypeRow]) -> DescribedParameter {
    let own = found.iter().find(|row| row.owner == -1 && row.place == at);
    let (mut ty, mut targets, mut floats) = (own.map(|row| row.ty.clone()), Vec::new(), Vec::new());
    for store in outline.stores.iter().filter(|store| store.value.parameter == at) {
        let owned = found.iter().filter(|row| usize::try_from(row.owner) == Ok(store.tables.end));
        let matching: Vec<&TypeRow> = owned
            .filter(|row| match &store.column {
                ColumnRef::At(place) => row.place == *place,
                ColumnRef::Named(name) => row.target.name == *name,
            })
            .collect();
        // Overloaded procedures may disagree about an argument.
        let column = matching.first().filter(|first| matching.iter().all(|row| row.ty == first.ty));
        let Some(mut target) = column.and_then(|column| column.with_fields(found).field(&store.value.fields)) else {
            continue;
        };
        if ty.is_none() && target.around.is_empty() {
            ty = Some(target.ty.clone());
        }
        if let Some(float) = own.and_then(|own| float_type(&own.ty, store, found)) {
            floats.push((store.clone(), target.clone(), float == TypeClass::Single));
        }
        // The other branches of a CASE or COALESCE decide the type that reads the value first.
        if let Some(own) = own.filter(|own| own.target.ty != target.ty) {
            targets.push((store.clone(), ValueTarget { name: target.name.clone(), ..own.target.clone() }));
            if own.target.ty == Type::TIMESTAMPTZ && target.ty == Type::TIMESTAMP {
                target.ty = Type::TIMESTAMPTZ;
            }
        }
        targets.push((store.clone(), target));
    }
    DescribedParameter {
        ty: ty.unwrap_or(Type::UNKNOWN),
        declaration: own.and_then(|row| row.declaration.clone()),
        targets,
        floats,
    }
}

/// The narrowest float that a parameter of the type `own` becomes before it is stored. Another use may have given it that type.
fn float_type(own: &Type, store: &StoredParameter, found: &[TypeRow]) -> Option<TypeClass> {
    let class = |ty: &Type| match *ty {
        Type::FLOAT4 => Some(TypeClass::Single),
        Type::FLOAT8 => Some(TypeClass::Double),
        _ => None,
    };
    let has = |wanted: TypeClass| {
        store.value.operands.iter().any(|operand| match operand {
            Operand::Known(known) => *known == wanted,
            Operand::Parameter(_) => false,
            Operand::Column(name) => found
                .iter()
                .any(|row| row.owner > 0 && class(&row.ty) == Some(wanted) && row.target.name.to_lowercase() == *name),
        })
    };
    let is_exact = [Type::INT2, Type::INT4, Type::INT8, Type::NUMERIC].contains(own);
    class(own).or_else(|| [TypeClass::Double, TypeClass::Single].into_iter().find(|float| is_exact && has(*float)))
}
