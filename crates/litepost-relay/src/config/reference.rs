//! docs/reference/configuration.md, from the same key tables that read the file.
//!
//! Called by the test that keeps the page current.

use std::fmt::Write as _;

use super::keys::{
    AdminKeys, AdminLimitKeys, AppKeys, ChangeFormatKeys, ChangeKeys, ConversionKeys, CopyKeys, DeliveryKeys,
    EventsTableKeys, ExpressionKeys, HeartbeatKeys, KeyScope, KeySpec, LedgerKeys, LimitKeys, ReplicaKeys, RetryKeys,
    ServerKeys, SinkKeys, TableOrderKeys, UnroutedKeys,
};
use litepost_sinks::unwrapped;

const HEAD: &str = include_str!("reference_head.md");

/// The keys of a SQL destination that `spec.rs` reads itself, without a key table.
const STATEMENT_ROWS: &str = "\
| `tables` | a list of tables such as [\"orders\", { name = \"audit\", batch_size = 10 }] | none (nothing is delivered) | The tables whose \
[statement events](../deliver-events/sql-databases.md) this destination executes. An event's topic is its table; names are exact, not patterns. An \
entry can also set the keys for [SQL databases](#sql-databases) and, with `db_dir`, any [key of every level](#keys-of-every-level). |
| `writer_class` | a string such as \"package.module:Class\" | none (the driver of `type`) | A [Python class](../switch-to-litepost/python-writers.md) that \
executes the statements. It implies `type = \"python\"`, and `connection` holds the class's arguments. |
";

/// The whole page, in Markdown.
#[must_use]
pub fn reference() -> String {
    let mut page = HEAD.to_owned();
    table(&mut page, "Keys of `[app.NAME]`", "", &[AppKeys::KEYS, CopyKeys::KEYS, ServerKeys::KEYS].concat());
    table(
        &mut page,
        "Change events",
        "In `[app.NAME]`. See [Change events](../replicate-tables/change-events.md).",
        &[ChangeKeys::KEYS, ChangeFormatKeys::KEYS].concat(),
    );
    table(&mut page, "Unrouted events", "In `[app.NAME]`.", UnroutedKeys::KEYS);
    table(&mut page, "Size limits", "In `[app.NAME]`. See [Limits](limits.md).", LimitKeys::KEYS);
    table(
        &mut page,
        "Keys of `[app.NAME.sink.S]`",
        "In addition to `type` and `connection`.",
        &[SinkKeys::KEYS, ExpressionKeys::KEYS].concat(),
    );
    table(&mut page, "Keys of `[app.NAME.db.D]`", "In addition to `type` and `connection`.", &[]);
    page.push_str(STATEMENT_ROWS);
    table(&mut page, "The ledger", "In `[app.NAME.db.D]`.", LedgerKeys::KEYS);
    table(&mut page, "The order of tables", "In `[app.NAME.db.D]`.", TableOrderKeys::KEYS);
    table(&mut page, "Storing events in a SQL database", "In `[app.NAME.db.D]`.", EventsTableKeys::KEYS);
    table(
        &mut page,
        "Keys of `[app.NAME.replica.R]`",
        "A [replica](../replicate-tables/replicate-tables.md) has a `type` (`postgres`, `mysql`, `sqlite`, `libsql` or `turso`) and the `connection` of \
         that [destination](destinations.md), without `combine_statements`, `create` and `foreign_keys`. Of the keys of every level, only `lease`, \
         `timeout` and `freshness` apply.",
        &[ReplicaKeys::KEYS, ConversionKeys::KEYS, super::keys::SourceKeys::KEYS].concat(),
    );
    let about = "See [Recurring events](../write-events/recurring-events.md).";
    table(&mut page, "Keys of `[app.NAME.recurring.R]`", about, super::keys::RecurringKeys::KEYS);
    inherited_keys(&mut page);
    table(
        &mut page,
        "Keys of `retry`",
        "Set `retry` at any level, for example `retry = { first = \"1s\", cap = \"1m\" }`. Each key is inherited \
         separately. With any of them, a handler's [failure to connect](../deliver-events/handlers.md#outages) counts as an attempt.",
        RetryKeys::KEYS,
    );
    heading(
        &mut page,
        "##",
        "Keys of `[admin]`",
        "These keys configure the [dashboard](../operate/dashboard.md), API and health checks of `litepost run`. A reload \
         changes only the [heartbeat](../operate/monitoring.md#heartbeat).",
    );
    rows(&mut page, AdminKeys::KEYS.iter().chain(AdminLimitKeys::KEYS).chain(HeartbeatKeys::KEYS));
    page.push_str(
        "\n## Destination types\n\n[Destinations](destinations.md) lists each `type` and its `connection` keys.\n",
    );
    page
}

fn inherited_keys(page: &mut String) {
    let groups = [
        (KeyScope::Delivery, "Delivery", "These keys control how events are delivered to a destination."),
        (
            KeyScope::File,
            "The outbox file",
            "With `database`, set these keys in `[app.NAME]`, because all destinations share one file. With `db_dir`, \
             each table has its own file, and destinations that list the same table must use the same values. A sink \
             there can only lengthen `retain`, `retain_rows` and `retain_log_days`: the longest that is set for a file applies.",
        ),
        (
            KeyScope::Statements,
            "SQL databases",
            "These keys apply to `[app.NAME.db.D]` and its tables. Set them in `[app.NAME]` to cover all SQL \
             destinations.",
        ),
    ];
    page.push_str(
        "\n## Keys of every level\n\nSet these keys on a table, a destination or an app. The most specific level \
         wins.\n",
    );
    for (scope, title, about) in groups {
        heading(page, "###", title, about);
        rows(page, DeliveryKeys::KEYS.iter().filter(|key| key.scope == scope));
    }
}

fn heading(page: &mut String, level: &str, title: &str, about: &str) {
    // Writing into a String cannot fail.
    let _ = writeln!(page, "\n{level} {title}\n");
    if !about.is_empty() {
        let _ = writeln!(page, "{}\n", unwrapped(about));
    }
}

fn table(page: &mut String, title: &str, about: &str, keys: &[KeySpec]) {
    heading(page, "##", title, about);
    rows(page, keys.iter());
}

fn rows<'a>(page: &mut String, keys: impl Iterator<Item = &'a KeySpec>) {
    page.push_str("| Key | Values | Default | Meaning |\n|---|---|---|---|\n");
    for key in keys {
        let default = key.default;
        let shown = if default.contains(' ') { default.to_owned() } else { format!("`{default}`") };
        let _ = writeln!(page, "| `{}` | {} | {shown} | {} |", key.name, (key.values)(), unwrapped(key.doc));
    }
}
