//! Every key of the configuration, once: its name, kind, default and meaning.
//!
//! From these tables follow the reader, the builders, the JSON Schema and docs/reference/configuration.md. Invariant: a key that
//! is not here is refused; a key that is here has an effect, or is refused by name, or gets a warning from `effects.rs`.

use litepost_core::Ordering;
use litepost_core::pipeline::OnDead;

use super::admin_values::{AdminToken, HeartbeatUrl, ListenAddress};
use super::changes::DeclaredTables;
use super::problem::{ConfigProblem, Span};
use super::reader::{TomlEntry, join};
use super::replica::{ColumnTypes, ExcludedNames, TableNames};
use super::values::{
    BackoffFactor, BoundedCount, ByteSize, BytesOrNever, CountOrNever, DurationMs, HeaderPatterns, InjectOutboxSeq,
    RetentionPeriod, TimeOrNever, TopicPatterns, ValueKind,
};
use super::words::{AdminAuth, Dedupe, StartSetting};

/// A value with its key and its position in the file.
#[derive(Clone, Debug, PartialEq)]
pub struct ConfiguredValue<T> {
    /// The value.
    pub value: T,
    /// The key it was given under, from the top.
    pub key: String,
    /// Where in the file.
    pub span: Option<Span>,
}

impl<T> ConfiguredValue<T> {
    /// An error at this value.
    pub(crate) fn error(&self, message: impl Into<String>) -> ConfigProblem {
        ConfigProblem::error(&self.key, message).at(self.span.clone())
    }

    /// A warning at this value.
    pub(crate) fn warning(&self, message: impl Into<String>) -> ConfigProblem {
        ConfigProblem::warning(&self.key, message).at(self.span.clone())
    }
}

/// What a key belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyScope {
    /// The table that contains the key.
    Own,
    /// Delivery to one destination.
    Delivery,
    /// The outbox file.
    File,
    /// Statements for SQL databases.
    Statements,
}

/// A key, as the reference and the JSON Schema describe it.
#[derive(Clone)]
pub struct KeySpec {
    /// Its name.
    pub name: &'static str,
    /// What it does.
    pub doc: &'static str,
    /// What holds without it.
    pub default: &'static str,
    /// What it belongs to.
    pub scope: KeyScope,
    /// What values it takes, in words.
    pub values: fn() -> String,
    /// What values it takes, as JSON Schema.
    pub schema: fn() -> serde_json::Value,
}

/// What every builder can do.
pub trait SetKey: Sized {
    /// Sets a key by its name, as in TOML.
    #[must_use]
    fn set_key(self, key: &str, value: impl Into<toml::Value>) -> Self;
}

/// The scope of a key: its own table, unless it says otherwise.
macro_rules! scope {
    () => {
        KeyScope::Own
    };
    ($scope:ident) => {
        KeyScope::$scope
    };
}

