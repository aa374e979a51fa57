//! Finds what would leave the application with wrong data, or make it fail, once it runs on the target.
//!
//! Invariant: an obstacle stops a first copy or a cutover, and never a replica that is already running.

use litepost_store::text::quoted;

use super::layout::{ReplicaLayout, TableLayout};
use super::session::{StepFault, TargetSession};
use super::{ReplicaSchema, cutover, notes, other_schema, time_check};
use crate::Error;

/// A reason not to go on, and the way out.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Obstacle {
    /// What would go wrong.
    pub message: String,
    /// What to do about it.
    pub hint: String,
}

impl Obstacle {
    pub(crate) fn new(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { message: message.into(), hint: hint.into() }
    }

    /// Fails with all of `obstacles`, if there are any.
    pub fn require_none(obstacles: Vec<Self>) -> Result<(), Error> {
        match <[Self; 1]>::try_from(obstacles) {
            Ok([Self { message, hint }]) => Err(Error::Refused { message, hint: hint.into() }),
            Err(obstacles) if obstacles.is_empty() => Ok(()),
            Err(obstacles) => Err(Error::Obstacles(obstacles)),
        }
    }
}

impl std::fmt::Display for Obstacle {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{}; {}", self.message, self.hint)
    }
}

/// None once the replica has filled a table. `schema` must have its time samples.
pub(super) fn before_first_copy(
    session: &mut dyn TargetSession,
    schema: &ReplicaSchema,
    layouts: &ReplicaLayout,
) -> Result<Vec<Obstacle>, StepFault> {
    if !layouts.is_first_copy() {
        return Ok(Vec::new());
    }

    let misread_times = layouts.tables.values().flat_map(|layout| time_check::unit_obstacles(schema, layout));
    Ok(other_schema::find(session, layouts)?.into_iter().chain(misread_times).collect())
}

/// Those of the tables that have not been handed over yet. `schema` must have its time samples.
pub(super) fn before_cutover(
    session: &mut dyn TargetSession,
    schema: &ReplicaSchema,
    layouts: &ReplicaLayout,
) -> Result<Vec<Obstacle>, StepFault> {
    let tables: Vec<_> = layouts.tables.values().filter(|layout| !layout.is_handed_over).collect();

    let mut obstacles = Vec::new();
    if tables.len() == layouts.tables.len() {
        obstacles.extend(other_schema::find(session, layouts)?);
    }
    obstacles.extend(unrounded_decimals(schema, &tables));
    for layout in tables {
        obstacles.extend(time_check::unit_obstacles(schema, layout));
        obstacles.extend(cutover::lost_defaults(session.server(), layout));
    }
    Ok(obstacles)
}

/// SQLite does not record the places of Django's decimals, and its values cannot show them.
fn unrounded_decimals(schema: &ReplicaSchema, tables: &[&TableLayout]) -> Option<Obstacle> {
    let mut paths = Vec::new();
    for layout in tables {
        let columns = notes::untyped_django_columns(layout, schema);
        let decimals = columns.filter(|(column, target_column)| notes::is_django_decimal(column, target_column));
        paths.extend(decimals.map(|(column, _)| format!("{}.{}", layout.source.name, column.name)));
    }

    let type_option =
        |path: &String| format!("--type {}", quoted(&format!("{path}=numeric(MAX_DIGITS,DECIMAL_PLACES)")));
    let options: Vec<String> = paths.iter().map(type_option).collect();
    (!paths.is_empty()).then(|| {
        Obstacle::new(
            format!("Django would show other amounts, because it rounds these only on SQLite: {}", paths.join(", ")),
            format!(
                "with the numbers from each DecimalField, replicate with --until-idle --round {}",
                options.join(" ")
            ),
        )
    })
}
