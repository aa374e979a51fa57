//! The rules for the keys that a route inherits: what its layout, its type and its other keys make of each.

use litepost_core::pipeline::OnDead;
use litepost_core::{Ordering, TopicFilter};

use super::{Finding, Route, WrittenKey};
use crate::config::keys::KeyScope;
use crate::config::policy::{self, FilePolicy};
use crate::config::replica;
use crate::config::values::show_duration;
use crate::config::webhook::is_webhook;
use crate::config::words::Dedupe;

const REMOVE_HINT: &str = "remove it";
/// The default of a SQL server's `connection.batch_timeout_ms`.
const BATCH_TIMEOUT_MS: i64 = 30_000;

/// Why `key` does nothing for `route`; `None` if it has an effect.
pub(super) fn why_unused(key: &WrittenKey<'_>, route: &Route<'_>) -> Option<Finding> {
    match key.scope {
        KeyScope::File => file_key(key.name, route),
        _ if route.destination.is_replica() => (!replica::DELIVERY_KEYS.contains(&key.name))
            .then(|| Finding::no_effect("it does not apply to a replica", REMOVE_HINT)),
        KeyScope::Statements => statement_key(key.name, route),
        KeyScope::Delivery | KeyScope::Own => order_key(key.name, route)
            .or_else(|| batch_key(key.name, route))
            .or_else(|| wait_key(key.name, route))
            .or_else(|| time_key(key.name, route)),
    }
}

/// How the effect of `key` on `route` differs from what it says.
pub(super) fn surprising_effect(key: &WrittenKey<'_>, route: &Route<'_>) -> Option<Finding> {
    match key.name {
        "rate_limit" => rate_limit_per_file(route),
        "max_age" => attempts_end_first(route),
        _ => None,
    }
}

fn file_key(name: &str, route: &Route<'_>) -> Option<Finding> {
    let own = FilePolicy::of(&route.keys);
    let shorter_retention = || {
        Finding::no_effect(
            "the outbox file has a longer retention, and the longest applies",
            format!("set {name} only in [{}]", route.spec.path),
        )
    };

    match name {
        "retain" => {
            let is_longer = |file: &FilePolicy| file.retain_ms.unwrap_or(i64::MAX) > own.retain_ms.unwrap_or(i64::MAX);
            route.every_file(is_longer).then(shorter_retention)
        }
        "retain_rows" if own.retain_rows > 0 && route.every_file(|file| file.retain_ms.is_none()) => {
            Some(Finding::no_effect("retain = \"never\" keeps every event", "remove one of them"))
        }
        "retain_rows" => route.every_file(|file| file.retain_rows > own.retain_rows).then(shorter_retention),
        "retain_log_days" => {
            route.every_file(|file| file.retain_log_days > own.retain_log_days).then(shorter_retention)
        }
        // Only a destination with `tables` has files of its own.
        _ if route.table.is_none() && route.target.level.delivery.given().iter().any(|(given, ..)| *given == name) => {
            Some(Finding::no_effect(
                "it belongs to the outbox file, and a destination with `topics` sets only that file's retention",
                format!("set {name} in [{}]", route.spec.path),
            ))
        }
        "durable_reads" if !own.durable_reads && route.spec.postgres.is_some() => {
            Some(Finding::no_effect("the relay syncs only an outbox in SQLite", REMOVE_HINT))
        }
        _ => None,
    }
}

fn statement_key(name: &str, route: &Route<'_>) -> Option<Finding> {
    let Some(table) = route.table else {
        // A destination with `events_table` creates its table, and always keeps a ledger.
        let asks_for_ledger = route.keys.dedupe.as_ref().is_some_and(|setting| setting.value == Dedupe::Ledger);
        let is_honoured = route.target.statements && (name == "auto_schema" || (name == "dedupe" && asks_for_ledger));
        return (!is_honoured).then(|| Finding::no_effect("no destination of this app has `tables`", REMOVE_HINT));
    };

    let levels: Vec<_> = route.levels().map(|level| &level.delivery).collect();
    let dedupe = policy::dedupe(&table.name, &levels);
    let is_built_in = route.target.writer_class.is_none();
    match name {
        "resend_in_doubt" if is_built_in => Some(Finding::no_effect("it applies only to a writer_class", REMOVE_HINT)),
        "auto_schema" if is_built_in && table.level.delivery.auto_schema.is_some() => {
            (dedupe != Some(Dedupe::OutboxSeq)).then(|| {
                Finding::no_effect(
                    "for one table it covers only the column outbox_seq, which this table does not use",
                    format!("set it in [{}], where it covers the ledger", route.target.path),
                )
            })
        }
        "dedupe"
            if is_built_in && dedupe == Some(Dedupe::None) && route.destination.factory.capabilities().remembers =>
        {
            let outer_levels = [&route.target.level.delivery, &route.spec.level.delivery];
            let removes_column = policy::dedupe(&table.name, &outer_levels) == Some(Dedupe::OutboxSeq);
            (!removes_column).then(|| {
                Finding::no_effect(
                    "the ledger that another table needs covers all tables of the destination",
                    "remove it, or move this table to a separate destination",
                )
            })
        }
        _ => None,
    }
}

