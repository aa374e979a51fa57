//! The SQL that stores changes in the encoding of `litepost_core::change`.
//!
//! It runs in the application's SQLite, 3.37 or later, and must not fail there: it uses no JSON function and no
//! collation of the table, and it stays within `max_payload_bytes`. Values are listed as rows and encoded by one
//! expression, because the time of every `ALTER TABLE` grows with the square of a trigger's length.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use litepost::limits::{BYTES_MIN, DEFAULT_MAX_PAYLOAD_BYTES};
use litepost_core::change::MAGIC;

use super::{CaptureDeclaration, ChangeFormat, DeclaredTable};
use crate::catalog::{literal, quote};
use crate::table::Table;

const TRIGGER_PREFIX: &str = "litepost_change_";

/// Below SQLite's default limit for the length of a row.
const MAX_PAYLOAD_BYTES: i64 = 900_000_000;
/// The longest field for a number, or for the length of a text.
const MAX_FIELD_CHARS: usize = 32;
/// A longer key that is not ASCII is written in hex, because checking its encoding takes quadratic time.
const MAX_CHECKED_KEY_CHARS: usize = 512;

/// The fields for the time and the position. They are stored so that a replayed dead letter keeps them.
const TIME_AND_POSITION_SQL: &str = "CAST((julianday('now') - 2440587.5) * 86400000.0 + 0.5 AS INTEGER) || ';' || \
    (SELECT coalesce(max(seq), 0) + 1 FROM litepost_outbox) || ';'";

/// SQL that encodes the value `column1` as a field of the payload: a type tag and the content. A value that is longer
/// than `cap` is omitted, and a byte of a BLOB takes `hex_width` bytes. In Debezium's format, `column2` marks a boolean
/// column. Twenty decimals are the only format that gives every REAL back.
fn encode_field_sql(format: ChangeFormat, hex_width: usize) -> String {
    // The tags are `n` (NULL), `i` (integer), `?` (boolean), `r` (real), `t` (text, after its length), `b` (BLOB, in
    // hex), and `u` or `U` (omitted).
    let (integer_tag, omitted_blob_field) = match format {
        ChangeFormat::Sqlite => ("'i'", "'u;'"),
        ChangeFormat::Debezium => ("iif(column2, '?', 'i')", "'U;'"),
    };
    format!(
        "CASE typeof(column1) WHEN 'null' THEN 'n;' WHEN 'integer' THEN {integer_tag} || column1 || ';' \
         WHEN 'real' THEN printf('r%!.20e;', column1) WHEN 'text' THEN iif(length(CAST(column1 AS BLOB)) > cap, 'u;', \
         't' || length(CAST(column1 AS BLOB)) || ';' || column1) \
         ELSE iif({hex_width} * length(column1) > cap, {omitted_blob_field}, 'b' || hex(column1) || ';') END"
    )
}

/// The names of the triggers of the table whose name in lower case is `table_id`.
pub(super) fn trigger_names(table_id: &str) -> [String; 4] {
    ["insert", "update", "rekey", "delete"].map(|kind| format!("{TRIGGER_PREFIX}{kind}_{table_id}"))
}

/// The reverse of [`trigger_names`].
pub(crate) fn table_id_of_trigger(trigger_name: &str) -> Option<&str> {
    let (_kind, table_id) = trigger_name.strip_prefix(TRIGGER_PREFIX)?.split_once('_')?;
    Some(table_id)
}

/// Where the events of a table go, and what they say about their source.
#[derive(Clone, Copy)]
pub(super) struct ChangeStream<'a> {
    pub(super) declaration: &'a CaptureDeclaration,
    pub(super) declared_table: &'a DeclaredTable,
}

