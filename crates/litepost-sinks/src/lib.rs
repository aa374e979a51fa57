//! The destinations: one file or folder each, and the table that lists them.
//!
//! Configuration, `litepost sinks`, the docs and the conformance tests follow from [`registry`]. A new sink is one
//! file and one line here.

#![cfg_attr(
    not(all(feature = "postgres", feature = "mysql", feature = "kafka", feature = "mqtt", feature = "nats")),
    allow(dead_code, unused_imports, reason = "shared helpers of the destinations that this build leaves out")
)]

mod aws;
mod blackhole;
mod compress;
pub mod dialect;
mod encode;
mod exec;
mod file;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod hidden;
mod hrana;
mod http;
#[cfg(feature = "kafka")]
mod kafka;
mod ledger;
mod lines;
#[doc(hidden)]
pub mod mask;
mod media_type;
#[allow(dead_code, reason = "parts are used by the brokers' sinks only, each behind its feature")]
mod message;
#[cfg(feature = "mqtt")]
mod mqtt;
#[cfg(feature = "mysql")]
mod mysql;
#[cfg(feature = "nats")]
mod nats;
mod payload;
mod platform;
#[cfg(feature = "postgres")]
mod postgres;
#[cfg(feature = "amqp")]
mod rabbitmq;
#[doc(hidden)]
pub mod recognise;
#[cfg(feature = "redis")]
mod redis;
mod reference;
#[doc(hidden)]
pub mod remote;
pub mod seal;
mod settings;
pub mod sink;
mod sql;
mod sqlite;
mod stdout;
#[allow(dead_code, reason = "parts are used by the brokers' sinks only, each behind its feature")]
mod template;
#[doc(hidden)]
pub mod terminal;
mod tls;
mod uri;
#[cfg(any(feature = "amqp", feature = "aws", feature = "kafka"))]
mod windows;

use litepost_engine::{clock, inspect, rng};

#[doc(hidden)]
pub use self::exec::reload_handlers;
#[doc(hidden)]
pub use self::http::retry_after;
#[cfg(feature = "mysql")]
pub use self::mysql::MySqlUrl;
#[cfg(feature = "postgres")]
#[doc(hidden)]
pub use self::postgres::PostgresAddress;
pub use self::reference::reference;
#[doc(hidden)]
pub use self::reference::unwrapped;
use crate::dialect::{Dialect, MySqlModes};
use crate::sink::SinkType;

/// Every sink type, in the order in which they are listed to people.
#[must_use]
pub fn registry() -> &'static [SinkType] {
    static TYPES: &[SinkType] = &[
        stdout::TYPE,
        file::TYPE,
        http::TYPE,
        http::WEBHOOK,
        exec::EXEC,
        exec::HANDLER,
        sqlite::TYPE,
        #[cfg(feature = "postgres")]
        postgres::TYPE,
        #[cfg(feature = "mysql")]
        mysql::TYPE,
        hrana::LIBSQL,
        hrana::TURSO,
        exec::PYTHON,
        #[cfg(feature = "nats")]
        nats::TYPE,
        #[cfg(feature = "redis")]
        redis::TYPE,
        #[cfg(feature = "amqp")]
        rabbitmq::TYPE,
        #[cfg(feature = "mqtt")]
        mqtt::TYPE,
        #[cfg(feature = "kafka")]
        kafka::TYPE,
        aws::sqs::TYPE,
        aws::sns::TYPE,
        blackhole::TYPE,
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

/// How to get a build that has `feature`.
#[doc(hidden)]
#[must_use]
pub fn rebuild_hint(feature: &str) -> String {
    format!("in the source directory, run: cargo install --locked --path crates/litepost-cli --features {feature}")
}

/// Whether the URL has a scheme of MySQL or MariaDB. Needs no driver.
#[doc(hidden)]
#[must_use]
pub fn is_mysql_url(url: &str) -> bool {
    let scheme = url.strip_prefix("jdbc:").unwrap_or(url).split([':', '+']).next();
    matches!(scheme, Some("mysql" | "mysql2" | "mariadb"))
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
    Some((ledger::schema(dialect), ledger::DROP))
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
