//! The configuration: TOML or code in, destinations and outbox files out, every mistake told with its place.
//!
//! Called by the command line and by programs that embed a relay. Invariant: nothing in here is ignored in silence: a
//! key is known and has an effect, or an error or a warning says that it has none.
//!
//! One rule of inheritance: a key may stand at table, target or app level, and the nearest wins.

mod admin;
mod admin_values;
mod build;
mod build_context;
mod changes;
mod checks;
mod conceal;
mod connection;
mod database_variables;
mod doppler;
mod dotenv;
mod effects;
mod events_table;
mod expressions;
mod file_names;
mod file_sinks;
mod files;
mod handler;
mod interpolate;
mod keyed;
pub mod keys;
mod load;
mod masked;
mod policy;
mod postgres;
mod preview;
mod problem;
mod problem_masks;
mod reader;
mod receiver;
mod recurring;
mod reference;
mod replica;
mod resolve;
mod rotation;
mod schema;
mod secret_source;
mod secrets;
mod spec;
mod table_order;
mod traps;
mod valid_part;
mod values;
mod variables;
mod webhook;
mod words;
mod writer;

#[doc(hidden)]
pub use admin::AdminConfig;
pub use admin_values::{AdminToken, HeartbeatUrl, ListenAddress};
pub use build::{AdminBuilder, AppBuilder, ConfigBuilder, ReplicaBuilder, RetryBuilder, TableBuilder, TargetBuilder};
pub use database_variables::DatabaseVariables;
pub use file_names::table_name;
pub use files::OutboxFile;
pub use keys::{
    AdminLimitOptions, AdminOptions, AppOptions, ChangeFormatOptions, ChangeOptions, ConversionOptions, CopyOptions,
    DeliveryOptions, EventsTableOptions, ExpressionOptions, HeartbeatOptions, LedgerOptions, LimitOptions,
    ReplicaOptions, RetryOptions, ServerOptions, SetKey, SinkOptions, SourceOptions, TableOrderOptions,
    UnroutedOptions,
};
pub use litepost::location::{database_path, is_pattern};
pub use litepost_engine::settings::OnCopy;
pub use load::{Config, FILE_NAMES, LoadPurpose};
pub use policy::{BatchingPolicy, DeliveryPolicy, FilePolicy};
#[doc(hidden)]
pub use preview::preview;
pub use problem::{ConfigError, ConfigProblem, ConfigSource, ProblemKind, Severity, Span, one_line};
pub use reference::reference;
pub use replica::{ConfiguredReplica, replica_types};
pub use resolve::{App, AppOutbox, ConfiguredTable, Destination};
pub use schema::json_schema;
pub use values::{InjectOutboxSeq, parse_duration};
pub use variables::VariableSources;
pub use words::{AdminAuth, Dedupe, StartSetting};

#[cfg(test)]
mod inheritance;
#[cfg(test)]
mod reload_tests;
#[cfg(test)]
mod tests;