/// The name of a key. One that is a Rust keyword is declared as a raw identifier.
const fn key_name(identifier: &'static str) -> &'static str {
    if let [b'r', b'#', ..] = identifier.as_bytes() { identifier.split_at(2).1 } else { identifier }
}

macro_rules! keys {
    (
        $(#[doc = $about:literal])+
        pub $(#[$open:ident])? struct $name:ident / $builder:ident {
            $(
                $(#[doc = $doc:literal])+
                #[default = $default:literal]
                $(#[scope = $scope:ident])?
                $key:ident: $kind:ty,
            )+
        }
    ) => {
        $(#[doc = $about])+
        #[derive(Clone, Debug, Default, PartialEq)]
        $(#[$open])?
        pub struct $name {
            $(
                $(#[doc = $doc])+
                pub $key: Option<ConfiguredValue<$kind>>,
            )+
        }

        impl $name {
            /// What the keys mean.
            pub const KEYS: &[KeySpec] = &[$(KeySpec {
                name: key_name(stringify!($key)),
                doc: concat!($($doc, "\n"),+),
                default: $default,
                scope: scope!($($scope)?),
                values: <$kind as ValueKind>::describe,
                schema: <$kind as ValueKind>::schema,
            }),+];

            /// Takes `entry` when its key is one of these.
            pub(crate) fn take(&mut self, entry: &TomlEntry, path: &str, problems: &mut Vec<ConfigProblem>) -> bool {
                match entry.key.as_str() {
                    $(name if name == key_name(stringify!($key)) => {
                        if let Some(value) = read_key::<$kind>(entry, path, problems) {
                            self.$key = Some(value);
                        }
                    })+
                    _ => return false,
                }
                true
            }

            #[allow(dead_code, reason = "not every table of keys is inherited")]
            /// These keys, and from `outer` what they leave open: the nearest wins.
            #[must_use]
            pub(crate) fn or(self, outer: &Self) -> Self {
                Self {
                    $($key: self.$key.or_else(|| outer.$key.clone()),)+
                }
            }

            #[allow(dead_code, reason = "not every table of keys is walked")]
            /// Every key that is given, with its scope.
            pub(crate) fn given(&self) -> Vec<(&'static str, KeyScope, &str, Option<Span>)> {
                let mut list = Vec::new();
                $(if let Some(given) = &self.$key {
                    list.push((key_name(stringify!($key)), scope!($($scope)?), given.key.as_str(), given.span.clone()));
                })+
                list
            }
        }

        /// The keys by name, for configurations built in code.
        pub trait $builder: SetKey {
            $(
                $(#[doc = $doc])+
                #[must_use]
                fn $key(self, value: impl Into<toml::Value>) -> Self {
                    self.set_key(key_name(stringify!($key)), value)
                }
            )+
        }
    };
}

mod extensible;

pub use self::extensible::*;

pub(super) fn read_key<T: ValueKind>(
    entry: &TomlEntry,
    path: &str,
    problems: &mut Vec<ConfigProblem>,
) -> Option<ConfiguredValue<T>> {
    let key = join(path, &entry.key);
    let node = entry.node.as_ref()?;
    match T::read(node) {
        Ok(value) => Some(ConfiguredValue { value, key, span: node.span.clone() }),
        Err(why) => {
            problems
                .push(ConfigProblem::error(&key, format!("{key}: {why}")).at(node.span.clone()).label("this value"));
            None
        }
    }
}

keys! {
    /// The keys of `[admin]`.
    pub struct AdminKeys / AdminOptions {
        /// Address on which `litepost run` serves the dashboard, the API, `/metrics`, `/live` and `/ready`. An address
        /// reachable from other machines requires `token`. `--admin` overrides this key.
        #[default = "none (no admin server)"]
        listen: ListenAddress,
        /// Token that requests must present. Also accepts `"file:PATH"`, `"cmd:COMMAND"` or `"credential:NAME"`.
        /// `--admin-token-file` and `LITEPOST_ADMIN_TOKEN` override this key.
        #[default = "[generated](../operate/dashboard.md#the-token)"]
        token: AdminToken,
        /// With `"none"`, the relay generates no token, so any local user has access unless `token` is set.
        /// `LITEPOST_ADMIN_AUTH` overrides this key.
        #[default = "\"token\""]
        auth: AdminAuth,
        /// Maximum time an event may be pending before `/ready` fails, for destinations that do not set `freshness`.
        /// `--freshness` overrides this key.
        #[default = "\"5m\""]
        freshness: DurationMs<1>,
    }
}

keys! {
    /// The limits in `[admin]`.
    pub struct AdminLimitKeys / AdminLimitOptions {
        /// Maximum size of a request body. A larger request gets status 413.
        #[default = "\"1MiB\""]
        max_request_bytes: ByteSize,
        /// Wrong tokens that one address may send per minute. Further ones get status 429, and the relay logs a
        /// warning. The right token is always accepted.
        #[default = "10"]
        max_failed_logins: BoundedCount<1, 1_000_000>,
    }
}

keys! {
    /// The keys of `[app.NAME]` itself.
    pub struct AppKeys / AppOptions {
        /// The application's database, which contains the outbox: a path, a `sqlite:///` or `file:` URL, a pattern such as
        /// `tenants/*.db`, or a `postgres://` URL ([guide](../write-events/outbox-in-postgresql.md)). Relative paths start at the configuration file's directory. Set either `database` or `db_dir`.
        #[default = "none"]
        database: String,
        /// Directory with one outbox file per table, named `{db_dir}/{table}.db`. Set either `database` or `db_dir`.
        #[default = "none"]
        db_dir: String,
    }
}

keys! {
    /// The keys of `[app.NAME]` for events that none of its destinations takes.
    pub struct UnroutedKeys / UnroutedOptions {
        /// How long to keep events that match no destination. If a destination starts to match them within this time,
        /// it receives them in order. `"0s"` drops them; `"never"` keeps them even after their delivery.
        #[default = "until a destination takes them"]
        retain_unrouted: RetentionPeriod,
    }
}

keys! {
    /// The keys of `[app.NAME]` for change events.
    pub struct ChangeKeys / ChangeOptions {
        /// Tables whose inserts, updates and deletes become events on the topic `NAME.table`. An entry may set another
        /// `topic` and `exclude` columns. The relay and `litepost migrate` install and remove the triggers.
        #[default = "none"]
        changes: DeclaredTables,
    }
}

keys! {
    /// The size limits of `[app.NAME]`, which are stored in each of its outbox files.
    pub struct LimitKeys / LimitOptions {
        /// Maximum size of an event's payload. A larger one fails the producer's INSERT.
        #[default = "\"64MiB\""]
        max_payload_bytes: BytesOrNever,
        /// Maximum size of an event's headers, as JSON. Larger ones fail the producer's INSERT.
        #[default = "\"1MiB\""]
        max_header_bytes: BytesOrNever,
        /// Maximum size of the payloads and headers of all pending events in an outbox file. At the limit, the
        /// producer's INSERT fails.
        #[default = "\"never\""]
        max_pending_bytes: BytesOrNever,
    }
}

keys! {
    /// The keys of `[app.NAME.sink.S]` that are not shared with other levels.
    pub struct SinkKeys / SinkOptions {
        /// Topics to deliver: exact names, or patterns in which `*` matches any characters. A webhook or a broker requires
        /// this key if its app has a `db` section that executes statements.
        #[default = "[\"*\"]"]
        topics: TopicPatterns,
        /// Delivers only events that have all of these headers with matching values. In a pattern, `*` matches any
        /// characters. Non-string values are compared in their JSON form.
        #[default = "none (no header filter)"]
        headers: HeaderPatterns,
    }
}

keys! {
    /// The keys of `[app.NAME.db.D]` for storing events.
    pub struct EventsTableKeys / EventsTableOptions {
        /// [Stores events as rows](../deliver-events/events-as-rows.md) in this table, instead of executing statements. The
        /// destination then takes `topics` and `headers` like a sink, and no `tables`.
        #[default = "none (statements are executed)"]
        events_table: String,
    }
}

keys! {
    /// The keys of `[app.NAME.replica.R]`.
    pub struct ReplicaKeys / ReplicaOptions {
        /// Tables to replicate.
        #[default = "every table, including those created later"]
        tables: TableNames,
        /// Tables to leave out, and columns as `table.column`. A column of the primary key cannot be excluded.
        #[default = "none"]
        exclude: ExcludedNames,
        /// Column types in the target that replace those of the [type map](replication.md#types).
        #[default = "none"]
        types: ColumnTypes,
        /// Allows replacing the rows of target tables that litepost did not create.
        #[default = "false"]
        overwrite: bool,
        /// Drops a table that litepost created, or a column of one, when the source drops it.
        #[default = "false"]
        drop_removed: bool,
    }
}

keys! {
    /// The keys that may stand at table, target and app level; the nearest wins.
    pub struct DeliveryKeys / DeliveryOptions {
        /// Delivery order. `key`: events with the same key are delivered in order, and a failure blocks only that key;
        /// events without a key are ordered per topic. `keyed` (sinks only): the same, but events without a key are
        /// not ordered, which suits jobs. `strict`: all events of a topic are delivered in order. `none`: no order is
        /// guaranteed.
        #[default = "\"key\""]
        #[scope = Delivery]
        ordering: Ordering,
        /// Number of lanes (partitions) that keys are divided into. Each lane is leased by one relay at a time. More
        /// lanes let several relays share an outbox and let SQL destinations apply batches in parallel.
        #[default = "1"]
        #[scope = Delivery]
        lanes: BoundedCount<1, 256>,
        /// Topics delivered in an extra lane, so that other events cannot delay them: exact names, or patterns in which
        /// `*` matches any characters. A key's priority events are not ordered relative to its other events. A change
        /// is postponed while a failed or paused event is blocked.
        #[default = "none"]
        #[scope = Delivery]
        priority: TopicPatterns,
        /// Maximum number of concurrent deliveries per lane. A key is never split across concurrent deliveries.
        #[default = "1"]
        #[scope = Delivery]
        concurrency: BoundedCount<1, 1_024>,
        /// Maximum number of events per batch. PostgreSQL receives up to four batches in a row, each in its own
        /// transaction.
        #[default = "500"]
        #[scope = Delivery]
        batch_size: BoundedCount<1, 100_000>,
        /// Maximum size of a batch. A larger event is sent alone.
        #[default = "\"4MiB\""]
        #[scope = Delivery]
        max_batch_bytes: ByteSize,
        /// Maximum size, per lane, of the events read from the log but not yet settled. Must be at least
        /// `max_batch_bytes`.
        #[default = "\"16MiB\""]
        #[scope = Delivery]
        max_in_flight_bytes: ByteSize,
        /// Maximum number of events per second that one relay sends to the destination from one outbox, across all lanes.
        /// It counts separately for each table of a `db_dir` and each file of a pattern; a webhook's `host_per_second` covers
        /// them all. After an idle period, a burst of up to this many events is allowed.
        #[default = "none (unlimited)"]
        #[scope = Delivery]
        rate_limit: BoundedCount<1, 1_000_000>,
        /// Number of attempts before a rejected event becomes a dead letter. Same as `retry.max_attempts`.
        #[default = "10"]
        #[scope = Delivery]
        max_attempts: CountOrNever,
        /// Retries within 2, 4, 8 … minutes, up to this many minutes. Shorthand for `retry = { first = "2m", factor = 2,
        /// cap = "…m" }`.
        #[default = "64 with `db_dir`; otherwise `retry` applies"]
        #[scope = Delivery]
        backoff_cap_minutes: BoundedCount<1, 525_600>,
        /// What happens to a key's later events when one becomes a dead letter: `continue` delivers them; `hold` blocks
        /// them, or the topic of an event without a key, until an operator replays the dead letter or resumes them.
        #[default = "SQL statements [wait for a dead one](../fix-a-problem/failures.md#held-keys) of their key; other events continue"]
        #[scope = Delivery]
        on_dead: OnDead,
        /// Number of dead letters in an outbox file above which `litepost status` and `litepost check` raise an alarm.
        /// Delivery continues and nothing is deleted.
        #[default = "\"never\""]
        #[scope = Delivery]
        max_dead: CountOrNever,
        /// Where a new destination starts in the log: at the oldest event (`earliest`), at the next event (`now`), or
        /// at the first event written at or after a given time, which may be in the future. `continue` is `earliest`, except that a sink
        /// [skips what another one has settled](../operate/changing-the-configuration.md#move-a-topic) of a topic that it takes over.
        #[default = "\"continue\""]
        #[scope = Delivery]
        start: StartSetting,
        /// How long an unresponsive relay keeps its lanes before another relay can take them over.
        #[default = "\"15s\""]
        #[scope = Delivery]
        lease: DurationMs<1_000>,
        /// Maximum duration of one delivery. After it the destination counts as unavailable; a handler call counts as failed.
        #[default = "\"30s\""]
        #[scope = Delivery]
        timeout: DurationMs<1>,
        /// Maximum time an event may be pending for this destination before `/ready` fails.
        #[default = "`--freshness`, then `admin.freshness`, then \"5m\""]
        #[scope = Delivery]
        freshness: DurationMs<1>,
        /// Pause between reads of a busy outbox. A longer pause makes larger batches and reduces contention with
        /// producers. The first event after an idle period is sent immediately. `0` disables the pause, as does setting
        /// `max_pending`. With `table_max_wait`, this sets how often the relay checks whether the batch is full.
        #[default = "none beyond the relay's own delay of at most 10 ms"]
        #[scope = Delivery]
        flush_interval: DurationMs<0>,
        /// Number of pending events in a topic that triggers delivery before `table_max_wait` expires.
        #[default = "none (no wait); 15 if `table_max_wait` is set"]
        #[scope = Delivery]
        table_flush_threshold: BoundedCount<1, 1_000_000_000>,
        /// Maximum time an event waits for a batch to reach `table_flush_threshold` events.
        #[default = "none (no wait); 6 s if `table_flush_threshold` is set"]
        #[scope = Delivery]
        table_max_wait: DurationMs<0>,
        /// Maximum number of undelivered events in an outbox file. At the limit, the producer's INSERT fails with an
        /// "outbox is full" error.
        #[default = "\"never\""]
        #[scope = File]
        max_pending: CountOrNever,
        /// Syncs events to disk before delivering them, so that a power failure cannot roll back an event that was
        /// already sent.
        #[default = "true"]
        #[scope = File]
        durable_reads: bool,
        /// How long events are kept after the last destination has settled them.
        #[default = "\"0s\""]
        #[scope = File]
        retain: RetentionPeriod,
        /// Number of delivered events kept in the log regardless of age.
        #[default = "0"]
        #[scope = File]
        retain_rows: BoundedCount<0, { i64::MAX }>,
        /// Number of days to keep delivery receipts; 0 disables them. A receipt records a range of events, their count,
        /// the delivery time and a digest that `litepost verify` checks against the log.
        #[default = "30"]
        #[scope = File]
        retain_log_days: BoundedCount<0, 36_500>,
        /// How long the status of a [tracked job](../write-events/jobs.md) is kept after its last change. It is also kept
        /// for as long as the job's event is.
        #[default = "\"7d\""]
        #[scope = File]
        retain_jobs: RetentionPeriod,
        /// Number of settled events that triggers pruning of delivered events. Pruning also runs every two seconds
        /// during delivery and every ten seconds when idle.
        #[default = "10000"]
        #[scope = File]
        cleanup_every: BoundedCount<1, 1_000_000_000>,
        /// How a SQL destination avoids applying a statement twice. `ledger`: records progress in the same transaction,
        /// so any SQL is applied exactly once. `outbox_seq`: also stores the event's sequence number in each inserted
        /// row ([details](../switch-to-litepost/outbox-seq.md)). `none`: sends statements unchanged, at least once.
        #[default = "\"ledger\""]
        #[scope = Statements]
        dedupe: Dedupe,
        /// Lets the relay create the ledger table, a writer's marker table and the `outbox_seq` column at a SQL
        /// destination. The relay never drops anything.
        #[default = "true"]
        #[scope = Statements]
        auto_schema: bool,
        /// sqloutbox-compatible form of `dedupe`. `true` selects `outbox_seq`; `false` sends the SQL unchanged and uses
        /// the ledger; a list names the tables that have the column. MySQL does not support `outbox_seq`: the relay
        /// warns and uses only the ledger.
        #[default = "follows `dedupe`; true for a `writer_class` with `db_dir`"]
        #[scope = Statements]
        inject_outbox_seq: InjectOutboxSeq,
        /// Lets a `writer_class` send an increment again after a [lost answer](../switch-to-litepost/python-writers.md#lost-answers),
        /// so that it may be applied twice but never needs a person.
        #[default = "false"]
        #[scope = Statements]
        resend_in_doubt: bool,
    }
}

keys! {
    /// The keys of a `retry` table; each is inherited on its own, the nearest wins.
    pub struct RetryKeys / RetryOptions {
        /// Maximum delay before the second attempt. Each actual delay is random, between zero and that attempt's
        /// maximum.
        #[default = "\"5s\""]
        #[scope = Delivery]
        first: DurationMs<1>,
        /// Multiplier applied to the maximum retry delay after each attempt.
        #[default = "2"]
        #[scope = Delivery]
        factor: BackoffFactor,
        /// Upper limit for the delay between attempts.
        #[default = "\"10m\""]
        #[scope = Delivery]
        cap: DurationMs<1>,
        /// Number of attempts before a rejected event becomes a dead letter.
        #[default = "10"]
        #[scope = Delivery]
        max_attempts: CountOrNever,
        /// An event becomes a dead letter this long after its first rejection, or after `max_attempts`, whichever comes
        /// first. Set `max_attempts = "never"` to retry for the whole time.
        #[default = "\"never\""]
        #[scope = Delivery]
        max_age: TimeOrNever,
    }
}
