//! The SQL that reads a row of the table as an event, shared by the import and its triggers.
//!
//! `row_prefix` is `NEW.`, `OLD.` or [`UNQUALIFIED`]. The triggers run in the application's SQLite, so this uses
//! nothing newer than 3.37 and no JSON function.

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

/// The row prefix for columns of the statement's own table, as opposed to a trigger's `NEW.` and `OLD.`.
pub(super) const UNQUALIFIED: &str = "";
/// The condition for [`event_value_sql`] under which every integer id gets a suffix.
pub(super) const NEVER_KEEPS_ID: &str = "0";

const NOW_MS: &str = "CAST((julianday('now') - 2440587.5) * 86400000.0 + 0.5 AS INTEGER)";

/// Statuses that show an earlier attempt, in a table that may not count them.
const ATTEMPTED_STATUSES: &str = "'publishing', 'processing', 'sending', 'retry', 'retrying', 'failed'";

/// SQL for `version`, or the key's next one if that is higher. Code that writes to the old table cannot see the
/// versions of events that are enqueued directly.
pub(crate) fn free_version_sql(version: &str, topic: &str, key: &str) -> String {
    format!(
        "max({version}, 1 + coalesce((SELECT version FROM litepost_version WHERE topic = {topic} AND key = {key}), 0))"
    )
}

/// SQL for one field of the event. Unless the SQL condition `keeps_id` holds, an integer id gets a random suffix and is
/// copied to a header.
pub(crate) fn event_value_sql(mapping: &TableMapping, row_prefix: &str, role: ColumnRole, keeps_id: &str) -> String {
    let id = mapping.value_sql(row_prefix, ColumnRole::Id);
    let value = mapping.value_sql(row_prefix, role);

    let rewritten_value = match role {
        ColumnRole::Id => format!("{id} || '-' || lower(hex(randomblob(16)))"),
        ColumnRole::Headers => {
            // Opens a JSON object with the id, and continues with the original headers after their `{`, if any.
            let whitespace = "char(32, 9, 10, 13)";
            format!(
                "'{{\"imported-id\":\"' || {id} || '\"' || CASE WHEN {value} IS NULL \
                   OR ltrim(substr(trim({value}, {whitespace}), 2), {whitespace}) = '}}' THEN '}}' \
                 ELSE ',' || substr(ltrim({value}, {whitespace}), 2) END"
            )
        }
        _ => return value,
    };
    format!(
        "CASE WHEN {} AND NOT {keeps_id} THEN {rewritten_value} ELSE {value} END",
        has_integer_id_sql(mapping, row_prefix)
    )
}

/// An SQL condition: the id is not a blob, and its text has only digits, dots and a leading minus.
pub(crate) fn has_integer_id_sql(mapping: &TableMapping, row_prefix: &str) -> String {
    let id = mapping.column_sql(row_prefix, ColumnRole::Id);
    format!(
        "typeof({id}) <> 'blob' AND CAST({id} AS TEXT) NOT GLOB '*[^0-9.-]*' AND CAST({id} AS TEXT) NOT GLOB '?*-*'"
    )
}

/// A status as an SQL literal: unquoted if it is an integer in canonical form.
pub(crate) fn status_literal(status: &str) -> String {
    let is_integer = status.parse::<i64>().is_ok_and(|number| number.to_string() == status);
    if is_integer { status.to_owned() } else { literal(status) }
}

/// SQL that converts `value` to text: a binary UUID in its usual form, other bytes in hexadecimal, and NULL if empty.
fn to_text_sql(value: &str) -> String {
    let uuid_groups = [(1, 4), (5, 2), (7, 2), (9, 2), (11, 6)]
        .map(|(first_byte, byte_count)| format!("hex(substr({value}, {first_byte}, {byte_count}))"));
    format!(
        "nullif(CASE WHEN typeof({value}) <> 'blob' THEN CAST({value} AS TEXT) WHEN length({value}) = 16 THEN lower({}) \
         ELSE lower(hex({value})) END, '')",
        uuid_groups.join(" || '-' || ")
    )
}

