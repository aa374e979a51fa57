//! The SQL that reads a row of the table as an event, shared by the import and its triggers.
//!
//! `row` is `NEW.`, `OLD.` or empty. The triggers run in the application's SQLite, so this uses nothing newer than 3.37 and no
//! JSON function.

use litepost_core::INTERNAL_TOPIC_PREFIX;
pub(crate) use litepost_store::quote::{identifier, literal};

use super::mapping::{ColumnRole, TableMapping};

/// The columns of `litepost_outbox` that a row fills.
pub(crate) const EVENT_COLUMNS: &str = "id, topic, key, type, payload, headers, version, created_at, deliver_after";
/// The fields of [`EVENT_COLUMNS`], in the same order.
pub(crate) const EVENT_FIELDS: [ColumnRole; 9] = [
    ColumnRole::Id,
    ColumnRole::Topic,
    ColumnRole::Key,
    ColumnRole::Type,
    ColumnRole::Payload,
    ColumnRole::Headers,
    ColumnRole::Version,
    ColumnRole::CreatedAt,
    ColumnRole::DeliverAfter,
];

const NOW_MS: &str = "CAST((julianday('now') - 2440587.5) * 86400000.0 + 0.5 AS INTEGER)";

/// Statuses that show an earlier attempt, in a table that may not count them.
const ATTEMPTED: &str = "'publishing', 'processing', 'sending', 'retry', 'retrying', 'failed'";

/// `version`, or the key's next one if that is higher. Old code cannot see the versions of new code.
pub(crate) fn free_version(version: &str, topic: &str, key: &str) -> String {
    format!(
        "max({version}, 1 + coalesce((SELECT version FROM litepost_version WHERE topic = {topic} AND key = {key}), 0))"
    )
}

/// A field of the event. Unless the SQL condition `keeps` holds, an integer id gets a random suffix and is copied to a header.
pub(crate) fn event_value(mapping: &TableMapping, row: &str, field: ColumnRole, keeps: &str) -> String {
    let (id, value) = (mapping.value(row, ColumnRole::Id), mapping.value(row, field));
    let changed = match field {
        ColumnRole::Id => format!("{id} || '-' || lower(hex(randomblob(16)))"),
        ColumnRole::Headers => {
            let space = "char(32, 9, 10, 13)";
            format!(
                "'{{\"imported-id\":\"' || {id} || '\"' || CASE WHEN {value} IS NULL \
                   OR ltrim(substr(trim({value}, {space}), 2), {space}) = '}}' THEN '}}' \
                 ELSE ',' || substr(ltrim({value}, {space}), 2) END"
            )
        }
        _ => return value,
    };
    format!("CASE WHEN {} AND NOT {keeps} THEN {changed} ELSE {value} END", is_integer(mapping, row))
}

pub(crate) fn is_integer(mapping: &TableMapping, row: &str) -> String {
    let id = mapping.stored(row, ColumnRole::Id);
    format!(
        "typeof({id}) <> 'blob' AND CAST({id} AS TEXT) NOT GLOB '*[^0-9.-]*' AND CAST({id} AS TEXT) NOT GLOB '?*-*'"
    )
}

/// A status as the table stores it.
pub(crate) fn status_literal(status: &str) -> String {
    let is_integer = status.parse::<i64>().is_ok_and(|number| number.to_string() == status);
    if is_integer { status.to_owned() } else { literal(status) }
}

/// Text, with a binary UUID in its usual form and other bytes in hexadecimal.
fn text(value: &str) -> String {
    let uuid =
        [(1, 4), (5, 2), (7, 2), (9, 2), (11, 6)].map(|(from, bytes)| format!("hex(substr({value}, {from}, {bytes}))"));
    format!(
        "nullif(CASE WHEN typeof({value}) <> 'blob' THEN CAST({value} AS TEXT) WHEN length({value}) = 16 THEN lower({}) \
         ELSE lower(hex({value})) END, '')",
        uuid.join(" || '-' || ")
    )
}

/// Unix milliseconds from a date as text, a Julian day, or Unix time in any unit. NULL if it is none of these.
fn millis(value: &str) -> String {
    // Every connection of the application parses the triggers, so a missing column gets no expression.
    if value == "NULL" {
        return value.to_owned();
    }
    // SQLite reads only `+02:00` and `Z`. Libraries also write `+0200`, `+02`, `UTC`, and Go's `+0200 CEST`.
    let other_offset = format!(
        "(SELECT julianday(substr({value}, 1, length({value}) - length(litepost_zone)) || CASE \
           WHEN litepost_zone GLOB '[+-][0-9][0-9][0-9][0-9]*' THEN substr(litepost_zone, 1, 3) || ':' || substr(litepost_zone, 4, 2) \
           WHEN litepost_zone GLOB '[+-][0-9][0-9]' THEN litepost_zone || ':00' WHEN litepost_zone = 'UTC' THEN 'Z' END) \
         FROM (SELECT ltrim(substr({value}, 20), '.0123456789 ') AS litepost_zone))"
    );
    format!(
        "CAST(0.5 + CASE WHEN {value} GLOB '*[^0-9.e+]*' OR {value} = '' OR typeof({value}) = 'real' AND {value} BETWEEN 2.4e6 AND 2.5e6 \
           THEN (coalesce(julianday({value}), {other_offset}) - 2440587.5) * 86400000.0 WHEN {value} + 0 < 1e11 THEN {value} * 1000 \
         WHEN {value} + 0 < 1e14 THEN {value} WHEN {value} + 0 < 1e17 THEN {value} / 1000 ELSE {value} / 1000000 END AS INTEGER)"
    )
}

