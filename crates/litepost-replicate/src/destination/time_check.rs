//! Checks the units of the columns whose numbers become times, against samples of those numbers.
//!
//! Invariants: a sample changes no converted value; only a [`TimeExample`] or an [`Obstacle`] shows one, which may be private.

use std::collections::{BTreeMap, BTreeSet};

use litepost_store::text::quoted;
use rusqlite::Connection;

use super::layout::{ColumnLayout, ReplicaLayout, TableLayout};
use super::ownership::StartRefusal;
use super::session::to_source_value;
use super::value::{self, Affinity, NumberUnit, TargetValue, TypeKind, display_values};
use super::{Obstacle, ReplicaSchema};
use crate::catalog::quote;
use crate::table::{SourceRow, SourceValue, Table};

/// These two count for each end of a table.
const MAX_SAMPLED_ROWS: usize = 10_000;
const MAX_SAMPLED_VALUES: usize = 200;
/// A column whose times are all in later years probably has another unit.
const LAST_PLAUSIBLE_YEAR: u16 = 2200;

/// A number of the source, and the time that it becomes.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct TimeExample {
    /// The table.
    pub table: String,
    /// The column.
    pub column: String,
    /// The unit in which the number is read.
    pub unit: &'static str,
    /// The number, as an SQL literal.
    pub value: String,
    /// The time, as it is sent to the target.
    pub time: String,
}

/// What a replica reports about the numbers that become times.
#[doc(hidden)]
#[derive(Clone, Debug, Default)]
pub struct TimeNotes {
    /// The units of the columns that are about to be copied.
    pub(crate) units: Vec<String>,
    /// The columns whose unit seems to be wrong.
    pub(crate) warnings: Vec<String>,
}

/// Some of a column's numbers.
#[derive(Clone, Debug, Default)]
pub(super) struct TimeSample {
    /// Without placeholders.
    numbers: Vec<SourceValue>,
    placeholder: Option<SourceValue>,
    /// A placeholder that is a Unix time in the last day of 9999.
    never: Option<SourceValue>,
    pub(super) recognised_unit: Option<NumberUnit>,
    pub(super) has_unix_nanoseconds: bool,
}

impl TimeSample {
    /// Samples both ends of the table, because the first rows of a busy one span too little time to show their form.
    pub(super) fn read(source: &Connection, table: &Table, column_index: usize) -> rusqlite::Result<Self> {
        let first_key_part =
            || format!("{} COLLATE {}", table.column_sql_name(table.key[0]), quote(&table.key_collations[0]));
        let order_column = table.visible_rowid_name().map_or_else(first_key_part, str::to_owned);

        let mut sample = Self::default();
        for direction in ["ASC", "DESC"] {
            let sql = format!(
                "SELECT iif(typeof(v) IN ('text', 'blob'), substr(v, 1, 64), v) FROM (SELECT t.{} COLLATE BINARY AS v \
                 FROM main.{} AS t ORDER BY t.{order_column} {direction} LIMIT {MAX_SAMPLED_ROWS}) WHERE v IS NOT NULL",
                table.column_sql_name(column_index),
                quote(&table.name)
            );
            sample.add_values(source, &sql)?;
        }

        let affinity = Affinity::of(&table.columns[column_index].declared);
        sample.recognised_unit = value::recognise_unit(&sample.numbers, affinity);
        sample.has_unix_nanoseconds = sample.numbers.iter().any(value::is_unix_nanoseconds);
        Ok(sample)
    }

    fn add_values(&mut self, source: &Connection, sql: &str) -> rusqlite::Result<()> {
        let mut statement = source.prepare(sql)?;
        let mut rows = statement.query([])?;

        let mut value_count = 0;
        while value_count < MAX_SAMPLED_VALUES
            && let Some(row) = rows.next()?
        {
            let value = to_source_value(row.get_ref(0)?);
            if value::is_placeholder(&value) {
                self.never = self.never.take().or_else(|| value::means_never(&value).then(|| value.clone()));
                self.placeholder = Some(value);
            } else {
                value_count += 1;
                self.numbers.extend(value::decimal_of(&value).is_some().then_some(value));
            }
        }
        Ok(())
    }
}

