//! The tables of keys that can get further fields.

#[allow(clippy::wildcard_imports, reason = "the macro expands to many names of its own module")]
use super::*;

keys! {
    /// The heartbeat in `[admin]`.
    pub #[non_exhaustive] struct HeartbeatKeys / HeartbeatOptions {
        /// URL that `litepost run` requests regularly while it is ready, for a dead man's switch. Needs no `listen`. It
        /// is a secret, and also accepts `"file:PATH"`, `"cmd:COMMAND"` or `"credential:NAME"`.
        #[default = "none"]
        heartbeat_url: HeartbeatUrl,
        /// Time between two requests to `heartbeat_url`.
        #[default = "\"30s\""]
        heartbeat_interval: DurationMs<100>,
    }
}

keys! {
    /// The keys of `[app.NAME]` for an idle outbox.
    pub #[non_exhaustive] struct ServerKeys / ServerOptions {
        /// Closes an idle outbox. A [SQLite file](../operate/running-the-relay.md#keep-an-idle-relay-quiet) is opened at its next event, and
        /// otherwise after this time or an hour, whichever is longer. From [PostgreSQL](../write-events/outbox-in-postgresql.md#idle-outboxes) the relay
        /// disconnects for up to this long, which delays new events by as much. Not for a `db_dir`.
        #[default = "\"never\""]
        sleep: TimeOrNever,
    }
}

keys! {
    /// The keys of `[app.NAME]` for the form of change events.
    pub #[non_exhaustive] struct ChangeFormatKeys / ChangeFormatOptions {
        /// The form of change events. `"debezium"` is what Debezium's readers accept, and starts with a snapshot.
        #[default = "\"sqlite\""]
        changes_format: litepost_replicate::changes::ChangeFormat,
        /// Takes a [snapshot](../replicate-tables/change-events.md#snapshots) of a table whenever a migration has interrupted its change events.
        #[default = "true"]
        snapshot_after_gap: bool,
    }
}

keys! {
    /// The keys of `[app.NAME.replica.R]` for converting values.
    pub #[non_exhaustive] struct ConversionKeys / ConversionOptions {
        /// Allows [rounding](replication.md#values-that-do-not-fit) values as the target would round the
        /// application's own writes.
        #[default = "false"]
        round: bool,
        /// The [time zone](replication.md#time-zones) of the source's times that have no offset.
        #[default = "\"UTC\""]
        time_zone: crate::config::replica::ZoneName,
        /// Time zones of single columns, which replace `time_zone`.
        #[default = "none"]
        time_zones: crate::config::replica::ColumnZones,
    }
}

keys! {
    /// The keys of `[app.NAME.replica.R]` about its sources.
    pub #[non_exhaustive] struct SourceKeys / SourceOptions {
        /// Lets [many files](../replicate-tables/many-files.md) share the tables of a PostgreSQL target, which get this column for the name
        /// of each row's source. `database` may then be a pattern.
        #[default = "none"]
        source_column: String,
        /// With `source_column`, the name of a `database` that is a single file. The files of a pattern are named by their paths.
        #[default = "none"]
        source: String,
        /// The most log that a source keeps during an [outage](replication.md#long-outages) of the replica. Beyond it, the log is
        /// pruned and the tables are copied again.
        #[default = "three times the size of the tables, and at least 8 MiB"]
        max_backlog: BytesOrNever,
    }
}

keys! {
    /// The keys of `[app.NAME.db.D]` for its ledger.
    pub #[non_exhaustive] struct LedgerKeys / LedgerOptions {
        /// How long the destination keeps the hashes of applied events. An outbox that is [restored](../operate/backup-and-restore.md) from a younger
        /// backup leaves no event in doubt. `"0s"` keeps none.
        #[default = "\"2d\""]
        retain_ledger: DurationMs<0>,
    }
}

keys! {
    /// The keys of `[app.NAME.db.D]` for the order of its tables.
    pub #[non_exhaustive] struct TableOrderKeys / TableOrderOptions {
        /// In a `db_dir` with a built-in type, `true` sends a statement only after the older statements of the tables before it in
        /// `tables`, and `false` sends each table on its own. See [Related tables](../deliver-events/sql-databases.md#related-tables).
        #[default = "a statement waits for the tables that it names"]
        ordered_tables: bool,
    }
}

keys! {
    /// The keys of `[app.NAME]` for copies of its outbox.
    pub #[non_exhaustive] struct CopyKeys / CopyOptions {
        /// What the relay does with an outbox that was moved, restored, copied or failed over. `stop`: waits for `litepost adopt`.
        /// `continue`: adopts it; the original must be gone. `new`: makes a copy independent and skips its pending events, for
        /// staging. See [Backup and restore](../operate/backup-and-restore.md).
        #[default = "\"stop\""]
        on_copy: litepost_engine::settings::OnCopy,
    }
}

keys! {
    /// The keys of `[app.NAME.sink.S]` that are SQLite expressions.
    pub #[non_exhaustive] struct ExpressionKeys / ExpressionOptions {
        /// Delivers only the events for which this [expression](../deliver-events/filter-and-reshape.md) is true. An event for which it fails or is NULL
        /// becomes a dead letter.
        #[default = "none (every event of `topics`)"]
        r#where: crate::config::expressions::ExpressionText,
        /// Replaces the payload with the result of this [expression](../deliver-events/filter-and-reshape.md).
        #[default = "none (the payload is unchanged)"]
        body: crate::config::expressions::ExpressionText,
    }
}

keys! {
    /// The keys of `[app.NAME.recurring.R]`.
    pub #[non_exhaustive] struct RecurringKeys / RecurringOptions {
        /// When the event occurs: minute, hour, day of the month, month and day of the week. Six fields start with the second.
        #[default = "none (required)"]
        cron: crate::recurring::CronExpression,
        /// The time zone of `cron`.
        #[default = "\"UTC\""]
        time_zone: crate::config::replica::ZoneName,
        /// The event's topic.
        #[default = "none (required)"]
        topic: String,
        /// The event's type.
        #[default = "none"]
        r#type: String,
        /// The event's payload. A table or a list becomes JSON, and a string is used unchanged.
        #[default = "{}"]
        payload: crate::config::recurring::PayloadText,
        /// A destination of this app. While the last occurrence is pending there, no other one is enqueued.
        #[default = "none"]
        wait_for: String,
        /// With `false`, this relay enqueues no occurrence.
        #[default = "true"]
        enabled: bool,
    }
}