impl TableMapping {
    /// The stored value of a field.
    pub(crate) fn stored(&self, row: &str, field: ColumnRole) -> String {
        self.columns.get(&field).map_or_else(|| "NULL".to_owned(), |name| format!("{row}{}", identifier(name)))
    }

    /// A field as litepost stores it.
    pub(crate) fn value(&self, row: &str, field: ColumnRole) -> String {
        let stored = self.stored(row, field);
        match field {
            ColumnRole::Topic if self.topic.is_some() => literal(self.topic.as_deref().unwrap_or_default()),
            ColumnRole::Id | ColumnRole::Key => text(&stored),
            ColumnRole::Type => format!("coalesce(CAST({stored} AS TEXT), '')"),
            ColumnRole::Payload => {
                format!("CASE WHEN typeof({stored}) = 'blob' THEN {stored} ELSE CAST({stored} AS TEXT) END")
            }
            // Go and PHP encode an empty map as `null` and `[]`.
            ColumnRole::Headers => format!("nullif(nullif(nullif(CAST({stored} AS TEXT), ''), 'null'), '[]')"),
            // litepost's versions start at 1.
            ColumnRole::Version => format!("nullif(CAST({stored} AS INTEGER), 0)"),
            ColumnRole::Attempts => format!("max(0, coalesce(CAST({stored} AS INTEGER), 0))"),
            ColumnRole::CreatedAt | ColumnRole::FailedAt => format!("coalesce({}, {NOW_MS})", millis(&stored)),
            ColumnRole::DeliverAfter if self.columns.contains_key(&field) => self.due_time(row),
            _ => format!("nullif(CAST({stored} AS TEXT), '')"),
        }
    }

    /// A due time takes the event out of its aggregate's order, so only a schedule is kept: no past time, and no retry's backoff.
    fn due_time(&self, row: &str) -> String {
        let due = millis(&self.stored(row, ColumnRole::DeliverAfter));
        // Such a column often starts as the time of creation, by a clock that may be local.
        let earliest = if self.is_due_guessed {
            format!("max({NOW_MS}, {} + 1000)", self.value(row, ColumnRole::CreatedAt))
        } else {
            NOW_MS.to_owned()
        };
        format!("CASE WHEN NOT {} AND {due} > {earliest} THEN {due} END", self.was_attempted(row))
    }

    fn was_attempted(&self, row: &str) -> String {
        format!(
            "({} > 0 OR {} IS NOT NULL OR {} OR {} IS 'failed' OR coalesce(lower({}), '') IN ({ATTEMPTED}))",
            self.value(row, ColumnRole::Attempts),
            self.value(row, ColumnRole::Error),
            self.is_set(row, ColumnRole::FailedAt),
            self.state(row),
            self.stored(row, ColumnRole::Status)
        )
    }

    fn is_set(&self, row: &str, field: ColumnRole) -> String {
        format!("coalesce(CAST({} AS TEXT), '') NOT IN ('', '0', '0.0')", self.stored(row, field))
    }

    /// Whether the row has the status that imported rows get.
    pub(crate) fn is_marked(&self, row: &str) -> String {
        if !self.columns.contains_key(&ColumnRole::Status) {
            return format!("({})", self.is_set(row, ColumnRole::PublishedAt));
        }
        format!("(CAST({} AS TEXT) IS {})", self.stored(row, ColumnRole::Status), literal(&self.published[0]))
    }

    /// `'pending'`, `'published'`, `'failed'`, or NULL for an unknown status.
    pub(crate) fn state(&self, row: &str) -> String {
        if !self.columns.contains_key(&ColumnRole::Status) {
            let (published, failed) =
                (self.is_set(row, ColumnRole::PublishedAt), self.is_set(row, ColumnRole::FailedAt));
            return format!("CASE WHEN {published} THEN 'published' WHEN {failed} THEN 'failed' ELSE 'pending' END");
        }
        let status = format!("coalesce(CAST({} AS TEXT), '')", self.stored(row, ColumnRole::Status));
        let cases = [("published", &self.published), ("pending", &self.pending), ("failed", &self.failed)].map(
            |(state, statuses)| {
                let statuses: Vec<String> = statuses.iter().map(|status| literal(status)).collect();
                format!("WHEN {status} IN ({}) THEN '{state}'", statuses.join(", "))
            },
        );
        format!("CASE {} END", cases.join(" "))
    }

