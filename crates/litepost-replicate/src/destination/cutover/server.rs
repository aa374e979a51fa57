//! The cutover's statements for PostgreSQL and MySQL.

use litepost_sql::dialect::Dialect;

use super::trial::{self, IndexTrial};
use super::{CutoverPlan, TableCutoverPlanner, exact_index, expression, is_constraint, sequences};
use crate::destination::dialect::ServerProfile;
use crate::destination::existing::ExistingColumn;
use crate::destination::layout::{ColumnLayout, ReplicaLayout, TableLayout};
use crate::destination::session::{StepFault, TargetSession};
use crate::destination::tokens::{self, Token};
use crate::destination::type_map::is_json_check;
use crate::destination::value::{TypeKind, split_type};
use crate::table::{Column, ForeignKey, Index, IndexPart};

const NO_EQUIVALENT: &str = "its expression has no exact equivalent";
/// The characters of a long value that a MySQL index covers.
const PREFIX: usize = 191;

impl TableCutoverPlanner<'_> {
    fn is_postgres(&self) -> bool {
        self.engine.dialect == Dialect::Postgres
    }

    /// Whether the column has a TEXT, BLOB or JSON type, on which MySQL allows less than MariaDB.
    fn is_long_in_mysql(&self, field: &ColumnLayout) -> bool {
        let name = split_type(&field.sql_type).0;
        !self.is_postgres() && !self.engine.is_mariadb && ["text", "blob", "json"].iter().any(|end| name.ends_with(end))
    }

    fn alter(&self, clause: &str) -> String {
        format!("ALTER TABLE {} {clause}", self.layout.written)
    }

    fn present(&self, field: &ColumnLayout) -> Option<&ExistingColumn> {
        self.layout.existing.as_ref()?.column(self.engine, &field.name)
    }

    fn columns(&self) -> impl Iterator<Item = (&Column, &ColumnLayout)> {
        self.layout.source.columns.iter().zip(&self.layout.fields)
    }
}

/// Everything except foreign keys and statistics.
pub(super) fn table(
    session: &mut dyn TargetSession,
    context: &TableCutoverPlanner<'_>,
    work: &mut CutoverPlan,
) -> Result<(), StepFault> {
    let source = &context.layout.source;
    sequences::of_columns(session, context, work)?;
    sequence(context, work);
    if !context.layout.record.created {
        return Ok(());
    }
    for (column, field) in context.columns().filter(|(_, field)| !field.generated) {
        generated(session, context, column, field, work)?;
    }
    not_null(context, work);
    for (column, field) in context.columns() {
        let name = format!("{}.{}", source.name, column.name);
        match expression::default(context, column, field) {
            _ if column.default.as_ref().is_none_or(|default| default.eq_ignore_ascii_case("null")) => {}
            Some(default) => {
                let quoted = context.engine.quote(&field.name);
                // MySQL accepts the default of a long column only as part of its definition.
                let clause = if context.is_long_in_mysql(field) {
                    let not_null = if column.not_null { " NOT NULL" } else { "" };
                    format!("MODIFY COLUMN {quoted} {}{not_null} DEFAULT ({default})", field.sql_type)
                } else {
                    format!("ALTER COLUMN {quoted} SET DEFAULT ({default})")
                };
                work.add(&format!("the default of {name}"), [context.alter(&clause)]);
            }
            None => work.skip(&format!("the default of {name}"), NO_EQUIVALENT),
        }
        if let Some(collation) = &column.collation {
            work.skip(&format!("the collation {collation} of {name}"), "the target compares the column exactly");
        }
    }
    checks(context, work);
    let exact: Vec<Index> = source.indexes.iter().filter_map(|index| exact_index(context, index)).collect();
    for index in source.indexes.iter().chain(&exact).chain(&collated_key(context)) {
        self::index(context, index, work);
        if let Some(lookup) = lookup_index(context, index) {
            self::index(context, &lookup, work);
        }
    }
    Ok(())
}

