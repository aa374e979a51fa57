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

const PREFIX: &str = "litepost_change_";

/// Below SQLite's default limit for the length of a row.
const PAYLOAD_BYTES_MAX: i64 = 900_000_000;
/// The longest field for a number, or for the length of a text.
const FIELD_CHARS_MAX: usize = 32;
/// A longer key that is not ASCII is written in hex, because checking its encoding takes quadratic time.
const CHECKED_CHARS_MAX: usize = 512;

/// The fields for the time and the position. They are stored so that a replayed dead letter keeps them.
const TIME_AND_POSITION: &str = "CAST((julianday('now') - 2440587.5) * 86400000.0 + 0.5 AS INTEGER) || ';' || \
    (SELECT coalesce(max(seq), 0) + 1 FROM litepost_outbox) || ';'";

/// The field for the value `column1`, where a byte of a BLOB takes `hex` bytes. In Debezium's format, `column2` marks a
/// boolean column. Twenty decimals are the only format that gives every REAL back.
fn field(format: ChangeFormat, hex: usize) -> String {
    let (integer, large_blob) = match format {
        ChangeFormat::Sqlite => ("'i'", "'u;'"),
        ChangeFormat::Debezium => ("iif(column2, '?', 'i')", "'U;'"),
    };
    format!(
        "CASE typeof(column1) WHEN 'null' THEN 'n;' WHEN 'integer' THEN {integer} || column1 || ';' \
         WHEN 'real' THEN printf('r%!.20e;', column1) WHEN 'text' THEN iif(length(CAST(column1 AS BLOB)) > cap, 'u;', \
         't' || length(CAST(column1 AS BLOB)) || ';' || column1) \
         ELSE iif({hex} * length(column1) > cap, {large_blob}, 'b' || hex(column1) || ';') END"
    )
}

/// The names of the triggers of the table whose name in lower case is `id`.
pub(super) fn names(id: &str) -> [String; 4] {
    ["insert", "update", "rekey", "delete"].map(|kind| format!("{PREFIX}{kind}_{id}"))
}

/// The reverse of [`names`].
pub(crate) fn id_of(trigger: &str) -> Option<&str> {
    Some(trigger.strip_prefix(PREFIX)?.split_once('_')?.1)
}

/// Where the events of a table go, and what they say about their source.
#[derive(Clone, Copy)]
pub(super) struct ChangeStream<'a> {
    pub(super) declaration: &'a CaptureDeclaration,
    pub(super) captured: &'a DeclaredTable,
}

impl ChangeStream<'_> {
    /// The statement that tells consumers that history may be missing. It has the form of Debezium's message events.
    pub(super) fn gap(&self, reason: &str) -> String {
        let members =
            format!(r#""prefix":"history_missing","content":"{}","reason":"{reason}""#, BASE64.encode(reason));
        self.notice("history.missing", &members)
    }

    /// The statement that tells consumers that every existing row has had an event after the position `since`.
    pub(super) fn snapshot_completed(&self, since: i64) -> String {
        let content = BASE64.encode(since.to_string());
        self.notice(
            "snapshot.completed",
            &format!(r#""prefix":"snapshot_completed","content":"{content}","since":{since}"#),
        )
    }

    /// The statement that appends a row of a snapshot. Its parameters are the values of [`CaptureTriggerBuilder::read`].
    pub(super) fn append_read(&self) -> String {
        self.append("row.read", "?1", &self.payload('r', "?2"))
    }

    fn notice(&self, kind: &str, members: &str) -> String {
        let topic = match self.declaration.format {
            ChangeFormat::Sqlite => self.topic(),
            // No table that can be captured has this name.
            ChangeFormat::Debezium => format!("{}.litepost_messages", self.declaration.app),
        };
        insert(&topic, kind, "NULL", &self.payload('m', &literal(&format!("{members};"))))
    }

    fn append(&self, kind: &str, key: &str, payload: &str) -> String {
        insert(&self.topic(), kind, key, payload)
    }

    fn topic(&self) -> String {
        self.captured.topic.clone().unwrap_or_else(|| format!("{}.{}", self.declaration.app, self.captured.name))
    }

    fn payload(&self, op: char, body: &str) -> String {
        format!("CAST('{MAGIC}{op};' || {TIME_AND_POSITION} || {} || {body} AS BLOB)", literal(&self.source()))
    }

    fn source(&self) -> String {
        let [name, database, table] =
            [self.declaration.app.as_str(), self.declaration.database.as_str(), self.captured.name.as_str()].map(json);
        format!(r#""name":{name},"db":{database},"table":{table};"#)
    }
}

fn insert(topic: &str, kind: &str, key: &str, payload: &str) -> String {
    let topic = literal(topic);
    format!("INSERT INTO litepost_outbox (topic, type, key, payload) VALUES ({topic}, '{kind}', {key}, {payload});")
}

pub(super) struct CaptureTriggerBuilder<'a> {
    pub(super) stream: ChangeStream<'a>,
    pub(super) table: &'a Table,
    pub(super) columns: &'a [&'a str],
    pub(super) is_utf16: bool,
}

