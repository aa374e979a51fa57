//! Describes what a target needs, from the layouts of its tables.

use super::dialect::ServerProfile;
use super::layout::ReplicaLayout;
use super::{ReplicaSchema, TargetPlan, ddl, notes, shared};

/// Lists the tables to copy, the statements that prepare the target, and the notes for the user.
pub(super) fn build_target_plan(layouts: &ReplicaLayout, server: &ServerProfile, schema: &ReplicaSchema) -> TargetPlan {
    let notes = notes::startup_notes(layouts, server, schema);
    let mut plan =
        TargetPlan { notes, histories: layouts.migration_tables.keys().cloned().collect(), ..TargetPlan::default() };

    // The first copy is committed in parts only if it includes every table. So while no table has been filled, it also
    // lists `histories`: the target's own migration history tables, to which writes are ignored.
    if !layouts.tables.is_empty() && layouts.is_first_copy() {
        plan.copy.clone_from(&plan.histories);
    }
    let cut_over_tables = layouts.tables.values().filter(|layout| layout.is_handed_over);
    plan.cut_over = cut_over_tables.map(|layout| layout.source.name.clone()).collect();

    let will_be_reset = |name: &String| layouts.tables.get(name).is_some_and(|layout| layout.needs_copy);
    let keys_to_drop = layouts.added_foreign_keys.iter().filter(|key| key.tables.iter().any(will_be_reset));
    plan.statements.extend(keys_to_drop.map(|key| key.drop_sql.clone()));
    for layout in layouts.tables.values().filter(|layout| layout.needs_copy) {
        plan.copy.push(layout.source.name.clone());
        if layout.source_tag.is_some() {
            plan.statements.extend(shared::ddl::create_or_alter_sql(server, layout));
        }
        plan.statements.extend(ddl::plan_reset(server, layout).statements());
    }
    plan.statements.extend_from_slice(&layouts.cleanup_statements);
    plan.statements.extend(layouts.tables_to_drop.iter().map(|(name, _)| ddl::drop_table_sql(server, name)));

    for layout in layouts.tables.values() {
        let instant_columns = layout
            .source
            .columns
            .iter()
            .zip(&layout.target_columns)
            .filter(|(_, target_column)| target_column.codec.holds_instants());
        plan.uncompared_column_notes.extend(notes::uncompared_column_notes(layout));
        plan.instants.extend(instant_columns.map(|(column, _)| (layout.source.name.clone(), column.name.clone())));
    }
    plan
}
