//! The connections of the SQL destinations, for table replication, which writes its own statements.

use std::collections::BTreeMap;
use std::path::PathBuf;

use litepost_core::Unavailable;

pub use crate::hrana::remote::{Libsql, LibsqlClient};
#[cfg(feature = "mysql")]
pub use crate::mysql::remote::MySql;
#[cfg(feature = "postgres")]
pub use crate::postgres::remote::Postgres;
use crate::sink::{SinkConfigError, SinkSettings};
use crate::sql::Fault;
pub use crate::sqlite::sqlite_failure;

/// Why a statement failed.
#[derive(Debug)]
pub enum Failure {
    /// The server refuses the statement or its values.
    Rejected {
        /// The server's error code.
        code: String,
        /// The server's message.
        message: String,
    },
    /// The server cannot be used.
    Unavailable(Unavailable),
}

impl Failure {
    pub(crate) fn of(fault: Fault) -> Self {
        match fault {
            Fault::Rejected(rejection) => Self::Rejected { code: rejection.code, message: rejection.message },
            Fault::Unavailable(unavailable) => Self::Unavailable(unavailable),
        }
    }
}

/// Settings whose `connection` table has these keys, with paths relative to the working directory.
pub fn settings(destination: &str, connection: &[(&str, &str)]) -> SinkSettings {
    SinkSettings {
        destination: destination.into(),
        base_dir: PathBuf::new(),
        connection: connection.iter().map(|(key, value)| ((*key).to_owned(), (*value).into())).collect(),
        options: toml::Table::new(),
        tables: BTreeMap::new(),
    }
}

/// `settings` without the keys that only statement delivery reads.
pub(crate) fn connection_only(settings: &SinkSettings) -> SinkSettings {
    SinkSettings { options: toml::Table::new(), tables: BTreeMap::new(), ..settings.clone() }
}

/// The file of a `sqlite` destination.
pub fn sqlite_file(settings: &SinkSettings) -> Result<PathBuf, SinkConfigError> {
    crate::sqlite::file(settings)
}
