//! The destinations, by kind: SQL databases, brokers, HTTP, programs and files.
//!
//! Configuration, `litepost sinks`, the docs and the conformance tests follow from [`registry`].

#![cfg_attr(
    not(all(feature = "postgres", feature = "mysql", feature = "kafka", feature = "mqtt", feature = "nats")),
    allow(dead_code, unused_imports, reason = "shared helpers of the destinations that this build leaves out")
)]

mod brokers;
#[doc(hidden)]
pub mod expression;
mod files;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod http;
mod platform;
mod programs;
mod reference;
pub mod seal;
mod shared;
pub mod sink;
mod sql;
#[doc(hidden)]
pub mod terminal;
#[doc(hidden)]
pub mod traps;

use litepost_engine::{clock, inspect, rng, warning};
use litepost_sql::ledger;
#[cfg(feature = "mysql")]
pub use litepost_sql::mysql::MySqlUrl;

use self::dialect::{Dialect, MySqlModes};
pub use self::reference::reference;
#[doc(hidden)]
pub use self::reference::unwrapped;
use self::sink::SinkType;
#[doc(hidden)]
pub use crate::programs::{find_python, release_handler_locks, reload_handlers};

pub mod dialect {
    //! SQL dialects: finds a statement's bind parameters, writes them in the target's form, and quotes identifiers.

    #[cfg(fuzzing)]
    pub use litepost_sql::dialect::fuzzing;
    pub use litepost_sql::dialect::{
        ArgumentShape, AssignedParameters, ColumnRef, Dialect, DialectError, InsertShape, MySqlModes,
        TranslatedStatement, translate,
    };
}

/// Every sink type, in the order in which they are listed to people.
#[must_use]
pub fn registry() -> &'static [SinkType] {
    static TYPES: &[SinkType] = &[
        files::stdout::TYPE,
        files::file::TYPE,
        http::TYPE,
        http::WEBHOOK,
        programs::EXEC,
        programs::HANDLER,
        sql::sqlite::TYPE,
        #[cfg(feature = "postgres")]
        sql::postgres::TYPE,
        #[cfg(feature = "mysql")]
        sql::mysql::TYPE,
        sql::libsql::LIBSQL,
        sql::libsql::TURSO,
        programs::PYTHON,
        #[cfg(feature = "nats")]
        brokers::nats::TYPE,
        #[cfg(feature = "redis")]
        brokers::redis::TYPE,
        #[cfg(feature = "amqp")]
        brokers::rabbitmq::TYPE,
        #[cfg(feature = "mqtt")]
        brokers::mqtt::TYPE,
        #[cfg(feature = "kafka")]
        brokers::kafka::TYPE,
        brokers::aws::sqs::TYPE,
        brokers::aws::sns::TYPE,
        files::blackhole::TYPE,
    ];
    TYPES
}

/// The sink type that a configuration calls `name`.
#[must_use]
pub fn find(name: &str) -> Option<&'static SinkType> {
    registry().iter().find(|t| t.name == name)
}

/// The Cargo feature that the sink type `name` needs, if this build does not have it.
#[doc(hidden)]
#[must_use]
pub fn missing_feature(name: &str) -> Option<&str> {
    let feature = match name {
        "postgres" | "mysql" | "nats" | "redis" | "mqtt" | "kafka" => name,
        "rabbitmq" => "amqp",
        _ => return None,
    };
    find(name).is_none().then_some(feature)
}

/// The SQL that makes the ledger in a target of the type `name`, and the SQL that drops it; `None` when it has none.
#[must_use]
pub fn ledger_ddl(name: &str) -> Option<(&'static str, &'static str)> {
    let dialect = match name {
        "sqlite" | "libsql" | "turso" => Dialect::Sqlite,
        "postgres" => Dialect::Postgres,
        "mysql" => Dialect::MySql(MySqlModes::default()),
        _ => return None,
    };
    Some((ledger::schema_with_records(dialect), ledger::DROP))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_type_that_executes_statements_has_a_ledger_to_print() {
        for kind in registry() {
            // A writer class gets statements and keeps no ledger: what it does with them is its own.
            let keeps_one = kind.statements && kind.name != "python";
            assert_eq!(ledger_ddl(kind.name).is_some(), keeps_one, "{}", kind.name);
        }
    }
}
