//! The cutover's statements for PostgreSQL and MySQL.

use litepost_sql::dialect::Dialect;

use super::trial::{self, IndexTrial};
use super::{CutoverPlan, TableCutoverPlanner, binary_collation_index, expression, is_unique_constraint, sequences};
use crate::destination::Obstacle;
use crate::destination::dialect::ServerProfile;
use crate::destination::existing::ExistingColumn;
use crate::destination::layout::{ColumnLayout, ReplicaLayout, TableLayout};
use crate::destination::session::{StepFault, TargetSession};
use crate::destination::tokens::{self, Token};
use crate::destination::type_map::is_django_json_check;
use crate::destination::value::{TypeKind, split_type};
use crate::table::{Column, ForeignKey, Index, IndexPart};

const NO_EQUIVALENT: &str = "its expression has no exact equivalent";
/// The characters of a long value that a MySQL index covers.
const INDEX_PREFIX_CHARS: usize = 191;

impl TableCutoverPlanner<'_> {
    fn is_postgres(&self) -> bool {
        self.server.dialect == Dialect::Postgres
    }

    /// Whether the column has a TEXT, BLOB or JSON type, on which MySQL allows less than MariaDB.
    fn is_long_in_mysql(&self, target_column: &ColumnLayout) -> bool {
        let (type_name, _) = split_type(&target_column.sql_type);
        !self.is_postgres()
            && !self.server.is_mariadb
            && ["text", "blob", "json"].iter().any(|suffix| type_name.ends_with(suffix))
    }

    fn alter_table_sql(&self, clause: &str) -> String {
        format!("ALTER TABLE {} {clause}", self.layout.quoted_table)
    }

    fn existing_column(&self, target_column: &ColumnLayout) -> Option<&ExistingColumn> {
        self.layout.existing_table.as_ref()?.column(self.server, &target_column.name)
    }

    fn columns(&self) -> impl Iterator<Item = (&Column, &ColumnLayout)> {
        self.layout.source.columns.iter().zip(&self.layout.target_columns)
    }
}

/// Plans a table's sequences, column properties, CHECK constraints and indexes.
pub(super) fn plan_table(
    session: &mut dyn TargetSession,
    planner: &TableCutoverPlanner<'_>,
    plan: &mut CutoverPlan,
) -> Result<(), StepFault> {
    let source = &planner.layout.source;
    sequences::plan_column_sequences(session, planner, plan)?;
    plan_auto_increment(planner, plan);
    // A table that the application created keeps its own definition.
    if !planner.layout.is_created_by_litepost() {
        return Ok(());
    }

    for (column, target_column) in planner.columns().filter(|(_, target_column)| !target_column.is_generated) {
        plan_generated_column(session, planner, column, target_column, plan)?;
    }
    plan_not_null(planner, plan);

    for (column, target_column) in planner.columns() {
        let column_path = format!("{}.{}", source.name, column.name);
        match expression::translate_default(planner.server, column, target_column) {
            _ if !has_default(column) => {}
            Some(default) => {
                let quoted_column = planner.server.quote(&target_column.name);
                // MySQL accepts the default of a long column only as part of its definition.
                let clause = if planner.is_long_in_mysql(target_column) {
                    let not_null = if column.not_null { " NOT NULL" } else { "" };
                    format!("MODIFY COLUMN {quoted_column} {}{not_null} DEFAULT ({default})", target_column.sql_type)
                } else {
                    format!("ALTER COLUMN {quoted_column} SET DEFAULT ({default})")
                };
                let description = format!("the default of {column_path}");
                if column.not_null || target_column.is_key {
                    plan.add_required_action(&description, planner.alter_table_sql(&clause));
                } else {
                    plan.add_action(&description, [planner.alter_table_sql(&clause)]);
                }
            }
            None if planner.existing_column(target_column).is_some_and(|existing| existing.has_default) => {}
            None => plan.report_omission(&format!("the default of {column_path}"), NO_EQUIVALENT),
        }

        if let Some(collation) = &column.collation {
            plan.report_omission(
                &format!("the collation {collation} of {column_path}"),
                "the target compares the column exactly",
            );
        }
    }

    plan_checks(planner, plan);
    // Further indexes keep values unique: a bytewise one for each unique index whose collation the target lacks, and
    // one for the primary key's collation.
    let binary_indexes: Vec<Index> =
        source.indexes.iter().filter_map(|index| binary_collation_index(planner, index)).collect();
    for index in source.indexes.iter().chain(&binary_indexes).chain(&collated_key_index(planner)) {
        plan_index(planner, index, plan);
        // In MySQL, a unique index on long columns holds hashes, so queries need a second one.
        if let Some(lookup) = lookup_index(planner, index) {
            plan_index(planner, &lookup, plan);
        }
    }
    Ok(())
}