/// Samples the columns that hold times in the target. The notes name the units of those in `copied_tables`.
pub(super) fn check_columns(
    source: &Connection,
    schema: &mut ReplicaSchema,
    layouts: &mut ReplicaLayout,
    copied_tables: &BTreeSet<String>,
) -> rusqlite::Result<TimeNotes> {
    let mut warnings = Vec::new();
    let mut columns_by_units = BTreeMap::<String, Vec<String>>::new();
    for layout in layouts.tables.values_mut() {
        for column_index in 0..layout.target_columns.len() {
            if !layout.target_columns[column_index].converts_numbers_to_times() {
                continue;
            }

            let sample = schema.sample_times(source, &layout.source, column_index)?;
            layout.target_columns[column_index].recognised_unit = sample.recognised_unit;
            layout.target_columns[column_index].codec.has_unix_nanoseconds = sample.has_unix_nanoseconds;
            warnings.extend(unit_warning(layout, column_index, sample));

            let units = unit_names(layout, column_index, sample);
            if !units.is_empty() && copied_tables.contains(&layout.source.name) {
                columns_by_units.entry(units.join(" or ")).or_default().push(column_path(layout, column_index));
            }
        }
    }

    let format_note = |(units, columns): (String, Vec<String>)| {
        format!("the numbers in {} become times, with the unit {units}", columns.join(", "))
    };
    Ok(TimeNotes { units: columns_by_units.into_iter().map(format_note).collect(), warnings })
}

fn column_path(layout: &TableLayout, column_index: usize) -> String {
    format!("{}.{}", layout.source.name, layout.source.columns[column_index].name)
}

/// The column's unit, or those that are inferred for its sample.
fn unit_names(layout: &TableLayout, column_index: usize, sample: &TimeSample) -> Vec<&'static str> {
    let codec = &layout.target_columns[column_index].codec;
    let numbers = if sample.numbers.is_empty() { sample.placeholder.as_slice() } else { &sample.numbers };
    let units = numbers.iter().filter_map(|number| codec.unit_of(number)).chain(codec.unit);
    Vec::from_iter(units.map(NumberUnit::name).collect::<BTreeSet<_>>())
}

/// Why the column cannot have its unit; `None` if it can, or has a Unix unit.
pub(super) fn unit_refusal(layout: &TableLayout, column_index: usize) -> Option<StartRefusal> {
    let target_column = &layout.target_columns[column_index];
    let unit = target_column.codec.calendar_unit()?.name();
    let column = column_path(layout, column_index);

    // A key's unit is stored in the target, where earlier releases could not read these.
    if target_column.is_key {
        let message = format!("the unit {unit} cannot be used for {column}, which is part of the key");
        return Some(StartRefusal { message, hint: "give the column an integer or text type, without a unit" });
    }

    let sql_type = &target_column.sql_type;
    (!target_column.codec.can_hold_calendar_times()).then(|| StartRefusal {
        message: format!("the unit {unit} makes times of {column}, which the type {sql_type} cannot hold"),
        hint: "give the column a date or timestamp type, or omit the unit",
    })
}

/// Says why the column's sampled numbers seem to become the wrong times; `None` if they do not.
pub(super) fn unit_warning(layout: &TableLayout, column_index: usize, sample: &TimeSample) -> Option<String> {
    let target_column = &layout.target_columns[column_index];
    let codec = &target_column.codec;
    let year_of = |number| match codec.encode(number) {
        Ok(TargetValue::Text(time)) => time.get(..4)?.parse::<u16>().ok(),
        _ => None,
    };

    // A column whose numbers do not fit stops replication, and needs no warning.
    let converted_number = sample.numbers.iter().chain(&sample.never).find(|number| year_of(*number).is_some());
    let unit = codec.unit_of(converted_number.filter(|_| target_column.converts_numbers_to_times())?)?;
    let column = column_path(layout, column_index);
    let earliest_year = sample.numbers.iter().filter_map(year_of).min();
    let are_all_late = earliest_year.is_some_and(|year| year > LAST_PLAUSIBLE_YEAR);
    let are_all_in_1970 = earliest_year == Some(1970) && sample.numbers.iter().filter_map(year_of).max() == Some(1970);
    let late_times = match (are_all_late, are_all_in_1970) {
        (true, _) => format!(" after the year {LAST_PLAUSIBLE_YEAR}"),
        (_, true) => " in 1970".to_owned(),
        _ => String::new(),
    };

    match sample.recognised_unit.filter(|recognised_unit| *recognised_unit != unit) {
        Some(recognised_unit) => Some(format!(
            "the numbers in {column} look like {}, but become {}{late_times}; {}",
            recognised_unit.description(),
            unit.description(),
            unit_advice(layout, column_index, recognised_unit)
        )),
        None if are_all_late || are_all_in_1970 => Some(format!(
            "with the unit {}, all sampled numbers in {column} become times{late_times}; --dry-run shows an example",
            unit.name()
        )),
        // The unit is fixed, by the user or for a key.
        None => sample.never.as_ref().and_then(year_of).filter(|year| *year != 9999).map(|year| {
            format!(
                "{column} has a number that seems to mean \"never\", but becomes a time in {year} with the unit {}; \
                 write it in that unit in the source",
                unit.name()
            )
        }),
    }
}