/// The keys for order and parallel delivery.
fn order_key(name: &str, route: &Route<'_>) -> Option<Finding> {
    let policy = route.policy;
    let is_one_group = || policy.ordering == Ordering::Strict && (route.is_in_db_dir() || route.has_one_topic());
    let one_group = || {
        Finding::no_effect(
            "with ordering = \"strict\", the events of one topic are sent one after another",
            "remove it, or set ordering = \"key\"",
        )
    };

    match name {
        "lanes" if policy.lanes > 1 => is_one_group().then(one_group),
        "concurrency" if policy.concurrency > 1 && route.destination.factory.capabilities().needs_watermark => {
            Some(Finding::no_effect("this type allows only one delivery at a time per lane", "raise `lanes` instead"))
        }
        "concurrency" if policy.concurrency > 1 => is_one_group().then(one_group),
        "on_dead" if policy.on_dead == OnDead::Hold && policy.ordering == Ordering::None => Some(Finding::no_effect(
            "with ordering = \"none\", no event waits for a dead letter",
            "remove it, or set ordering = \"key\"",
        )),
        // `"*"` has a warning of its own.
        "priority" if !policy.priority.is_empty() && !policy.priority.iter().any(|pattern| pattern == "*") => {
            priority_without_rivals(route)
        }
        _ => None,
    }
}

/// A priority lane helps only where one file has topics both inside and outside it.
fn priority_without_rivals(route: &Route<'_>) -> Option<Finding> {
    if route.is_in_db_dir() {
        return Some(Finding::new(
            "gives no topic priority: in a db_dir, each has its own file and lanes",
            REMOVE_HINT,
        ));
    }

    // Matching a pattern as if it were a topic shows that all of its topics match.
    let priority = TopicFilter::parse(&route.policy.priority).ok()?;
    if route.topics().next().is_some() && route.topics().all(|topic| priority.matches(topic)) {
        let hint = "list only the topics that must not wait for other events";
        return Some(Finding::new("gives no topic priority: it matches every topic of the destination", hint));
    }

    // Two patterns may overlap although neither matches the other.
    let is_pattern = |topic: &str| topic.contains('*');
    let may_overlap = route.topics().any(is_pattern) && route.policy.priority.iter().any(|topic| is_pattern(topic));
    let matches_a_topic = route.topics().any(|topic| priority.matches(topic))
        || route.policy.priority.iter().any(|topic| route.destination.takes(topic));
    (!may_overlap && !matches_a_topic)
        .then(|| Finding::no_effect("it matches no topic of the destination", "check its spelling"))
}

/// The keys for the size of a batch.
fn batch_key(name: &str, route: &Route<'_>) -> Option<Finding> {
    let policy = route.policy;
    let per_event = route.destination.factory.capabilities().per_event;
    let no_batches =
        || Finding::new("forms no batches: each event is sent alone", "set connection.batch to send batches");

    match name {
        // A smaller one limits the calls that run at once.
        "batch_size" if per_event.is_some() => {
            per_event.filter(|calls| policy.batch_size > calls.parallel).map(|_| no_batches())
        }
        "batch_size" => {
            let events_per_second = usize::try_from(policy.rate_limit?).ok()?;
            (policy.batch_size > events_per_second).then(|| {
                Finding::new("is never reached: a batch has at most `rate_limit` events", "lower it, or remove it")
            })
        }
        // A small `max_in_flight_bytes` is refused without it.
        "max_batch_bytes" if per_event.is_some() && route.keys.max_in_flight_bytes.is_none() => Some(no_batches()),
        _ => None,
    }
}