impl CaptureTriggerBuilder<'_> {
    /// The `CREATE TRIGGER` statements, as SQLite stores them.
    pub(super) fn triggers(&self, id: &str) -> Vec<String> {
        let keys: Vec<String> = self.key_columns().collect();
        let same =
            |key: &String| format!("(OLD.{key} IS NEW.{key} COLLATE BINARY AND typeof(OLD.{key}) = typeof(NEW.{key}))");
        let same_key = keys.iter().map(same).collect::<Vec<_>>().join(" AND ");
        let rowid = if self.table.key_is_rowid { ", rowid, oid, _rowid_" } else { "" };
        let (created, deleted) = (self.event('c', "row.created", &["NEW"]), self.event('d', "row.deleted", &["OLD"]));
        let triggers = [
            ("INSERT".to_owned(), String::new(), created.clone()),
            ("UPDATE".to_owned(), format!(" WHEN {same_key}"), self.event('u', "row.updated", &["OLD", "NEW"])),
            (
                format!("UPDATE OF {}{rowid}", keys.join(", ")),
                format!(" WHEN NOT ({same_key})"),
                format!("{deleted} {created}"),
            ),
            ("DELETE".to_owned(), String::new(), deleted),
        ];
        let table = quote(&self.table.name);
        let create = |(name, (event, when, body)): (String, (String, String, String))| {
            format!("CREATE TRIGGER {} AFTER {event} ON {table}{when} BEGIN {body} END", quote(&name))
        };
        names(id).into_iter().zip(triggers).map(create).collect()
    }

    fn key_columns(&self) -> impl Iterator<Item = String> {
        self.table.key.iter().map(|column| quote(&self.table.columns[*column].name))
    }

    /// The statement that appends one event with the images of `rows`, which are `OLD`, `NEW` or both.
    fn event(&self, op: char, kind: &str, rows: &[&str]) -> String {
        let (body, cap) = self.body(rows);
        // SQLite refuses to drop a column that a trigger cannot do without. Once it is gone, its name resolves to these.
        let nulls = self.columns.iter().map(|name| format!("NULL AS {}", quote(name))).collect::<Vec<_>>().join(", ");
        let fallbacks = rows.iter().map(|row| format!("(SELECT {nulls}) AS {row}")).collect::<Vec<_>>().join(", ");
        let payload = format!("(SELECT (SELECT {} FROM {cap}) FROM {fallbacks})", self.stream.payload(op, &body));
        self.stream.append(kind, &self.key(rows[0]), &payload)
    }

    /// The expressions for the event key and the encoded values of the row `NEW`.
    pub(super) fn read(&self) -> String {
        let (body, cap) = self.body(&["NEW"]);
        format!("{}, (SELECT CAST({body} AS BLOB) FROM {cap})", self.key("NEW"))
    }

    /// One row of the list that [`field`] encodes.
    fn value(&self, row: &str, name: &str) -> String {
        // `+` keeps one column's affinity from being applied to the values of the others.
        let mut value = format!("+{row}.{}", quote(name));
        let column = self.table.columns.iter().find(|column| column.name == name);
        if column.and_then(|column| column.collation.as_deref()).is_some_and(crate::catalog::is_own_collation) {
            value.push_str(" COLLATE BINARY");
        }
        if self.stream.declaration.format == ChangeFormat::Sqlite {
            return format!("({value})");
        }
        let declared = column.map(|column| column.declared.to_ascii_uppercase()).unwrap_or_default();
        if declared.starts_with("BOOL") || declared.replace(' ', "") == "TINYINT(1)" {
            let words = "WHEN 't' THEN 1 WHEN 'true' THEN 1 WHEN 'f' THEN 0 WHEN 'false' THEN 0";
            format!("(iif(typeof({value}) = 'integer', {value}, CASE lower({value}) {words} ELSE {value} END), 1)")
        } else if ["BLOB", "BINARY", "BYTEA"].iter().any(|word| declared.contains(word)) {
            format!("(CAST({value} AS BLOB), 0)")
        } else {
            format!("({value}, 0)")
        }
    }

    /// The expression for the column names and values of `rows`, and the subquery that it must select from.
    fn body(&self, rows: &[&str]) -> (String, String) {
        let values: Vec<String> =
            rows.iter().flat_map(|row| self.columns.iter().map(|name| self.value(row, name))).collect();
        let names: Vec<String> = self.columns.iter().copied().map(json).collect();
        let header = format!("{};{};", names.len(), names.join(";"));
        let width = if self.is_utf16 { 2 } else { 1 };
        let (count, hex, values) = (values.len(), 2 * width, values.join(", "));
        let fixed = width * (MAGIC.len() + self.stream.source().len() + header.len() + FIELD_CHARS_MAX * (count + 2));

        // `cap` is the size above which a value is left out: the room if all fit, an equal share otherwise, and
        // negative if not even the names fit. Its subquery has no FROM, so SQLite does not copy it into each use.
        let room = format!(
            "(SELECT max({BYTES_MIN}, min(coalesce(max(CAST(value AS INTEGER)), {DEFAULT_MAX_PAYLOAD_BYTES}), {PAYLOAD_BYTES_MAX})) - {fixed} \
             FROM litepost_meta WHERE name = 'max_payload_bytes')"
        );
        let size = format!(
            "(SELECT total(CASE typeof(column1) WHEN 'text' THEN length(CAST(column1 AS BLOB)) WHEN 'blob' THEN {hex} * length(column1) END) \
             FROM (VALUES {values}))"
        );
        let cap = format!("(SELECT iif({size} <= {room}, {PAYLOAD_BYTES_MAX}, {room} / {count} - 1) AS cap)");
        let field = field(self.stream.declaration.format, hex);
        let body = format!(
            "iif(cap < 0, '0;', {} || (SELECT group_concat({field}, '') FROM (VALUES {values})))",
            literal(&header)
        );
        (body, cap)
    }

    /// The event's key: the value of a single key column, or a JSON array of several.
    fn key(&self, row: &str) -> String {
        let values: Vec<String> = self.key_columns().map(|column| format!("{row}.{column}")).collect();
        match values.as_slice() {
            [value] if self.table.key_is_rowid => format!("CAST({value} AS TEXT)"),
            [value] => key_part(value, ToOwned::to_owned),
            _ => {
                let string = |text: &str| format!(r#"'"' || replace(replace({text}, '\', '\\'), '"', '\"') || '"'"#);
                let parts: Vec<String> = values.iter().map(|value| key_part(value, string)).collect();
                format!("'[' || {} || ']'", parts.join(" || ',' || "))
            }
        }
    }
}

