//! The time zone of the source's times that have no offset.

use std::collections::BTreeMap;

use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::catalog::{Catalog, column_name_in_path};

/// Time zones by their IANA names. They are not among the `ReplicationOptions`, which programs build with literals.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct TimeZones {
    /// For all columns that have none of their own; UTC if `None`.
    pub default: Option<String>,
    /// By `table.column`.
    pub columns: BTreeMap<String, String>,
}

impl TimeZones {
    /// Fails unless `name` is a time zone.
    pub fn check(name: &str) -> Result<(), UnknownTimeZone> {
        parse_zone(name).map(drop).map_err(|_| UnknownTimeZone(name.to_owned()))
    }

    /// The zone that was chosen for a column.
    pub(crate) fn zone_name_of(&self, table: &str, column: &str) -> Option<&str> {
        let column_override = self.columns.iter().find(|(path, _)| path_names_column(path, table, column));
        column_override.map(|(_, name)| name).or(self.default.as_ref()).map(String::as_str)
    }

    /// The zone of a column, unless that is UTC.
    pub(crate) fn non_utc_zone_of(&self, table: &str, column: &str) -> Result<Option<TimeZone>, Error> {
        self.zone_name_of(table, column).filter(|name| !name.eq_ignore_ascii_case("UTC")).map(parse_zone).transpose()
    }

    /// Fails if a column does not exist, unless it is among the `stored` ones: a migration may have dropped that.
    pub(crate) fn require_columns_exist(&self, catalog: &Catalog, stored: &Self) -> Result<(), Error> {
        let column_exists = |path: &str| {
            catalog
                .tables
                .iter()
                .any(|table| table.columns.iter().any(|column| path_names_column(path, &table.name, &column.name)))
        };
        match self.columns.keys().find(|path| !stored.columns.contains_key(*path) && !column_exists(path)) {
            None => Ok(()),
            Some(path) => Err(Error::Refused {
                message: format!("the source has no column {path:?}"),
                hint: "give the time zone for table.column, in a table that can be replicated".into(),
            }),
        }
    }
}

fn path_names_column(path: &str, table: &str, column: &str) -> bool {
    column_name_in_path(path, table).is_some_and(|name| name.eq_ignore_ascii_case(column))
}

const ZONE_HINT: &str = "use a name such as America/Chicago, or UTC";

/// A setting that names no time zone.
#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not a time zone; {ZONE_HINT}")]
pub struct UnknownTimeZone(String);

fn parse_zone(name: &str) -> Result<TimeZone, Error> {
    TimeZone::get(name)
        .ok()
        .filter(|zone| !zone.is_unknown())
        .ok_or_else(|| Error::Refused { message: format!("{name:?} is not a time zone"), hint: ZONE_HINT.into() })
}