/// Why `value` does not fit, if the column's numbers seem to need another unit. No other remedy gives the right times.
pub(super) fn explain_wrong_unit(layout: &TableLayout, column_index: usize, value: &SourceValue) -> Option<String> {
    let target_column = &layout.target_columns[column_index];
    let codec = &target_column.codec;
    let unit = target_column.recognised_unit.filter(|unit| codec.unit != Some(*unit))?;

    let is_unfit_time = matches!(codec.kind, TypeKind::Date | TypeKind::Timestamp { .. })
        && value::decimal_of(value).is_some()
        && codec.encode(value).is_err();
    is_unfit_time.then(|| {
        format!(
            "the column's numbers look like {} (the target type is {}); {}",
            unit.description(),
            target_column.display_type(),
            unit_advice(layout, column_index, unit)
        )
    })
}

/// The table's columns whose times would be wrong or guessed. A unit that the user has given is believed.
pub(super) fn unit_obstacles(schema: &ReplicaSchema, layout: &TableLayout) -> Vec<Obstacle> {
    let find_obstacle = |(column_index, target_column): (usize, &ColumnLayout)| {
        let sample = schema.time_sample(&layout.source, column_index)?;
        if target_column.codec.unit.is_some() || !target_column.converts_numbers_to_times() {
            return None;
        }

        match sample.recognised_unit.zip(sample.numbers.first()) {
            Some((unit, number)) => Some(unknown_unit_obstacle(layout, column_index, unit, number)),
            None => unit_warning(layout, column_index, sample)
                .map(|warning| Obstacle::new(warning, "or give the unit with --type, to accept these times")),
        }
    };
    layout.target_columns.iter().enumerate().filter_map(find_obstacle).collect()
}

/// Shows the day of `number` in the unit that was recognised, and as a Unix time if that is plausible too.
fn unknown_unit_obstacle(
    layout: &TableLayout,
    column_index: usize,
    unit: NumberUnit,
    number: &SourceValue,
) -> Obstacle {
    let affinity = Affinity::of(&layout.source.columns[column_index].declared);
    let unix_unit = NumberUnit::unix_by_size(number);
    let readings = [Some(unit), unix_unit].into_iter().flatten().filter_map(|unit| {
        unit.read(number, affinity).map(|time| format!("{} with the unit {}", time.date(), unit.name()))
    });

    let message = format!(
        "the numbers in {} look like {}, and have no unit; one of them is {}",
        column_path(layout, column_index),
        unit.description(),
        readings.collect::<Vec<_>>().join(", and ")
    );
    let alternative = unix_unit.map_or_default(|unit| format!("; if they are Unix times, add :{}", unit.name()));
    Obstacle::new(message, unit_advice(layout, column_index, unit) + &alternative)
}

/// How to keep the times of a column that has no Unix unit.
fn unit_advice(layout: &TableLayout, column_index: usize, unit: NumberUnit) -> String {
    let target_column = &layout.target_columns[column_index];
    if target_column.is_key {
        let means = if layout.is_created_by_litepost() { "with --type" } else { "in the target" };
        return format!("a key cannot be converted from those, so give it an integer or text type {means}");
    }

    // Use the short names of PostgreSQL's types.
    let sql_type = match target_column.sql_type.strip_suffix(" with time zone") {
        Some(name) => name.replace("timestamp", "timestamptz"),
        None => target_column.sql_type.replace(" without time zone", ""),
    };
    let column = quoted(&column_path(layout, column_index));
    let unit = unit.name();
    format!("add :{unit} to the type, as in --type {column}={}", quoted(&format!("{sql_type}:{unit}")))
}

/// Finds an example for each of a table's columns whose numbers become times.
#[derive(Default)]
pub(super) struct ExampleFinder {
    /// By column index.
    examples: BTreeMap<usize, TimeExample>,
    /// The columns whose example is no placeholder, and so stays.
    finished_columns: BTreeSet<usize>,
}

impl ExampleFinder {
    pub(super) fn search(&mut self, layout: &TableLayout, rows: &[SourceRow]) {
        for (column_index, target_column) in layout.target_columns.iter().enumerate() {
            if !target_column.converts_numbers_to_times() || self.finished_columns.contains(&column_index) {
                continue;
            }

            for value in rows.iter().map(|row| &row[column_index]) {
                let Some(unit) = target_column.codec.unit_of(value) else { continue };
                let Ok(TargetValue::Text(time)) = target_column.codec.encode(value) else { continue };
                let example = TimeExample {
                    table: layout.source.name.clone(),
                    column: layout.source.columns[column_index].name.clone(),
                    unit: unit.name(),
                    value: display_values([value].into_iter()),
                    time: time.into_owned(),
                };
                self.examples.insert(column_index, example);

                if !value::is_placeholder(value) {
                    self.finished_columns.insert(column_index);
                    break;
                }
            }
        }
    }

    pub(super) fn into_examples(self) -> impl Iterator<Item = TimeExample> {
        self.examples.into_values()
    }
}