/// One value of a key. A key must be valid text that fits in a header, so anything else is written in hex.
fn key_part(value: &str, string: impl Fn(&str) -> String) -> String {
    let is_printable = format!(
        "CASE WHEN typeof({value}) = 'blob' OR instr({value}, char(0)) THEN 0 WHEN {value} NOT GLOB '*[^ -~]*' THEN 1 \
         WHEN length({value}) <= {CHECKED_CHARS_MAX} THEN NOT EXISTS (WITH RECURSIVE litepost_at(i) AS \
         (SELECT 1 UNION ALL SELECT i + 1 FROM litepost_at WHERE i < length({value})) \
         SELECT 1 FROM (SELECT substr({value}, i, 1) AS c FROM litepost_at) WHERE c < ' ' OR c <> char(unicode(c))) END"
    );
    format!(
        "CASE typeof({value}) WHEN 'null' THEN 'null' WHEN 'integer' THEN CAST({value} AS TEXT) \
         WHEN 'real' THEN printf('%!.15g', {value}) ELSE {} END",
        string(&format!("CASE WHEN {is_printable} THEN {value} ELSE lower(hex({value})) END"))
    )
}

/// `text` as a JSON string that can stand in a field.
fn json(text: &str) -> String {
    serde_json::Value::from(text).to_string().replace(';', "\\u003b")
}