/// The keys that make events wait for a larger batch.
fn wait_key(name: &str, route: &Route<'_>) -> Option<Finding> {
    let pace = route.policy.pace;
    let has_wait_keys = route.keys.table_flush_threshold.is_some() || route.keys.table_max_wait.is_some();

    match name {
        "table_max_wait" if pace.max_wait_ms > 0 && pace.threshold == 1 => Some(Finding::no_effect(
            "with table_flush_threshold = 1, no event waits",
            "remove it, or raise table_flush_threshold",
        )),
        "table_flush_threshold" if pace.threshold > 1 && pace.max_wait_ms == 0 => {
            Some(Finding::no_effect("with table_max_wait = 0, no event waits", "remove it, or raise table_max_wait"))
        }
        "table_flush_threshold" => {
            route.every_file(|file| file.max_pending.is_some_and(|limit| limit < pace.threshold)).then(|| {
                Finding::new(
                    "is never reached: the outbox is full at `max_pending` events",
                    "lower it below max_pending",
                )
            })
        }
        "flush_interval" if has_wait_keys && pace.interval_ms > 0 => (pace.threshold == 1 || pace.max_wait_ms == 0)
            .then(|| {
                Finding::no_effect(
                    "beside table_flush_threshold or table_max_wait it applies only while events wait, and none does",
                    REMOVE_HINT,
                )
            }),
        "flush_interval" if pace.rest_ms > 0 => route
            .every_file(|file| file.max_pending.is_some())
            .then(|| Finding::no_effect("with `max_pending`, the relay does not pause between reads", REMOVE_HINT)),
        _ => None,
    }
}

/// The keys for retries, timeouts and the start.
fn time_key(name: &str, route: &Route<'_>) -> Option<Finding> {
    let retry = route.policy.retry;
    match name {
        "max_age" if retry.max_age_ms.is_some() && retry.max_attempts == Some(1) => Some(Finding::no_effect(
            "with max_attempts = 1, the first rejection makes a dead letter",
            "remove it, or raise max_attempts",
        )),
        "factor" if retry.factor > 1.0 && retry.first_ms == retry.cap_ms => {
            Some(Finding::no_effect("the first delay is already at the cap", "remove it, or raise retry.cap"))
        }
        "timeout" if route.policy.timeout_ms > BATCH_TIMEOUT_MS && has_default_batch_timeout(route) => {
            Some(Finding::new(
                format!(
                    "gives a batch no more time: connection.batch_timeout_ms ends it after {}",
                    show_duration(BATCH_TIMEOUT_MS)
                ),
                "raise connection.batch_timeout_ms too",
            ))
        }
        "start" => {
            let continues = route.levels().find(|level| level.delivery.start.is_some())?.continues;
            let has_ledger = route.destination.kind.statements || route.destination.factory.capabilities().remembers;
            (continues && has_ledger).then(|| {
                Finding::new(
                    "means \"earliest\" here: only a sink without a ledger continues after another",
                    REMOVE_HINT,
                )
            })
        }
        _ => None,
    }
}

fn has_connection_key(route: &Route<'_>, key: &str) -> bool {
    route.target.connection.iter().any(|entry| entry.key == key)
}

fn has_default_batch_timeout(route: &Route<'_>) -> bool {
    const KEY: &str = "batch_timeout_ms";
    !has_connection_key(route, KEY) && route.destination.kind.schema().as_value()["properties"].get(KEY).is_some()
}

/// Each outbox file has a rate limiter of its own.
fn rate_limit_per_file(route: &Route<'_>) -> Option<Finding> {
    let is_set_for_table = route.table.is_some_and(|table| table.level.delivery.rate_limit.is_some());
    let unit = if route.app.is_pattern() {
        "file of the pattern"
    } else if route.is_in_db_dir() && !route.has_one_topic() && !is_set_for_table {
        "table of the db_dir"
    } else {
        return None;
    };

    let hint = if !is_webhook(route.target) {
        "divide the destination's limit by the number of files"
    } else if has_connection_key(route, "host_per_second") {
        return None;
    } else {
        "set connection.host_per_second, which limits the requests of all files together"
    };
    Some(Finding::new(format!("counts for each {unit}, so the destination can get several times as many events"), hint))
}

/// The default of `max_attempts` can end the retries long before `max_age`.
fn attempts_end_first(route: &Route<'_>) -> Option<Finding> {
    // A delay is random between zero and its maximum.
    const MEAN_JITTER: f64 = 0.5;

    let retry = route.policy.retry;
    let max_attempts = retry.max_attempts.filter(|_| route.retry.max_attempts.is_none())?;
    let delays_ms = (1..max_attempts).map(|attempts| retry.delay_ms(attempts, None, MEAN_JITTER));
    let usual_age_ms = delays_ms.fold(0, i64::saturating_add);

    (usual_age_ms < retry.max_age_ms?).then(|| {
        let usual_age = litepost_store::text::age(usual_age_ms);
        Finding::new(
            format!("is usually not reached: the default of {max_attempts} attempts ends after about {usual_age}"),
            "set max_attempts = \"never\" to retry until max_age; otherwise whichever comes first applies",
        )
    })
}