/// SQL that converts a date as text, a Julian day, or Unix time in any unit to Unix milliseconds. It yields NULL for
/// anything else.
fn to_unix_ms_sql(value: &str) -> String {
    // Every connection of the application parses the triggers, so a missing column gets no expression.
    if value == "NULL" {
        return value.to_owned();
    }

    // SQLite reads only `+02:00` and `Z`. Libraries also write `+0200`, `+02`, `UTC`, and Go's `+0200 CEST`.
    // The zone follows the 19 characters of date and time, and any fraction of a second.
    let zoned_day = format!(
        "(SELECT julianday(substr({value}, 1, length({value}) - length(litepost_zone)) || CASE \
           WHEN litepost_zone GLOB '[+-][0-9][0-9][0-9][0-9]*' THEN substr(litepost_zone, 1, 3) || ':' || substr(litepost_zone, 4, 2) \
           WHEN litepost_zone GLOB '[+-][0-9][0-9]' THEN litepost_zone || ':00' WHEN litepost_zone = 'UTC' THEN 'Z' END) \
         FROM (SELECT ltrim(substr({value}, 20), '.0123456789 ') AS litepost_zone))"
    );

    // Text that is not a number, and reals in the range of today's Julian days, go through `julianday`; day 2440587.5 is
    // the Unix epoch. The magnitude of any other number tells seconds, milliseconds, microseconds and nanoseconds apart.
    format!(
        "CAST(0.5 + CASE WHEN {value} GLOB '*[^0-9.e+]*' OR {value} = '' OR typeof({value}) = 'real' AND {value} BETWEEN 2.4e6 AND 2.5e6 \
           THEN (coalesce(julianday({value}), {zoned_day}) - 2440587.5) * 86400000.0 WHEN {value} + 0 < 1e11 THEN {value} * 1000 \
         WHEN {value} + 0 < 1e14 THEN {value} WHEN {value} + 0 < 1e17 THEN {value} / 1000 ELSE {value} / 1000000 END AS INTEGER)"
    )
}

impl TableMapping {
    /// SQL for the column that has this role; `NULL` if the table has none.
    pub(crate) fn column_sql(&self, row_prefix: &str, role: ColumnRole) -> String {
        self.columns.get(&role).map_or_else(|| "NULL".to_owned(), |name| format!("{row_prefix}{}", identifier(name)))
    }

    /// SQL that converts the column with this role to the form that litepost stores.
    pub(crate) fn value_sql(&self, row_prefix: &str, role: ColumnRole) -> String {
        let column = self.column_sql(row_prefix, role);
        match role {
            ColumnRole::Topic if self.topic.is_some() => literal(self.topic.as_deref().unwrap_or_default()),
            ColumnRole::Id | ColumnRole::Key => to_text_sql(&column),
            ColumnRole::Type => format!("coalesce(CAST({column} AS TEXT), '')"),
            ColumnRole::Payload => {
                format!("CASE WHEN typeof({column}) = 'blob' THEN {column} ELSE CAST({column} AS TEXT) END")
            }
            // Go and PHP encode an empty map as `null` and `[]`.
            ColumnRole::Headers => format!("nullif(nullif(nullif(CAST({column} AS TEXT), ''), 'null'), '[]')"),
            // litepost's versions start at 1.
            ColumnRole::Version => format!("nullif(CAST({column} AS INTEGER), 0)"),
            ColumnRole::Attempts => format!("max(0, coalesce(CAST({column} AS INTEGER), 0))"),
            ColumnRole::CreatedAt | ColumnRole::FailedAt => format!("coalesce({}, {NOW_MS})", to_unix_ms_sql(&column)),
            ColumnRole::DeliverAfter if self.columns.contains_key(&role) => self.due_time_sql(row_prefix),
            _ => format!("nullif(CAST({column} AS TEXT), '')"),
        }
    }

    /// SQL for `deliver_after`. A due time takes the event out of its key's order, so only a real schedule is kept. A
    /// past time and a retry's backoff become NULL.
    fn due_time_sql(&self, row_prefix: &str) -> String {
        let due_ms = to_unix_ms_sql(&self.column_sql(row_prefix, ColumnRole::DeliverAfter));
        // A column that was guessed from its name often starts as the time of creation, by a clock that may be local.
        let earliest_ms = if self.is_due_guessed {
            format!("max({NOW_MS}, {} + 1000)", self.value_sql(row_prefix, ColumnRole::CreatedAt))
        } else {
            NOW_MS.to_owned()
        };
        format!("CASE WHEN NOT {} AND {due_ms} > {earliest_ms} THEN {due_ms} END", self.was_attempted_sql(row_prefix))
    }