fn has_default(column: &Column) -> bool {
    column.default.as_ref().is_some_and(|default| !default.eq_ignore_ascii_case("null"))
}

/// An obstacle for each required column whose default cannot be translated, until the user has given it one.
pub(in crate::destination) fn lost_defaults(server: &ServerProfile, layout: &TableLayout) -> Vec<Obstacle> {
    if server.dialect == Dialect::Sqlite || !layout.is_created_by_litepost() {
        return Vec::new();
    }

    let is_postgres = server.dialect == Dialect::Postgres;
    let find_obstacle = |(column, target_column): (&Column, &ColumnLayout)| {
        let is_required =
            (column.not_null || target_column.is_key) && !(target_column.is_key && layout.source.key_is_rowid);
        let existing = layout.existing_table.as_ref().and_then(|table| table.column(server, &target_column.name));
        // In MySQL, adding NOT NULL later would remove the default.
        let is_completed = existing.is_some_and(|existing| existing.has_default && (is_postgres || existing.not_null));
        if !is_required
            || is_completed
            || !has_default(column)
            || expression::translate_default(server, column, target_column).is_some()
        {
            return None;
        }

        let name = server.quote(&target_column.name);
        let clause = if is_postgres {
            format!("ALTER COLUMN {name} SET DEFAULT")
        } else {
            format!("MODIFY COLUMN {name} {} NOT NULL DEFAULT", target_column.sql_type)
        };
        Some(Obstacle::new(
            format!(
                "INSERTs that omit {}.{} would fail, because its default has no exact equivalent: {}",
                layout.source.name,
                column.name,
                column.default.as_deref()?
            ),
            format!(
                "complete this with the target's expression, and run it there: ALTER TABLE {} {clause} (EXPRESSION)",
                layout.quoted_table
            ),
        ))
    };
    layout.source.columns.iter().zip(&layout.target_columns).filter_map(find_obstacle).collect()
}