impl ChangeStream<'_> {
    /// The statement that tells consumers that history may be missing. It has the form of Debezium's message events.
    pub(super) fn gap_notice_sql(&self, reason: &str) -> String {
        let json_members =
            format!(r#""prefix":"history_missing","content":"{}","reason":"{reason}""#, BASE64.encode(reason));
        self.notice_sql("history.missing", &json_members)
    }

    /// The statement that tells consumers that every existing row has had an event after the position `since_seq`.
    pub(super) fn snapshot_completed_sql(&self, since_seq: i64) -> String {
        let content = BASE64.encode(since_seq.to_string());
        self.notice_sql(
            "snapshot.completed",
            &format!(r#""prefix":"snapshot_completed","content":"{content}","since":{since_seq}"#),
        )
    }

    /// The statement that appends a row of a snapshot. Its parameters are the values of
    /// [`CaptureTriggerBuilder::snapshot_row_sql`].
    pub(super) fn append_snapshot_row_sql(&self) -> String {
        self.append_event_sql("row.read", "?1", &self.payload_sql('r', "?2"))
    }

    /// The statement that appends a message to consumers (operation `m`). It has no key.
    fn notice_sql(&self, event_type: &str, json_members: &str) -> String {
        let topic = match self.declaration.format {
            ChangeFormat::Sqlite => self.topic(),
            // No table that can be captured has this name.
            ChangeFormat::Debezium => format!("{}.litepost_messages", self.declaration.app),
        };
        insert_event_sql(&topic, event_type, "NULL", &self.payload_sql('m', &literal(&format!("{json_members};"))))
    }

    /// The statement that appends the deletion of a row whose image is `body_sql`.
    pub(super) fn append_deletion_sql(&self, key_sql: &str, body_sql: &str) -> String {
        self.append_event_sql("row.deleted", key_sql, &self.payload_sql('d', body_sql))
    }

    fn append_event_sql(&self, event_type: &str, key_sql: &str, payload_sql: &str) -> String {
        insert_event_sql(&self.topic(), event_type, key_sql, payload_sql)
    }

    fn topic(&self) -> String {
        self.declared_table
            .topic
            .clone()
            .unwrap_or_else(|| format!("{}.{}", self.declaration.app, self.declared_table.name))
    }

    /// SQL for an event's payload: the format's marker, the operation's letter, the time, the position, the source and
    /// the body.
    fn payload_sql(&self, operation: char, body_sql: &str) -> String {
        format!(
            "CAST('{MAGIC}{operation};' || {TIME_AND_POSITION_SQL} || {} || {body_sql} AS BLOB)",
            literal(&self.source_names_json())
        )
    }

    /// The payload field that names the app, the database and the table, as members of a JSON object.
    fn source_names_json(&self) -> String {
        let [app, database, table] =
            [self.declaration.app.as_str(), self.declaration.database.as_str(), self.declared_table.name.as_str()]
                .map(json_string);
        format!(r#""name":{app},"db":{database},"table":{table};"#)
    }
}

fn insert_event_sql(topic: &str, event_type: &str, key_sql: &str, payload_sql: &str) -> String {
    let topic = literal(topic);
    format!(
        "INSERT INTO litepost_outbox (topic, type, key, payload) VALUES ({topic}, '{event_type}', {key_sql}, {payload_sql});"
    )
}

pub(super) struct CaptureTriggerBuilder<'a> {
    pub(super) stream: ChangeStream<'a>,
    pub(super) table: &'a Table,
    pub(super) columns: &'a [&'a str],
    pub(super) is_utf16: bool,
}

