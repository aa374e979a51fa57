//! Asks the server for the types of a statement's parameters and of the columns they are stored in.
//!
//! Called by the session, inside a transaction. Invariants: the statement that is prepared for the question is deallocated in the
//! same transaction; a remembered description is used only in a transaction that ends with [`recheck_messages`], which
//! fails when DDL has changed anything it was built from. The locks of that transaction keep other sessions' DDL out
//! until it commits.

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

/// The significant digits that a cast to `numeric` keeps of a `float4` and of a `float8`.
const FLOAT4_DIGITS: usize = 6;
const FLOAT8_DIGITS: usize = 15;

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
    float_targets: Vec<(StoredParameter, ValueTarget, bool)>,
}

impl DescribedStatement {
    /// The values as they are sent, or why one would not be stored exactly.
    pub(super) fn encode(&self, values: &[BindValue]) -> Result<Vec<EncodedValue>, Rejection> {
        let encode_parameter = |(index, (value, parameter)): (usize, (&BindValue, &DescribedParameter))| {
            let position = index + 1;
            let mut encoded = encode(value, &parameter.ty, position)?;
            let EncodedValue::Text(text) = &mut encoded else { return Ok(encoded) };

            // The values can show that an expression such as COALESCE yields something else.
            let reaches_column = |stored: &StoredParameter| stored.value.is_taken(values);

            for (_, target) in parameter.targets.iter().filter(|(stored, _)| reaches_column(stored)) {
                exact::require_exact_fit(text, target, position)?;

                // `007` would arrive as `7`.
                let is_number_for_text_column =
                    [Type::INT2, Type::INT4, Type::INT8, Type::NUMERIC, Type::FLOAT4, Type::FLOAT8]
                        .contains(&parameter.ty)
                        && [Type::TEXT, Type::VARCHAR, Type::BPCHAR].contains(&target.ty);
                if is_number_for_text_column {
                    must_keep_spelling(text, &target.name, position)?;
                }
            }

            // These columns get the value after it has become a float.
            for (_, target, is_single) in parameter.float_targets.iter().filter(|(stored, ..)| reaches_column(stored)) {
                let conversion = match target.ty {
                    Type::INT2 | Type::INT4 | Type::INT8 => FloatConversion::Whole,
                    Type::NUMERIC => FloatConversion::Digits(if *is_single { FLOAT4_DIGITS } else { FLOAT8_DIGITS }),
                    Type::FLOAT8 if *is_single => FloatConversion::Shortest,
                    Type::TEXT | Type::VARCHAR | Type::BPCHAR if !matches!(value, BindValue::Real(_)) => {
                        FloatConversion::Text
                    }
                    _ => continue,
                };
                conversion.check(text, *is_single, &target.name, position)?;
            }
            Ok(encoded)
        };

        values.iter().zip(&self.parameters).enumerate().map(encode_parameter).collect()
    }

    /// Whether its meaning depends on types at all.
    pub(super) fn is_typed(&self) -> bool {
        !self.fingerprint.is_empty()
    }
}

/// A SQL expression for the fingerprint of the prepared statement `name`, the columns of `tables` and `composites`, and
/// the procedures called `procedure`. The arguments are SQL expressions too.
fn fingerprint_sql(name: &str, tables: &str, procedure: &str, composites: &str) -> String {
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
static TYPES_QUERY: LazyLock<String> = LazyLock::new(|| {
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
        fingerprint_sql("$1", "$2", "$3", "$4")
    )
});

/// Reads the name for prepared statements, then five values for each statement, from the input cursor.
static RECHECK_BLOCK: LazyLock<String> = LazyLock::new(|| {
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
        fingerprint_sql("given[1]", "given[i + 1]", "given[i + 2]", "given[i + 3]")
    )
});

/// Messages that run a `DO` block, which fails if DDL has changed the types that `statements` were described with. They
/// go after the statements, whose locks keep further DDL out until the commit.
pub(super) fn recheck_messages<'d>(
    prepared_name: &str,
    statements: impl Iterator<Item = &'d DescribedStatement>,
) -> Vec<QueryMessage> {
    // The block's input is the name to prepare statements under, and then five values for each statement.
    let mut input = vec![Some(prepared_name.to_owned())];
    for described in statements.filter(|described| described.is_typed()) {
        let DescribedStatement { sql, outline, fingerprint, composites, .. } = described;
        // A CALL cannot be prepared.
        let sql = (outline.verb != StatementKind::Call).then(|| sql.clone());
        input.extend([sql, Some(quoted_array(&outline.tables)), outline.procedure.clone()]);
        input.extend([
            Some(quoted_array(&composites.iter().map(u32::to_string).collect::<Vec<_>>())),
            Some(fingerprint.clone()),
        ]);
    }

    let has_nothing_to_check = input.len() == 1;
    if has_nothing_to_check {
        return Vec::new();
    }
    QueryMessage::block(RECHECK_BLOCK.clone(), input, QueryPurpose::Block).into()
}