/// Makes the target assign the key that SQLite assigns.
fn plan_auto_increment(planner: &TableCutoverPlanner<'_>, plan: &mut CutoverPlan) {
    let Some(last_key) = planner.last_assigned_key else { return };
    let layout = planner.layout;
    let server = planner.server;
    let target_column = &layout.target_columns[layout.source.key[0]];
    let description = format!("the sequence of {}", layout.source.name);
    let column = server.quote(&target_column.name);
    let table = &layout.quoted_table;

    let lacks_auto_increment =
        !planner.existing_column(target_column).is_some_and(|existing_column| existing_column.is_auto_increment);
    let is_application_table = layout.planned_record.adopted.is_some();
    if lacks_auto_increment && is_application_table {
        // A key that refers to another table is always given.
        let name = &layout.source.columns[layout.source.key[0]].name;
        if !layout.source.foreign_keys.iter().any(|key| key.columns.contains(name)) {
            plan.report_omission(&description, "the target's table has none, so the application must supply the key");
        }
        return;
    }
    // `plan_column_sequences` advances a sequence that exists already.
    if !lacks_auto_increment && planner.is_postgres() {
        return;
    }
    if !matches!(target_column.codec.kind, TypeKind::Integer { .. }) {
        return plan.report_omission(&description, "the key is not an integer in the target");
    }

    if planner.is_postgres() {
        // Active Record would dump an identity column to `schema.rb` as a key without a default.
        let create_statements = if planner.schema.is_rails() {
            let sequence_name =
                server.qualified_table(&server.object_name(&format!("{}_{}_seq", layout.name, target_column.name)));
            let default_clause =
                format!("ALTER COLUMN {column} SET DEFAULT nextval({})", server.text_literal(&sequence_name));
            vec![
                format!("CREATE SEQUENCE {sequence_name} OWNED BY {table}.{column}"),
                planner.alter_table_sql(&default_clause),
            ]
        } else {
            vec![planner.alter_table_sql(&format!("ALTER COLUMN {column} ADD GENERATED BY DEFAULT AS IDENTITY"))]
        };
        let setval_sql = format!(
            "SELECT setval(name, last) FROM pg_get_serial_sequence({}, {}) AS name, \
             greatest({last_key}, pg_sequence_last_value(name), (SELECT max({column}) FROM {table})) AS last WHERE last > 0",
            server.text_literal(table),
            server.text_literal(&target_column.name)
        );
        plan.add_action(&description, create_statements.into_iter().chain([setval_sql]));
    } else if lacks_auto_increment || !layout.is_handed_over {
        // InnoDB raises the counter above the highest key by itself.
        let modify_clause = lacks_auto_increment
            .then(|| format!("MODIFY COLUMN {column} {} NOT NULL AUTO_INCREMENT, ", target_column.sql_type));
        let next_key = last_key.max(0).saturating_add(1);
        let clause = format!("{}AUTO_INCREMENT = {}", modify_clause.unwrap_or_default(), next_key);
        plan.add_action(&description, [planner.alter_table_sql(&clause)]);
    }
}

/// Plans to turn a column that was replicated as plain values into a generated one, if the target computes the same
/// value for every row. Otherwise reports that it stays plain.
fn plan_generated_column(
    session: &mut dyn TargetSession,
    planner: &TableCutoverPlanner<'_>,
    column: &Column,
    target_column: &ColumnLayout,
    plan: &mut CutoverPlan,
) -> Result<(), StepFault> {
    let Some(source_expression) = &column.generated else { return Ok(()) };
    let description =
        format!("the generated column {}.{}, which stays a plain column", planner.layout.source.name, column.name);
    let Some(sql) = expression::translate(planner, source_expression) else {
        plan.report_omission(&description, NO_EQUIVALENT);
        return Ok(());
    };

    let name = planner.server.quote(&target_column.name);
    let null_safe_equals = if planner.is_postgres() { "IS NOT DISTINCT FROM" } else { "<=>" };
    let mismatch_query =
        format!("SELECT 1 FROM {} WHERE NOT ({name} {null_safe_equals} ({sql})) LIMIT 1", planner.layout.quoted_table);
    let definition = format!("{name} {} GENERATED ALWAYS AS ({sql}) STORED", target_column.sql_type);

    let mismatches =
        if planner.existing_column(target_column).is_some() { session.query(&mismatch_query) } else { Ok(Vec::new()) };
    match mismatches {
        Ok(rows) if !rows.is_empty() => plan.report_omission(&description, "the target would compute other values"),
        // PostgreSQL cannot make an existing column generated.
        Ok(_) if planner.is_postgres() => {
            plan.add_action(
                &description,
                [planner.alter_table_sql(&format!("DROP COLUMN {name}, ADD COLUMN {definition}"))],
            );
        }
        Ok(_) => plan.add_action(&description, [planner.alter_table_sql(&format!("MODIFY COLUMN {definition}"))]),
        Err(StepFault::Rejected { message, .. }) => plan.report_omission(&description, &message),
        Err(fault) => return Err(fault),
    }
    Ok(())
}