/// Makes the target assign the key that SQLite assigns.
fn sequence(context: &TableCutoverPlanner<'_>, work: &mut CutoverPlan) {
    let (Some(last), layout, engine) = (context.sequence, context.layout, context.engine) else { return };
    let field = &layout.fields[layout.source.key[0]];
    let (what, column, table) =
        (format!("the sequence of {}", layout.source.name), engine.quote(&field.name), &layout.written);
    let is_missing = !context.present(field).is_some_and(|present| present.automatic);
    if is_missing && layout.record.adopted.is_some() {
        // A key that refers to another table is always given.
        let name = &layout.source.columns[layout.source.key[0]].name;
        if !layout.source.foreign_keys.iter().any(|key| key.columns.contains(name)) {
            work.skip(&what, "the target's table has none, so the application must supply the key");
        }
        return;
    }
    if !is_missing && context.is_postgres() {
        return;
    }
    if !matches!(field.codec.kind, TypeKind::Integer { .. }) {
        return work.skip(&what, "the key is not an integer in the target");
    }
    if context.is_postgres() {
        // Active Record would dump an identity column to `schema.rb` as a key without a default.
        let add = if context.schema.is_rails() {
            let name = engine.table(&engine.object_name(&format!("{}_{}_seq", layout.name, field.name)));
            let default = format!("ALTER COLUMN {column} SET DEFAULT nextval({})", engine.text(&name));
            vec![format!("CREATE SEQUENCE {name} OWNED BY {table}.{column}"), context.alter(&default)]
        } else {
            vec![context.alter(&format!("ALTER COLUMN {column} ADD GENERATED BY DEFAULT AS IDENTITY"))]
        };
        let set = format!(
            "SELECT setval(name, last) FROM pg_get_serial_sequence({}, {}) AS name, \
             greatest({last}, pg_sequence_last_value(name), (SELECT max({column}) FROM {table})) AS last WHERE last > 0",
            engine.text(table),
            engine.text(&field.name)
        );
        work.add(&what, add.into_iter().chain([set]));
    } else if is_missing || !layout.is_frozen {
        // InnoDB raises the counter above the highest key by itself.
        let add = is_missing.then(|| format!("MODIFY COLUMN {column} {} NOT NULL AUTO_INCREMENT, ", field.sql_type));
        work.add(
            &what,
            [context.alter(&format!("{}AUTO_INCREMENT = {}", add.unwrap_or_default(), last.max(0).saturating_add(1)))],
        );
    }
}

/// A column becomes generated only if the target computes the same value for every row.
fn generated(
    session: &mut dyn TargetSession,
    context: &TableCutoverPlanner<'_>,
    column: &Column,
    field: &ColumnLayout,
    work: &mut CutoverPlan,
) -> Result<(), StepFault> {
    let Some(source) = &column.generated else { return Ok(()) };
    let what =
        format!("the generated column {}.{}, which stays a plain column", context.layout.source.name, column.name);
    let Some(sql) = expression::translate(context, source) else {
        work.skip(&what, NO_EQUIVALENT);
        return Ok(());
    };
    let name = context.engine.quote(&field.name);
    let same = if context.is_postgres() { "IS NOT DISTINCT FROM" } else { "<=>" };
    let differing = format!("SELECT 1 FROM {} WHERE NOT ({name} {same} ({sql})) LIMIT 1", context.layout.written);
    let definition = format!("{name} {} GENERATED ALWAYS AS ({sql}) STORED", field.sql_type);
    match if context.present(field).is_some() { session.query(&differing) } else { Ok(Vec::new()) } {
        Ok(rows) if !rows.is_empty() => work.skip(&what, "the target would compute other values"),
        Ok(_) if context.is_postgres() => {
            work.add(&what, [context.alter(&format!("DROP COLUMN {name}, ADD COLUMN {definition}"))]);
        }
        Ok(_) => work.add(&what, [context.alter(&format!("MODIFY COLUMN {definition}"))]),
        Err(StepFault::Rejected { message, .. }) => work.skip(&what, &message),
        Err(fault) => return Err(fault),
    }
    Ok(())
}

/// One statement for all columns, because each reads or rebuilds the table.
fn not_null(context: &TableCutoverPlanner<'_>, work: &mut CutoverPlan) {
    let (table, mut clauses) = (&context.layout.source.name, Vec::new());
    for (column, field) in context.columns().filter(|(column, field)| column.not_null && !field.is_key) {
        let name = context.engine.quote(&field.name);
        match () {
            () if context.present(field).is_some_and(|present| present.not_null) => {}
            () if context.is_postgres() => clauses.push(format!("ALTER COLUMN {name} SET NOT NULL")),
            () if column.generated.is_some() => {
                work.skip(&format!("NOT NULL on {table}.{}", column.name), "the column is generated");
            }
            () => clauses.push(format!("MODIFY COLUMN {name} {} NOT NULL", field.sql_type)),
        }
    }
    if !clauses.is_empty() {
        work.add(&format!("the NOT NULL constraints of {table}"), [context.alter(&clauses.join(", "))]);
    }
}