/// Asks the server for the types of the parameters of `sql`. `prepared_name` is unique to the session.
///
/// After [`SqlFault::Unavailable`] the prepared statement may remain. The caller must then close the connection without ending the
/// transaction, so that a pooler discards the server connection too.
pub(super) async fn describe(
    client: &Client,
    prepared_name: &str,
    sql: &str,
    parameter_count: usize,
) -> Result<DescribedStatement, SqlFault> {
    const FINGERPRINT_COLUMN: usize = 8;
    let outline = StatementOutline::of(sql);
    let mut rows = Vec::new();
    let mut type_rows: Vec<TypeRow> = Vec::new();
    let mut composites = Vec::new();
    let mut is_complete = parameter_count == 0 || outline.verb == StatementKind::Utility;

    // Repeat the whole query while it reveals new composite types, whose fields it must then include. The last answer
    // thus has all types, and a matching fingerprint: a text that changes when DDL changes any of them.
    while !is_complete {
        rows = query_types(client, prepared_name, sql, &outline, &composites).await?;
        type_rows = rows.iter().map(TypeRow::read).collect::<Result<_, _>>().map_err(|error| catalog_fault(&error))?;

        is_complete = true;
        for relation in type_rows.iter().filter_map(|row| row.composite_relation) {
            if !composites.contains(&relation) {
                composites.push(relation);
                is_complete = false;
            }
        }
    }

    let fingerprint = rows.first().map(|row| row.try_get(FINGERPRINT_COLUMN));
    let fingerprint = fingerprint.transpose().map_err(|error| catalog_fault(&error))?;
    let parameters = (0..parameter_count).map(|index| describe_parameter(index, &outline, &type_rows)).collect();
    // A procedure that does not exist yet has no rows, and must be described again once it does.
    let fallback_fingerprint = if parameter_count > 0 && outline.verb == StatementKind::Call { "missing" } else { "" };
    Ok(DescribedStatement {
        sql: sql.to_owned(),
        outline,
        fingerprint: fingerprint.unwrap_or_else(|| fallback_fingerprint.to_owned()),
        composites,
        parameters,
    })
}

/// Reads the types of the parameters of `sql`, of its tables' columns or procedure's arguments, and of the fields of
/// the composite types `composites`. Prepares, queries and deallocates in one round trip.
async fn query_types(
    client: &Client,
    prepared_name: &str,
    sql: &str,
    outline: &StatementOutline,
    composites: &[u32],
) -> Result<Vec<Row>, SqlFault> {
    let is_preparable = outline.verb != StatementKind::Call;
    let run_if_preparable =
        |sql: String| async move { if is_preparable { client.execute_typed(&sql, &[]).await } else { Ok(0) } };
    let tables = quoted_array(&outline.tables);

    let (prepare_result, types_result, deallocate_result) = join3(
        run_if_preparable(format!("PREPARE {prepared_name} AS {sql}")),
        client.query_typed(
            &TYPES_QUERY,
            &[
                (&prepared_name, Type::TEXT),
                (&tables, Type::TEXT),
                (&outline.procedure, Type::TEXT),
                (&composites, Type::OID_ARRAY),
            ],
        ),
        run_if_preparable(format!("DEALLOCATE {prepared_name}")),
    )
    .await;

    // Only a failure to prepare can be the event's fault. `sort` classifies it as a rejection or an outage.
    prepare_result.map_err(|error| errors::sort(&error))?;
    let rows = types_result.map_err(|error| catalog_fault(&error))?;
    deallocate_result.map_err(|error| catalog_fault(&error))?;
    Ok(rows)
}

/// Classifies the error of a catalog query, which is never the event's fault.
fn catalog_fault(error: &Error) -> SqlFault {
    match errors::sort(error) {
        SqlFault::Rejected(_) => {
            let message = format!("the server's catalog cannot be read: {}", one_line(error));
            SqlFault::Unavailable(Unavailable::new(UnavailableKind::Server, message))
        }
        fault @ SqlFault::Unavailable(_) => fault,
    }
}

/// The [`TypeRow::owner`] of a statement's parameter.
const PARAMETER_OWNER: i64 = -1;

/// A row of [`TYPES_QUERY`].
struct TypeRow {
    owner: i64,
    /// The relation of a composite type.
    composite_relation: Option<u32>,
    /// From 0.
    index: usize,
    ty: Type,
    target: ValueTarget,
    declaration: Option<String>,
}

impl TypeRow {
    /// Its target, with the fields that `type_rows` has for it. No composite type can contain itself.
    fn target_with_fields(&self, type_rows: &[Self]) -> ValueTarget {
        // A field's owner is the negated relation id of its composite type.
        let fields = type_rows
            .iter()
            .filter(|row| self.composite_relation.is_some_and(|relation| row.owner == -i64::from(relation)));
        ValueTarget { fields: fields.map(|field| field.target_with_fields(type_rows)).collect(), ..self.target.clone() }
    }