impl CaptureTriggerBuilder<'_> {
    /// The `CREATE TRIGGER` statements, as SQLite stores them.
    pub(super) fn create_trigger_statements(&self, table_id: &str) -> Vec<String> {
        let key_columns: Vec<String> = self.quoted_key_columns().collect();
        let column_unchanged_sql = |column: &String| {
            format!("(OLD.{column} IS NEW.{column} COLLATE BINARY AND typeof(OLD.{column}) = typeof(NEW.{column}))")
        };
        let key_unchanged = key_columns.iter().map(column_unchanged_sql).collect::<Vec<_>>().join(" AND ");
        // UPDATE OF compares names, and a key that is the rowid can be set under each of these.
        let rowid_aliases = if self.table.key_is_rowid { ", rowid, oid, _rowid_" } else { "" };

        let append_created = self.row_event_sql('c', "row.created", &["NEW"]);
        let append_deleted = self.row_event_sql('d', "row.deleted", &["OLD"]);
        // The event, condition and body of each trigger. An update of the key becomes a deletion and a creation.
        let triggers = [
            ("INSERT".to_owned(), String::new(), append_created.clone()),
            (
                "UPDATE".to_owned(),
                format!(" WHEN {key_unchanged}"),
                self.row_event_sql('u', "row.updated", &["OLD", "NEW"]),
            ),
            (
                format!("UPDATE OF {}{rowid_aliases}", key_columns.join(", ")),
                format!(" WHEN NOT ({key_unchanged})"),
                format!("{append_deleted} {append_created}"),
            ),
            ("DELETE".to_owned(), String::new(), append_deleted),
        ];

        let table = quote(&self.table.name);
        let create_statement = |(name, (event, when, body)): (String, (String, String, String))| {
            format!("CREATE TRIGGER {} AFTER {event} ON {table}{when} BEGIN {body} END", quote(&name))
        };
        trigger_names(table_id).into_iter().zip(triggers).map(create_statement).collect()
    }

    fn quoted_key_columns(&self) -> impl Iterator<Item = String> {
        self.table.key.iter().map(|column| quote(&self.table.columns[*column].name))
    }

    /// The statement that appends one event with the images of `rows`, which are `OLD`, `NEW` or both.
    fn row_event_sql(&self, operation: char, event_type: &str, rows: &[&str]) -> String {
        let (body, size_cap_subquery) = self.body_sql(rows);

        // SQLite refuses to drop a column that a trigger cannot do without. So an outer query defines `OLD` and
        // `NEW` again, as rows of NULLs, and the name of a dropped column resolves to those.
        let fallback_rows = rows.iter().map(|row| self.fallback_row_sql(row)).collect::<Vec<_>>().join(", ");

        let payload = format!(
            "(SELECT (SELECT {} FROM {size_cap_subquery}) FROM {fallback_rows})",
            self.stream.payload_sql(operation, &body)
        );
        self.stream.append_event_sql(event_type, &self.event_key_sql(rows[0]), &payload)
    }

    fn fallback_row_sql(&self, row: &str) -> String {
        let null_columns: Vec<String> = self.columns.iter().map(|name| format!("NULL AS {}", quote(name))).collect();
        format!("(SELECT {}) AS {row}", null_columns.join(", "))
    }

    /// The expression for the encoded values of the stored row that `from_clause` finds, and calls `row`.
    pub(super) fn stored_row_sql(&self, row: &str, from_clause: &str) -> String {
        let (body, size_cap_subquery) = self.body_sql(&[row]);
        format!(
            "(SELECT (SELECT (SELECT {body} FROM {size_cap_subquery}) {from_clause}) FROM {})",
            self.fallback_row_sql(row)
        )
    }

    /// The expressions for the event key and the encoded values of the row `NEW`.
    pub(super) fn snapshot_row_sql(&self) -> String {
        let (body, size_cap_subquery) = self.body_sql(&["NEW"]);
        format!("{}, (SELECT CAST({body} AS BLOB) FROM {size_cap_subquery})", self.event_key_sql("NEW"))
    }

    /// The row of a VALUES list that holds one column of `row` (`OLD` or `NEW`), for [`encode_field_sql`]. In
    /// Debezium's format the value follows the column's declared type, and a second value is 1 for a boolean.
    fn value_row_sql(&self, row: &str, column_name: &str) -> String {
        // `+` keeps one column's affinity from being applied to the values of the others.
        let mut value = format!("+{row}.{}", quote(column_name));
        let column = self.table.columns.iter().find(|column| column.name == column_name);
        // The trigger must not depend on a collation that only the application has.
        if column.and_then(|column| column.collation.as_deref()).is_some_and(crate::catalog::is_application_collation) {
            value.push_str(" COLLATE BINARY");
        }
        if self.stream.declaration.format == ChangeFormat::Sqlite {
            return format!("({value})");
        }

        let declared_type = column.map_or_default(|column| column.declared.to_ascii_uppercase());
        if declared_type.starts_with("BOOL") || declared_type.replace(' ', "") == "TINYINT(1)" {
            let spellings = "WHEN 't' THEN 1 WHEN 'true' THEN 1 WHEN 'f' THEN 0 WHEN 'false' THEN 0";
            format!("(iif(typeof({value}) = 'integer', {value}, CASE lower({value}) {spellings} ELSE {value} END), 1)")
        } else if ["BLOB", "BINARY", "BYTEA"].iter().any(|word| declared_type.contains(word)) {
            format!("(CAST({value} AS BLOB), 0)")
        } else {
            format!("({value}, 0)")
        }
    }

    /// The expression for the column names and values of `rows`, and the subquery that it must select from.
    fn body_sql(&self, rows: &[&str]) -> (String, String) {
        let values: Vec<String> =
            rows.iter().flat_map(|row| self.columns.iter().map(|name| self.value_row_sql(row, name))).collect();
        let column_names: Vec<String> = self.columns.iter().copied().map(json_string).collect();
        let header = format!("{};{};", column_names.len(), column_names.join(";"));

        let bytes_per_char = if self.is_utf16 { 2 } else { 1 };
        let hex_width = 2 * bytes_per_char;
        let value_count = values.len();
        let values = values.join(", ");
        // Besides the values, a payload has the format's marker, the source's names, the header and each field's tag.
        // The two further fields are the time and the position.
        let overhead_bytes = bytes_per_char
            * (MAGIC.len()
                + self.stream.source_names_json().len()
                + header.len()
                + MAX_FIELD_CHARS * (value_count + 2));

        // `cap` is the size above which a value is left out: no limit if all fit, an equal share otherwise, and
        // negative if not even the names fit. Its subquery has no FROM, so SQLite does not copy it into each use.
        let available_bytes = format!(
            "(SELECT max({BYTES_MIN}, min(coalesce(max(CAST(value AS INTEGER)), {DEFAULT_MAX_PAYLOAD_BYTES}), {MAX_PAYLOAD_BYTES})) - {overhead_bytes} \
             FROM litepost_meta WHERE name = 'max_payload_bytes')"
        );
        let value_bytes = format!(
            "(SELECT total(CASE typeof(column1) WHEN 'text' THEN length(CAST(column1 AS BLOB)) WHEN 'blob' THEN {hex_width} * length(column1) END) \
             FROM (VALUES {values}))"
        );
        let size_cap_subquery = format!(
            "(SELECT iif({value_bytes} <= {available_bytes}, {MAX_PAYLOAD_BYTES}, {available_bytes} / {value_count} - 1) AS cap)"
        );

        let encode_field = encode_field_sql(self.stream.declaration.format, hex_width);
        let body = format!(
            "iif(cap < 0, '0;', {} || (SELECT group_concat({encode_field}, '') FROM (VALUES {values})))",
            literal(&header)
        );
        (body, size_cap_subquery)
    }

    fn event_key_sql(&self, row: &str) -> String {
        self.key_sql(&Vec::from_iter(self.quoted_key_columns().map(|column| format!("{row}.{column}"))))
    }

    /// The event's key: the value of a single key column, or a JSON array of several.
    pub(super) fn key_sql(&self, values: &[String]) -> String {
        match values {
            [value] if self.table.key_is_rowid => format!("CAST({value} AS TEXT)"),
            [value] => key_part_sql(value, ToOwned::to_owned),
            _ => {
                let quote_as_json =
                    |text: &str| format!(r#"'"' || replace(replace({text}, '\', '\\'), '"', '\"') || '"'"#);
                let parts: Vec<String> = values.iter().map(|value| key_part_sql(value, quote_as_json)).collect();
                format!("'[' || {} || ']'", parts.join(" || ',' || "))
            }
        }
    }
}

