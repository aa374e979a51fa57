//! Describes what a target needs, from the layouts of its tables.

use super::dialect::ServerProfile;
use super::layout::ReplicaLayout;
use super::{ReplicaSchema, TargetPlan, ddl, notes, shared};

pub(super) fn of(layouts: &ReplicaLayout, engine: &ServerProfile, schema: &ReplicaSchema) -> TargetPlan {
    let notes = notes::at_start(layouts, engine, schema);
    let mut plan =
        TargetPlan { notes, histories: layouts.histories.keys().cloned().collect(), ..TargetPlan::default() };
    // The first copy is committed in parts only if it includes every table.
    if !layouts.tables.is_empty() && layouts.tables.values().all(|layout| layout.recorded.is_none()) {
        plan.copy.clone_from(&plan.histories);
    }
    let frozen = layouts.tables.values().filter(|layout| layout.is_frozen);
    plan.cut_over = frozen.map(|layout| layout.source.name.clone()).collect();
    let is_reset = |name: &String| layouts.tables.get(name).is_some_and(|layout| layout.is_stale);
    let in_the_way = layouts.added_keys.iter().filter(|key| key.tables.iter().any(is_reset));
    plan.statements.extend(in_the_way.map(|key| key.drop.clone()));
    for layout in layouts.tables.values().filter(|layout| layout.is_stale) {
        plan.copy.push(layout.source.name.clone());
        if layout.tag.is_some() {
            plan.statements.extend(shared::ddl::statements(engine, layout));
        }
        plan.statements.extend(ddl::reset(engine, layout).statements());
    }
    plan.statements.extend_from_slice(&layouts.cleanup);
    plan.statements.extend(layouts.removed.iter().map(|(name, _)| ddl::drop_table(engine, name)));
    for layout in layouts.tables.values() {
        let instants =
            layout.source.columns.iter().zip(&layout.fields).filter(|(_, field)| field.codec.holds_instants());
        plan.instants.extend(instants.map(|(column, _)| (layout.source.name.clone(), column.name.clone())));
    }
    plan
}