    /// An SQL condition: the row shows a sign that the old publisher has tried to send it.
    fn was_attempted_sql(&self, row_prefix: &str) -> String {
        format!(
            "({} > 0 OR {} IS NOT NULL OR {} OR {} IS 'failed' OR coalesce(lower({}), '') IN ({ATTEMPTED_STATUSES}))",
            self.value_sql(row_prefix, ColumnRole::Attempts),
            self.value_sql(row_prefix, ColumnRole::Error),
            self.is_set_sql(row_prefix, ColumnRole::FailedAt),
            self.state_sql(row_prefix),
            self.column_sql(row_prefix, ColumnRole::Status)
        )
    }

    /// An SQL condition: the column is neither NULL, empty nor zero.
    fn is_set_sql(&self, row_prefix: &str, role: ColumnRole) -> String {
        format!("coalesce(CAST({} AS TEXT), '') NOT IN ('', '0', '0.0')", self.column_sql(row_prefix, role))
    }

    /// An SQL condition: the row has the status that imported rows get, which is the first of the published ones.
    /// Without a status column, its `published_at` is set.
    pub(crate) fn is_marked_sql(&self, row_prefix: &str) -> String {
        if !self.columns.contains_key(&ColumnRole::Status) {
            return format!("({})", self.is_set_sql(row_prefix, ColumnRole::PublishedAt));
        }
        format!(
            "(CAST({} AS TEXT) IS {})",
            self.column_sql(row_prefix, ColumnRole::Status),
            literal(&self.published[0])
        )
    }

    /// SQL for the row's state: `'pending'`, `'published'`, `'failed'`, or NULL for an unknown status.
    pub(crate) fn state_sql(&self, row_prefix: &str) -> String {
        if !self.columns.contains_key(&ColumnRole::Status) {
            let is_published = self.is_set_sql(row_prefix, ColumnRole::PublishedAt);
            let has_failed = self.is_set_sql(row_prefix, ColumnRole::FailedAt);
            return format!(
                "CASE WHEN {is_published} THEN 'published' WHEN {has_failed} THEN 'failed' ELSE 'pending' END"
            );
        }

        let status = format!("coalesce(CAST({} AS TEXT), '')", self.column_sql(row_prefix, ColumnRole::Status));
        let cases = [("published", &self.published), ("pending", &self.pending), ("failed", &self.failed)].map(
            |(state, statuses)| {
                let statuses: Vec<String> = statuses.iter().map(|status| literal(status)).collect();
                format!("WHEN {status} IN ({}) THEN '{state}'", statuses.join(", "))
            },
        );
        format!("CASE {} END", cases.join(" "))
    }

    /// SQL that says why an unpublished row cannot become an event; NULL if it can.
    pub(crate) fn defect_sql(&self, row_prefix: &str) -> String {
        let id = self.value_sql(row_prefix, ColumnRole::Id);
        let topic = self.value_sql(row_prefix, ColumnRole::Topic);
        let key = self.value_sql(row_prefix, ColumnRole::Key);
        let version = self.value_sql(row_prefix, ColumnRole::Version);

        let status = self.column_sql(row_prefix, ColumnRole::Status);
        let payload = self.column_sql(row_prefix, ColumnRole::Payload);
        let stored_version = self.column_sql(row_prefix, ColumnRole::Version);
        let due_column = self.column_sql(row_prefix, ColumnRole::DeliverAfter);
        // An unreadable due time is no defect if its column was only guessed from its name.
        let due_column = if self.is_due_guessed { "NULL".to_owned() } else { due_column };

        format!(
            "CASE WHEN {state} IS NULL THEN 'has the unknown status ' || quote({status}) WHEN {id} IS NULL THEN 'has no id' \
             WHEN coalesce({topic}, '') = '' THEN 'has no topic' WHEN {payload} IS NULL THEN 'has no payload' \
             WHEN instr({topic}, char(0)) OR {topic} GLOB '{INTERNAL_TOPIC_PREFIX}*' THEN 'has a topic that is reserved or contains NUL' \
             WHEN {integer_version} < 0 OR CAST({stored_version} AS TEXT) NOT IN (CAST({integer_version} AS TEXT), {integer_version} || '.0') \
               THEN 'has a version that is not 0 or a positive integer' \
             WHEN {version} IS NOT NULL AND {key} IS NULL THEN 'has a version but no key' \
             WHEN {due_column} <> '' AND {due_ms} IS NULL THEN 'has an unreadable deliver_after' END",
            state = self.state_sql(row_prefix),
            integer_version = format_args!("CAST({stored_version} AS INTEGER)"),
            due_ms = to_unix_ms_sql(&due_column),
        )
    }