/// SQL for one value of an event's key. A key must be valid text that fits in a header, so anything else is written in
/// hex. `format_text` wraps the SQL for a value that is neither NULL nor a number.
fn key_part_sql(value: &str, format_text: impl Fn(&str) -> String) -> String {
    // Printable ASCII passes at once. Other text is checked for control characters and invalid encoding, one character
    // at a time. That takes quadratic time, so long text counts as unprintable.
    let is_printable = format!(
        "CASE WHEN typeof({value}) = 'blob' OR instr({value}, char(0)) THEN 0 WHEN {value} NOT GLOB '*[^ -~]*' THEN 1 \
         WHEN length({value}) <= {MAX_CHECKED_KEY_CHARS} THEN NOT EXISTS (WITH RECURSIVE litepost_at(i) AS \
         (SELECT 1 UNION ALL SELECT i + 1 FROM litepost_at WHERE i < length({value})) \
         SELECT 1 FROM (SELECT substr({value}, i, 1) AS c FROM litepost_at) WHERE c < ' ' OR c <> char(unicode(c))) END"
    );
    format!(
        "CASE typeof({value}) WHEN 'null' THEN 'null' WHEN 'integer' THEN CAST({value} AS TEXT) \
         WHEN 'real' THEN printf('%!.15g', {value}) ELSE {} END",
        format_text(&format!("CASE WHEN {is_printable} THEN {value} ELSE lower(hex({value})) END"))
    )
}

/// `text` as a JSON string without `;`, which ends a field of the payload.
fn json_string(text: &str) -> String {
    serde_json::Value::from(text).to_string().replace(';', "\\u003b")
}