    /// Why an unpublished row cannot become an event; NULL if it can.
    pub(crate) fn defect(&self, row: &str) -> String {
        let [id, topic, key, version] = [ColumnRole::Id, ColumnRole::Topic, ColumnRole::Key, ColumnRole::Version]
            .map(|field| self.value(row, field));
        let [status, payload, stored_version, due] =
            [ColumnRole::Status, ColumnRole::Payload, ColumnRole::Version, ColumnRole::DeliverAfter]
                .map(|field| self.stored(row, field));
        let due = if self.is_due_guessed { "NULL".to_owned() } else { due };
        format!(
            "CASE WHEN {state} IS NULL THEN 'has the unknown status ' || quote({status}) WHEN {id} IS NULL THEN 'has no id' \
             WHEN coalesce({topic}, '') = '' THEN 'has no topic' WHEN {payload} IS NULL THEN 'has no payload' \
             WHEN instr({topic}, char(0)) OR {topic} GLOB '{INTERNAL_TOPIC_PREFIX}*' THEN 'has a topic that is reserved or contains NUL' \
             WHEN {number} < 0 OR CAST({stored_version} AS TEXT) NOT IN (CAST({number} AS TEXT), {number} || '.0') \
               THEN 'has a version that is not 0 or a positive integer' \
             WHEN {version} IS NOT NULL AND {key} IS NULL THEN 'has a version but no key' \
             WHEN {due} <> '' AND {due_ms} IS NULL THEN 'has an unreadable deliver_after' END",
            state = self.state(row),
            number = format_args!("CAST({stored_version} AS INTEGER)"),
            due_ms = millis(&due),
        )
    }

    /// As [`TableMapping::defect`], with the checks that a trigger leaves out.
    pub(crate) fn defect_on_import(&self) -> String {
        let (created, headers) = (self.stored("", ColumnRole::CreatedAt), self.value("", ColumnRole::Headers));
        format!(
            "coalesce({}, CASE WHEN {created} IS NOT NULL AND {} IS NULL THEN 'has an unreadable created_at' \
             WHEN {headers} IS NOT NULL AND CASE WHEN json_valid({headers}) THEN json_type({headers}) <> 'object' ELSE 1 END \
               THEN 'has headers that are not a JSON object' END)",
            self.defect(""),
            millis(&created)
        )
    }

    /// A value in the format that the application's cleanup expects in `published_at`. Without an example, it is `created_at`
    /// where that suits the declared type. NULL means Unix milliseconds.
    fn published_format(&self) -> String {
        let created = self.stored("", ColumnRole::CreatedAt);
        let is_declared = |words: &[&str]| words.iter().any(|word| self.published_type.contains(word));
        match &self.published_example {
            Some(example) => example.clone(),
            None if is_declared(&["BOOL"]) => "1".to_owned(),
            None if is_declared(&["INT", "REAL", "FLOA", "DOUB"]) => {
                format!("CASE WHEN typeof({created}) <> 'text' THEN {created} END")
            }
            None if is_declared(&["TEXT", "CHAR", "CLOB"]) => {
                format!("CASE WHEN typeof({created}) = 'text' THEN {created} ELSE '2000-01-01' END")
            }
            None if is_declared(&["DATE", "TIME"]) => format!("coalesce({created}, '2000-01-01')"),
            None => created,
        }
    }

    /// The assignments that mark a row as published.
    pub(crate) fn marks(&self) -> String {
        let mut assignments = Vec::new();
        if let (Some(column), Some(status)) = (self.columns.get(&ColumnRole::Status), self.published.first()) {
            assignments.push(format!("{} = {}", identifier(column), status_literal(status)));
        }
        if let Some(column) = self.columns.get(&ColumnRole::PublishedAt) {
            let like = self.published_format();
            assignments.push(format!(
                "{} = CASE WHEN {like} GLOB '*-*T*' THEN strftime('%Y-%m-%dT%H:%M:%fZ', 'now') WHEN {like} GLOB '*-*' THEN datetime('now') \
                 WHEN {like} + 0 = 1 THEN 1 WHEN {like} + 0 BETWEEN 2.4e6 AND 2.5e6 THEN julianday('now') \
                 WHEN {like} + 0 < 1e11 THEN {NOW_MS} / 1000 WHEN {like} + 0 >= 1e17 THEN {NOW_MS} * 1000000 \
                 WHEN {like} + 0 >= 1e14 THEN {NOW_MS} * 1000 ELSE {NOW_MS} END",
                identifier(column)
            ));
        }
        assignments.join(", ")
    }

    /// The statement that changes the row with the given locator. `verb` is UPDATE, with or without a conflict clause.
    pub(crate) fn update(&self, verb: &str, assignments: &str, locator: &str) -> String {
        format!("{verb} {} SET {assignments} WHERE {} = {locator}", identifier(&self.table), identifier(&self.locator))
    }
}