    /// SQL that says why a row cannot be imported; NULL if it can. Adds the checks that a trigger leaves out to
    /// [`TableMapping::defect_sql`].
    pub(crate) fn import_defect_sql(&self) -> String {
        let created_at = self.column_sql(UNQUALIFIED, ColumnRole::CreatedAt);
        let headers = self.value_sql(UNQUALIFIED, ColumnRole::Headers);
        format!(
            "coalesce({}, CASE WHEN {created_at} IS NOT NULL AND {} IS NULL THEN 'has an unreadable created_at' \
             WHEN {headers} IS NOT NULL AND CASE WHEN json_valid({headers}) THEN json_type({headers}) <> 'object' ELSE 1 END \
               THEN 'has headers that are not a JSON object' END)",
            self.defect_sql(UNQUALIFIED),
            to_unix_ms_sql(&created_at)
        )
    }

    /// SQL for a value in the format that the application's cleanup expects in `published_at`. Without an example from
    /// the table, it is `created_at` where that suits the declared type. NULL means Unix milliseconds.
    fn published_at_example_sql(&self) -> String {
        let created_at = self.column_sql(UNQUALIFIED, ColumnRole::CreatedAt);
        let type_contains_any = |words: &[&str]| words.iter().any(|word| self.published_at_type.contains(word));

        // Only the format of the value matters, so any date stands for a date as text.
        match &self.published_at_example {
            Some(example) => example.clone(),
            None if type_contains_any(&["BOOL"]) => "1".to_owned(),
            None if type_contains_any(&["INT", "REAL", "FLOA", "DOUB"]) => {
                format!("CASE WHEN typeof({created_at}) <> 'text' THEN {created_at} END")
            }
            None if type_contains_any(&["TEXT", "CHAR", "CLOB"]) => {
                format!("CASE WHEN typeof({created_at}) = 'text' THEN {created_at} ELSE '2000-01-01' END")
            }
            None if type_contains_any(&["DATE", "TIME"]) => format!("coalesce({created_at}, '2000-01-01')"),
            None => created_at,
        }
    }

    /// The assignments that mark a row as published.
    pub(crate) fn mark_published_assignments(&self) -> String {
        let mut assignments = Vec::new();
        if let (Some(column), Some(status)) = (self.columns.get(&ColumnRole::Status), self.published.first()) {
            assignments.push(format!("{} = {}", identifier(column), status_literal(status)));
        }

        if let Some(column) = self.columns.get(&ColumnRole::PublishedAt) {
            // Writes the current time in the example's format. In order: ISO 8601, SQLite's text, a boolean, a Julian
            // day, and Unix seconds, nanoseconds, microseconds or milliseconds.
            let example = self.published_at_example_sql();
            assignments.push(format!(
                "{} = CASE WHEN {example} GLOB '*-*T*' THEN strftime('%Y-%m-%dT%H:%M:%fZ', 'now') WHEN {example} GLOB '*-*' THEN datetime('now') \
                 WHEN {example} + 0 = 1 THEN 1 WHEN {example} + 0 BETWEEN 2.4e6 AND 2.5e6 THEN julianday('now') \
                 WHEN {example} + 0 < 1e11 THEN {NOW_MS} / 1000 WHEN {example} + 0 >= 1e17 THEN {NOW_MS} * 1000000 \
                 WHEN {example} + 0 >= 1e14 THEN {NOW_MS} * 1000 ELSE {NOW_MS} END",
                identifier(column)
            ));
        }
        assignments.join(", ")
    }

    /// The statement that changes the row with the given locator. `verb` is UPDATE, with or without a conflict clause.
    pub(crate) fn update_row_sql(&self, verb: &str, assignments: &str, locator: &str) -> String {
        format!("{verb} {} SET {assignments} WHERE {} = {locator}", identifier(&self.table), identifier(&self.locator))
    }
}