/// Adds the NOT NULL constraints in one statement, because each statement reads or rebuilds the table.
fn plan_not_null(planner: &TableCutoverPlanner<'_>, plan: &mut CutoverPlan) {
    let table = &planner.layout.source.name;
    let mut clauses = Vec::new();
    for (column, target_column) in
        planner.columns().filter(|(column, target_column)| column.not_null && !target_column.is_key)
    {
        let name = planner.server.quote(&target_column.name);
        if planner.existing_column(target_column).is_some_and(|existing_column| existing_column.not_null) {
            continue;
        }

        if planner.is_postgres() {
            clauses.push(format!("ALTER COLUMN {name} SET NOT NULL"));
        } else if column.generated.is_some() {
            plan.report_omission(&format!("NOT NULL on {table}.{}", column.name), "the column is generated");
        } else {
            clauses.push(format!("MODIFY COLUMN {name} {} NOT NULL", target_column.sql_type));
        }
    }

    if !clauses.is_empty() {
        plan.add_action(
            &format!("the NOT NULL constraints of {table}"),
            [planner.alter_table_sql(&clauses.join(", "))],
        );
    }
}

/// Adds the source's CHECK constraints, under their declared names if they have any.
fn plan_checks(planner: &TableCutoverPlanner<'_>, plan: &mut CutoverPlan) {
    let is_not_parenthesis = |token: &&Token| !token.is("(") && !token.is(")");
    let layout = planner.layout;
    for (check_index, check) in layout.source.checks.iter().enumerate() {
        let check_tokens = tokens::tokenize(check);
        let is_same_check = |other: &[Token]| {
            other.iter().filter(is_not_parenthesis).eq(check_tokens.iter().filter(is_not_parenthesis))
        };
        let default_name = format!("{}_check{}", layout.name, check_index + 1);
        let name = planner.server.object_name(planner.constraint_name("check", is_same_check).unwrap_or(&default_name));

        let is_enforced_by_json_type = planner.columns().any(|(column, target_column)| {
            matches!(target_column.codec.kind, TypeKind::Json { .. }) && is_django_json_check(check, column)
        });
        let description = format!("CHECK ({check}) on {}", layout.source.name);
        match expression::translate(planner, check) {
            _ if is_enforced_by_json_type || planner.has_index_or_constraint(&name) => {}
            Some(sql) => plan.add_action(
                &description,
                [planner.alter_table_sql(&format!("ADD CONSTRAINT {} CHECK ({sql})", planner.server.quote(&name)))],
            ),
            None => plan.report_omission(&description, NO_EQUIVALENT),
        }
    }
}

/// A unique index that enforces the collation of the source's primary key, because the target's key compares bytes.
/// `None` if the source's does too.
fn collated_key_index(planner: &TableCutoverPlanner<'_>) -> Option<Index> {
    let source = &planner.layout.source;
    let to_index_part = |(column_index, collation): (&usize, &String)| IndexPart {
        column: Some(source.columns[*column_index].name.clone()),
        expression: String::new(),
        collation: collation.clone(),
        descending: false,
    };

    let has_collated_key =
        source.has_primary_key() && source.key_collations.iter().any(|collation| collation != "BINARY");
    has_collated_key.then(|| Index {
        name: format!("{}_collated_key", source.name),
        unique: true,
        parts: source.key.iter().zip(&source.key_collations).map(to_index_part).collect(),
        predicate: None,
    })
}

/// In MySQL, a unique index on long columns is built on hashes, and so serves no query. Returns a non-unique companion
/// for it, which is built on prefixes.
fn lookup_index(planner: &TableCutoverPlanner<'_>, index: &Index) -> Option<Index> {
    let is_full_and_binary = index.predicate.is_none() && index.parts.iter().all(|part| part.collation == "BINARY");
    let mut indexed_columns = index.parts.iter().filter_map(|part| planner.layout.find_column(part.column.as_ref()?));
    (index.unique
        && is_full_and_binary
        && indexed_columns.any(|(_, target_column)| planner.is_long_in_mysql(target_column)))
    .then(|| Index { name: format!("{}_lookup", planner.index_name(index)), unique: false, ..index.clone() })
}