    /// Decodes a row of [`TYPES_QUERY`]: the type of a parameter, column, procedure argument or composite's field.
    fn read(row: &Row) -> Result<Self, Error> {
        let oid: u32 = row.try_get(3)?;
        // The arrays and ranges around the element type.
        let containers: String = row.try_get(4)?;
        let declared_name: String = row.try_get(5)?;

        // A type that the driver does not know, an array or a range gets a placeholder with only its name.
        let opaque_type = || Type::new(declared_name.clone(), 0, Kind::Simple, "public".to_owned());
        let element_type = Type::from_oid(oid).unwrap_or_else(opaque_type);
        Ok(Self {
            // Identifies the statement, table, procedure or composite type that it belongs to.
            owner: row.try_get(0)?,
            composite_relation: row.try_get::<_, Option<u32>>(9)?.filter(|relation| *relation != 0),
            index: usize::try_from(row.try_get::<_, i64>(1)? - 1).unwrap_or(0),
            ty: if containers.is_empty() { element_type.clone() } else { opaque_type() },
            target: ValueTarget {
                name: row.try_get(2)?,
                ty: element_type,
                modifier: row.try_get(6)?,
                containers,
                fields: Vec::new(),
            },
            // The type's name for a PL/pgSQL variable, if one can stand in for a bound parameter.
            declaration: row.try_get(7)?,
        })
    }
}

/// The type of the parameter at `index`, and the columns or procedure arguments that store it.
fn describe_parameter(index: usize, outline: &StatementOutline, type_rows: &[TypeRow]) -> DescribedParameter {
    let parameter_row = type_rows.iter().find(|row| row.owner == PARAMETER_OWNER && row.index == index);
    let mut ty = parameter_row.map(|row| row.ty.clone());
    let mut targets = Vec::new();
    let mut float_targets = Vec::new();

    for stored in outline.stores.iter().filter(|stored| stored.value.parameter == index) {
        // A row's owner is its table's number, from 1, or 0 for a procedure. That is where `tables` ends.
        let table_rows = type_rows.iter().filter(|row| usize::try_from(row.owner) == Ok(stored.tables.end));
        let column_rows: Vec<&TypeRow> = table_rows
            .filter(|row| match &stored.column {
                ColumnRef::At(column_index) => row.index == *column_index,
                ColumnRef::Named(name) => row.target.name == *name,
            })
            .collect();
        // Overloaded procedures may disagree about an argument.
        let column = column_rows.first().filter(|first| column_rows.iter().all(|row| row.ty == first.ty));
        // The statement may assign only one field of a composite column.
        let Some(mut target) =
            column.and_then(|column| column.target_with_fields(type_rows).field(&stored.value.fields))
        else {
            continue;
        };

        // If the server has not typed the parameter, it takes the type of a target that is no array or range.
        if ty.is_none() && target.containers.is_empty() {
            ty = Some(target.ty.clone());
        }
        if let Some(float) = parameter_row.and_then(|parameter_row| float_type(&parameter_row.ty, stored, type_rows)) {
            float_targets.push((stored.clone(), target.clone(), float == TypeClass::Single));
        }

        // The other branches of a CASE or COALESCE decide the type that reads the value first.
        if let Some(parameter_row) = parameter_row.filter(|parameter_row| parameter_row.target.ty != target.ty) {
            targets.push((stored.clone(), ValueTarget { name: target.name.clone(), ..parameter_row.target.clone() }));
            // Such a parameter applies the value's time zone, so the column's check must not refuse the zone as lost.
            if parameter_row.target.ty == Type::TIMESTAMPTZ && target.ty == Type::TIMESTAMP {
                target.ty = Type::TIMESTAMPTZ;
            }
        }
        targets.push((stored.clone(), target));
    }

    DescribedParameter {
        ty: ty.unwrap_or(Type::UNKNOWN),
        declaration: parameter_row.and_then(|row| row.declaration.clone()),
        targets,
        float_targets,
    }
}

/// The float type that a parameter is converted to before it is stored, if any. That is its own type, which another use
/// may have given it, or the widest float among the operands beside it, as in `COALESCE($1, float_column)`.
fn float_type(parameter_type: &Type, stored: &StoredParameter, type_rows: &[TypeRow]) -> Option<TypeClass> {
    let float_class = |ty: &Type| match *ty {
        Type::FLOAT4 => Some(TypeClass::Single),
        Type::FLOAT8 => Some(TypeClass::Double),
        _ => None,
    };

    let has_operand_of = |class: TypeClass| {
        stored.value.operands.iter().any(|operand| match operand {
            Operand::Known(known_class) => *known_class == class,
            Operand::Parameter(_) => false,
            // Rows with a positive owner are the columns of tables.
            Operand::Column(name) => type_rows.iter().any(|row| {
                row.owner > 0 && float_class(&row.ty) == Some(class) && row.target.name.to_lowercase() == *name
            }),
        })
    };

    let is_exact = [Type::INT2, Type::INT4, Type::INT8, Type::NUMERIC].contains(parameter_type);
    float_class(parameter_type)
        .or_else(|| [TypeClass::Double, TypeClass::Single].into_iter().find(|float| is_exact && has_operand_of(*float)))
}