fn checks(context: &TableCutoverPlanner<'_>, work: &mut CutoverPlan) {
    let is_inside = |token: &&Token| !token.is("(") && !token.is(")");
    let layout = context.layout;
    for (at, check) in layout.source.checks.iter().enumerate() {
        let content = tokens::split(check);
        let is_it = |other: &[Token]| other.iter().filter(is_inside).eq(content.iter().filter(is_inside));
        let usual = format!("{}_check{}", layout.name, at + 1);
        let name = context.engine.object_name(context.constraint_name("check", is_it).unwrap_or(&usual));
        let by_type = context
            .columns()
            .any(|(column, field)| matches!(field.codec.kind, TypeKind::Json { .. }) && is_json_check(check, column));
        let what = format!("CHECK ({check}) on {}", layout.source.name);
        match expression::translate(context, check) {
            _ if by_type || context.has(&name) => {}
            Some(sql) => work
                .add(&what, [context.alter(&format!("ADD CONSTRAINT {} CHECK ({sql})", context.engine.quote(&name)))]),
            None => work.skip(&what, NO_EQUIVALENT),
        }
    }
}

/// The target's primary key is exact, so the source's collation needs an index of its own.
fn collated_key(context: &TableCutoverPlanner<'_>) -> Option<Index> {
    let source = &context.layout.source;
    let part = |(at, collation): (&usize, &String)| IndexPart {
        column: Some(source.columns[*at].name.clone()),
        expression: String::new(),
        collation: collation.clone(),
        descending: false,
    };
    (source.has_primary_key() && source.key_collations.iter().any(|collation| collation != "BINARY")).then(|| Index {
        name: format!("{}_collated_key", source.name),
        unique: true,
        parts: source.key.iter().zip(&source.key_collations).map(part).collect(),
        predicate: None,
    })
}

/// A unique index on hashes serves no query, so it gets a companion on prefixes.
fn lookup_index(context: &TableCutoverPlanner<'_>, index: &Index) -> Option<Index> {
    let is_exact = index.predicate.is_none() && index.parts.iter().all(|part| part.collation == "BINARY");
    let mut fields = index.parts.iter().filter_map(|part| context.layout.find(part.column.as_ref()?));
    (index.unique && is_exact && fields.any(|(_, field)| context.is_long_in_mysql(field))).then(|| Index {
        name: format!("{}_lookup", context.index_name(index)),
        unique: false,
        ..index.clone()
    })
}