/// One column or expression of an index in the target's dialect, or the reason why it cannot be translated.
fn index_part_sql(planner: &TableCutoverPlanner<'_>, index: &Index, part: &IndexPart) -> Result<String, &'static str> {
    let target_column =
        part.column.as_ref().and_then(|name| planner.layout.find_column(name)).map(|(_, target_column)| target_column);
    let sql = match target_column {
        Some(target_column) => planner.server.quote(&target_column.name),
        None if planner.server.is_mariadb => return Err("MariaDB has no indexes on expressions"),
        None => format!("({})", expression::translate(planner, &part.expression).ok_or(NO_EQUIVALENT)?),
    };

    let order = if part.descending { " DESC" } else { "" };
    match (part.collation.as_str(), target_column.map(|target_column| target_column.codec.kind)) {
        // MySQL cannot index a whole TEXT or BLOB. A unique index uses a hash, because a prefix would refuse different
        // values that start alike.
        ("BINARY", _)
            if index.unique && target_column.is_some_and(|target_column| planner.is_long_in_mysql(target_column)) =>
        {
            Ok(format!("(sha2({sql}, 256))"))
        }
        // MySQL limits a key's size, so other indexes take a prefix of a column whose maximum length is large.
        ("BINARY", Some(TypeKind::Text { max, .. } | TypeKind::Bytes { max, .. }))
            if !planner.is_postgres() && !index.unique && max > 255 =>
        {
            Ok(format!("{sql}({INDEX_PREFIX_CHARS}){order}"))
        }
        // With the C collation `lower` changes only ASCII letters, which is what NOCASE ignores.
        ("NOCASE", None | Some(TypeKind::Text { .. })) if planner.is_postgres() => {
            Ok(format!("lower({sql} COLLATE \"C\"){order}"))
        }
        ("RTRIM", None | Some(TypeKind::Text { .. })) if planner.is_postgres() => Ok(format!("rtrim({sql}){order}")),
        (collation, None | Some(TypeKind::Text { .. })) if collation != "BINARY" => {
            Err("the target does not have its collation")
        }
        _ => Ok(format!("{sql}{order}")),
    }
}

/// Plans to create one of the source's indexes unless the target has it, or reports why it cannot be translated.
fn plan_index(planner: &TableCutoverPlanner<'_>, index: &Index, plan: &mut CutoverPlan) {
    let name = planner.index_name(index);
    if planner.has_index_or_constraint(&name) {
        return;
    }

    let unique = if index.unique { "UNIQUE " } else { "" };
    let description = format!("{}index {name} on {}", unique.to_lowercase(), planner.layout.source.name);
    let parts = match index.parts.iter().map(|part| index_part_sql(planner, index, part)).collect::<Result<Vec<_>, _>>()
    {
        Ok(parts) => parts.join(", "),
        Err(reason) => return plan.report_omission(&description, reason),
    };
    let predicate = match index.predicate.as_ref().map(|predicate| expression::translate(planner, predicate)) {
        None => String::new(),
        Some(_) if !planner.is_postgres() => return plan.report_omission(&description, "MySQL has no partial indexes"),
        Some(Some(sql)) => format!(" WHERE {sql}"),
        Some(None) => return plan.report_omission(&description, NO_EQUIVALENT),
    };

    let is_plain = predicate.is_empty()
        && index.parts.iter().all(|part| part.column.is_some() && part.collation == "BINARY" && !part.descending);
    let name = planner.server.quote(&name);
    let create_index_on = |table: &str| format!("CREATE {unique}INDEX {name} ON {table} ({parts}){predicate}");
    // Django creates an index in SQLite for what it later drops as a constraint in PostgreSQL.
    let statement = if index.unique && is_plain && (is_unique_constraint(index) || planner.schema.is_django()) {
        planner.alter_table_sql(&format!("ADD CONSTRAINT {name} UNIQUE ({parts})"))
    } else {
        create_index_on(&planner.layout.quoted_table)
    };
    // A dry run tries the index on a temporary copy of the table.
    plan.add_index(
        &description,
        statement,
        IndexTrial::new(planner.layout, index, create_index_on(trial::TRIAL_TABLE)),
    );
}

pub(super) fn plan_foreign_keys_and_statistics(
    planner: &TableCutoverPlanner<'_>,
    layouts: &ReplicaLayout,
    plan: &mut CutoverPlan,
) {
    let layout = planner.layout;
    for (key, name) in named_foreign_keys(planner.server, layout) {
        plan_foreign_key(planner, layouts, key, &name, plan);
    }

    let verb = if planner.is_postgres() { "ANALYZE" } else { "ANALYZE TABLE" };
    plan.add_action(&format!("the statistics of {}", layout.name), [format!("{verb} {}", layout.quoted_table)]);
}

/// The foreign keys that a cutover gives a table, with their names.
pub(super) fn named_foreign_keys<'a>(server: &ServerProfile, layout: &'a TableLayout) -> Vec<(&'a ForeignKey, String)> {
    let keys = &layout.source.foreign_keys;
    let with_name = |(key_index, key): (usize, &'a ForeignKey)| {
        // Several foreign keys on the same columns are told apart by a number.
        let repeat_count = keys[..key_index].iter().filter(|earlier| earlier.columns == key.columns).count();
        let suffix = if repeat_count > 0 { repeat_count.to_string() } else { String::new() };
        (key, server.object_name(&format!("{}_{}_fkey{suffix}", layout.name, key.columns.join("_"))))
    };
    keys.iter().enumerate().filter(|_| layout.is_created_by_litepost()).map(with_name).collect()
}

