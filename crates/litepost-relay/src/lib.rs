//! Delivers a litepost outbox: reads the configuration and connects the store, the delivery loop and the destinations.

pub mod config;
mod named_tables;
pub mod parse;
mod platform;
#[doc(hidden)]
pub mod recurring;
pub mod relay;
pub mod remote;
pub mod rename;
pub mod replica;
mod sql_checks;
#[doc(hidden)]
pub mod stores;
mod wiring;

use litepost_engine::clock;
pub use litepost_engine::inspect;
#[doc(hidden)]
pub use litepost_engine::warning::ConnectionWarning;
#[doc(hidden)]
pub use litepost_sinks::forward_sink;
pub use litepost_sinks::{dialect, seal, sink};

pub mod sinks {
    //! The built-in destinations.

    #[doc(hidden)]
    pub use litepost_connect::{rebuild_hint, uri::is_mysql_url};
    #[cfg(feature = "mysql")]
    pub use litepost_sinks::MySqlUrl;
    #[cfg(fuzzing)]
    pub use litepost_sinks::fuzzing;
    pub use litepost_sinks::{find, ledger_ddl, reference, registry};
    #[doc(hidden)]
    pub use litepost_sinks::{find_python, missing_feature, reload_handlers, terminal};
    #[cfg(feature = "postgres")]
    #[doc(hidden)]
    pub use litepost_sql::postgres::PostgresAddress;
}