fn index_part(context: &TableCutoverPlanner<'_>, index: &Index, part: &IndexPart) -> Result<String, &'static str> {
    let field = part.column.as_ref().and_then(|name| context.layout.find(name)).map(|(_, field)| field);
    let sql = match field {
        Some(field) => context.engine.quote(&field.name),
        None if context.engine.is_mariadb => return Err("MariaDB has no indexes on expressions"),
        None => format!("({})", expression::translate(context, &part.expression).ok_or(NO_EQUIVALENT)?),
    };
    let order = if part.descending { " DESC" } else { "" };
    match (part.collation.as_str(), field.map(|field| field.codec.kind)) {
        // A prefix would refuse different values that start alike.
        ("BINARY", _) if index.unique && field.is_some_and(|field| context.is_long_in_mysql(field)) => {
            Ok(format!("(sha2({sql}, 256))"))
        }
        ("BINARY", Some(TypeKind::Text { max, .. } | TypeKind::Bytes { max, .. }))
            if !context.is_postgres() && !index.unique && max > 255 =>
        {
            Ok(format!("{sql}({PREFIX}){order}"))
        }
        // With the C collation `lower` changes only ASCII letters, which is what NOCASE ignores.
        ("NOCASE", None | Some(TypeKind::Text { .. })) if context.is_postgres() => {
            Ok(format!("lower({sql} COLLATE \"C\"){order}"))
        }
        ("RTRIM", None | Some(TypeKind::Text { .. })) if context.is_postgres() => Ok(format!("rtrim({sql}){order}")),
        (collation, None | Some(TypeKind::Text { .. })) if collation != "BINARY" => {
            Err("the target does not have its collation")
        }
        _ => Ok(format!("{sql}{order}")),
    }
}

fn index(context: &TableCutoverPlanner<'_>, index: &Index, work: &mut CutoverPlan) {
    let name = context.index_name(index);
    if context.has(&name) {
        return;
    }
    let unique = if index.unique { "UNIQUE " } else { "" };
    let what = format!("{}index {name} on {}", unique.to_lowercase(), context.layout.source.name);
    let parts = match index.parts.iter().map(|part| index_part(context, index, part)).collect::<Result<Vec<_>, _>>() {
        Ok(parts) => parts.join(", "),
        Err(why) => return work.skip(&what, why),
    };
    let predicate = match index.predicate.as_ref().map(|predicate| expression::translate(context, predicate)) {
        None => String::new(),
        Some(_) if !context.is_postgres() => return work.skip(&what, "MySQL has no partial indexes"),
        Some(Some(sql)) => format!(" WHERE {sql}"),
        Some(None) => return work.skip(&what, NO_EQUIVALENT),
    };
    let is_plain = predicate.is_empty()
        && index.parts.iter().all(|part| part.column.is_some() && part.collation == "BINARY" && !part.descending);
    let name = context.engine.quote(&name);
    let create = |table: &str| format!("CREATE {unique}INDEX {name} ON {table} ({parts}){predicate}");
    // Django creates an index in SQLite for what it later drops as a constraint in PostgreSQL.
    let statement = if index.unique && is_plain && (is_constraint(index) || context.schema.is_django()) {
        context.alter(&format!("ADD CONSTRAINT {name} UNIQUE ({parts})"))
    } else {
        create(&context.layout.written)
    };
    work.add_index(&what, statement, IndexTrial::new(context.layout, index, create(trial::COPY)));
}

/// Foreign keys and statistics.
pub(super) fn finish(context: &TableCutoverPlanner<'_>, layouts: &ReplicaLayout, work: &mut CutoverPlan) {
    let layout = context.layout;
    for (key, name) in named_keys(context.engine, layout) {
        foreign_key(context, layouts, key, &name, work);
    }
    let verb = if context.is_postgres() { "ANALYZE" } else { "ANALYZE TABLE" };
    work.add(&format!("the statistics of {}", layout.name), [format!("{verb} {}", layout.written)]);
}

/// The foreign keys that a cutover gives a table, with their names.
pub(super) fn named_keys<'a>(engine: &ServerProfile, layout: &'a TableLayout) -> Vec<(&'a ForeignKey, String)> {
    let keys = &layout.source.foreign_keys;
    let named = |(at, key): (usize, &'a ForeignKey)| {
        let repeats = keys[..at].iter().filter(|earlier| earlier.columns == key.columns).count();
        let number = if repeats > 0 { repeats.to_string() } else { String::new() };
        (key, engine.object_name(&format!("{}_{}_fkey{number}", layout.name, key.columns.join("_"))))
    };
    keys.iter().enumerate().filter(|_| layout.record.created).map(named).collect()
}

fn foreign_key(
    context: &TableCutoverPlanner<'_>,
    layouts: &ReplicaLayout,
    key: &ForeignKey,
    name: &str,
    work: &mut CutoverPlan,
) {
    let engine = context.engine;
    let what =
        format!("the foreign key from {} ({}) to {}", context.layout.source.name, key.columns.join(", "), key.parent);
    let Some(parent) = layouts.tables.values().find(|layout| layout.source.name.eq_ignore_ascii_case(&key.parent))
    else {
        return work.skip(&what, "that table is not replicated");
    };
    let own: Option<Vec<_>> = key.columns.iter().map(|name| Some(&context.layout.find(name)?.1.name)).collect();
    let referenced: Option<Vec<_>> = key.parent_columns.iter().map(|name| Some(&parent.find(name)?.1.name)).collect();
    let Some((own, referenced)) = own.zip(referenced) else {
        return work.skip(&what, "one of its columns is not replicated");
    };
    let ending = match (context.is_postgres(), key.deferred) {
        (true, true) => " DEFERRABLE INITIALLY DEFERRED NOT VALID",
        (true, false) => " NOT VALID",
        (false, _) => "",
    };
    if key.deferred && !context.is_postgres() {
        work.skip(&format!("deferring {what}"), "MySQL checks it at once");
    }
    if !context.has(name) {
        let clause = format!(
            "ADD CONSTRAINT {} FOREIGN KEY ({}) REFERENCES {} ({}) ON UPDATE {} ON DELETE {}{ending}",
            engine.quote(name),
            engine.list(own),
            parent.written,
            engine.list(referenced),
            key.on_update,
            key.on_delete
        );
        work.add(&what, [context.alter(&clause)]);
    }
    // SQLite checks foreign keys only on request, so old rows may violate one. It then still applies to new rows.
    if context.is_postgres() {
        work.add(
            &format!("checking existing rows against {what}"),
            [context.alter(&format!("VALIDATE CONSTRAINT {}", engine.quote(name)))],
        );
    }
}