fn plan_foreign_key(
    planner: &TableCutoverPlanner<'_>,
    layouts: &ReplicaLayout,
    key: &ForeignKey,
    name: &str,
    plan: &mut CutoverPlan,
) {
    let server = planner.server;
    let description =
        format!("the foreign key from {} ({}) to {}", planner.layout.source.name, key.columns.join(", "), key.parent);
    let Some(parent) = layouts.tables.values().find(|layout| layout.source.name.eq_ignore_ascii_case(&key.parent))
    else {
        return plan.report_omission(&description, "that table is not replicated");
    };

    let child_columns: Option<Vec<_>> = key
        .columns
        .iter()
        .map(|name| planner.layout.find_column(name).map(|(_, target_column)| &target_column.name))
        .collect();
    let parent_columns: Option<Vec<_>> = key
        .parent_columns
        .iter()
        .map(|name| parent.find_column(name).map(|(_, target_column)| &target_column.name))
        .collect();
    let Some((child_columns, parent_columns)) = child_columns.zip(parent_columns) else {
        return plan.report_omission(&description, "one of its columns is not replicated");
    };

    let constraint_options = match (planner.is_postgres(), key.deferred) {
        (true, true) => " DEFERRABLE INITIALLY DEFERRED NOT VALID",
        (true, false) => " NOT VALID",
        (false, _) => "",
    };
    if key.deferred && !planner.is_postgres() {
        plan.report_omission(&format!("deferring {description}"), "MySQL checks it at once");
    }

    if !planner.has_index_or_constraint(name) {
        let clause = format!(
            "ADD CONSTRAINT {} FOREIGN KEY ({}) REFERENCES {} ({}) ON UPDATE {} ON DELETE {}{constraint_options}",
            server.quote(name),
            server.quote_list(child_columns),
            parent.quoted_table,
            server.quote_list(parent_columns),
            key.on_update,
            key.on_delete
        );
        plan.add_action(&description, [planner.alter_table_sql(&clause)]);
    }

    // SQLite checks foreign keys only on request, so old rows may violate one. It then still applies to new rows.
    if planner.is_postgres() {
        plan.add_action(
            &format!("checking existing rows against {description}"),
            [planner.alter_table_sql(&format!("VALIDATE CONSTRAINT {}", server.quote(name)))],
        );
    }
}
