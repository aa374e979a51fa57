//! Stores a replica's time zones, and finds the columns that may need one.

use std::path::Path;

use litepost::connection::{self, AccessMode};
use litepost_store::meta;
use rusqlite::Connection;

use super::{Replication, settings};
use crate::catalog::{column_name_in_path, quote};
use crate::destination::{NumberUnit, TargetPlan};
use crate::{Error, TimeZones};

/// The rows of a column that are searched for a time without an offset.
const SEARCHED_ROWS: u32 = 100_000;

/// The time zones with which a replica was last started.
pub fn stored_time_zones(database: &Path, destination: &str) -> Result<TimeZones, Error> {
    load_time_zones(&connection::open(database, AccessMode::ReadOnly)?, destination)
}

pub(super) fn load_time_zones(source: &Connection, destination: &str) -> Result<TimeZones, Error> {
    if !settings::has_table(source, "litepost_meta")? {
        return Ok(TimeZones::default());
    }
    Ok(settings::get(source, &meta::replica_time_zones(destination))?.unwrap_or_default())
}

impl Replication {
    /// Sets the time zones of the source's times that have no offset. By default they are UTC.
    #[must_use]
    pub fn with_time_zones(self, time_zones: TimeZones) -> Self {
        Self { time_zones, ..self }
    }

    pub(super) fn store_time_zones(&self, source: &Connection) -> Result<(), Error> {
        if load_time_zones(source, &self.destination)? == self.time_zones {
            return Ok(());
        }

        let tx = litepost::write_lock::begin(source)?;
        if self.time_zones == TimeZones::default() {
            settings::delete(&tx, &meta::replica_time_zones(&self.destination))?;
        } else {
            settings::set(&tx, &meta::replica_time_zones(&self.destination), &self.time_zones)?;
        }
        Ok(tx.commit()?)
    }

    /// Whether the user has given the column a unit whose times have no offset.
    fn has_local_unit(&self, table: &str, column: &str) -> bool {
        self.options.types.iter().any(|(path, chosen_type)| {
            column_name_in_path(path, table).is_some_and(|name| name.eq_ignore_ascii_case(column))
                && NumberUnit::split(chosen_type).1.is_some_and(NumberUnit::is_local)
        })
    }

    /// Names the columns whose times depend on a time zone, in the tables that `includes_table` selects.
    pub(super) fn local_time_notes(
        &self,
        source: &Connection,
        plan: &TargetPlan,
        includes_table: impl Fn(&String) -> bool,
    ) -> Result<Vec<String>, Error> {
        let mut columns_by_zone = std::collections::BTreeMap::<&str, Vec<String>>::new();
        // `instants` lists the columns that the target stores as points in time.
        for (table, column) in plan.instants.iter().filter(|(table, _)| includes_table(table)) {
            // Look for a date whose time is followed by neither `Z`, `UTC` nor an offset.
            let sql = format!(
                "SELECT 1 FROM (SELECT {} COLLATE BINARY AS v FROM main.{} LIMIT {SEARCHED_ROWS}) \
                 WHERE typeof(v) = 'text' AND v GLOB '*[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9]*' \
                 AND v NOT GLOB '*:[0-9][0-9]*[+ZzU]*' AND v NOT GLOB '*:[0-9][0-9]*-[0-9][0-9]*'",
                quote(column),
                quote(table)
            );
            if self.has_local_unit(table, column) || source.prepare(&sql)?.exists([])? {
                let zone = self.time_zones.zone_name_of(table, column).unwrap_or("UTC");
                columns_by_zone.entry(zone).or_default().push(format!("{table}.{column}"));
            }
        }

        let format_note = |(zone, columns): (&str, Vec<String>)| {
            format!(
                "the times in {} have no offset, and are read as {zone}; if the application writes them in another zone, \
                 give it with --time-zone or `time_zone`",
                columns.join(", ")
            )
        };
        Ok(columns_by_zone.into_iter().map(format_note).collect())
    }
}
