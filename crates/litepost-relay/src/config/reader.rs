//! TOML with places: the parsed file as a tree in which every key and value knows where it stands, `${…}` resolved.
//!
//! Made by `load.rs`, walked by the key tables of `keys.rs`. Invariant: reading never stops at a first problem;
//! what cannot be read is reported once and left out.

use std::sync::Arc;

use toml::de::{DeTable, DeValue};

use super::interpolate::{VariableResolver, resolve_text};
use super::problem::{ConfigProblem, Span, quoted};
use super::secret_source::SecretReference;

/// A value and its position in the file.
#[derive(Clone, Debug)]
pub(crate) struct TomlNode {
    /// Where; `None` when the configuration was built in code.
    pub(crate) span: Option<Span>,
    /// What.
    pub(crate) value: TomlValue,
    /// Whether the text came out of a `${…}`: then it is never shown, and may stand for a number or a bool.
    pub(crate) resolved: bool,
    /// How to read the text again, when it came from a file or a command.
    pub(crate) reference: Option<Arc<SecretReference>>,
    /// The values that were inserted into the text, each with the reference that it replaced.
    pub(crate) inserted: Vec<(String, String)>,
    /// The text as it is in the file, if it had anything to resolve.
    pub(crate) written: Option<String>,
}

#[derive(Clone, Debug)]
pub(crate) enum TomlValue {
    /// Text.
    Text(String),
    /// A whole number.
    Integer(i64),
    /// A fraction.
    Float(f64),
    /// True or false.
    Bool(bool),
    /// A date or time, as written.
    Datetime(String),
    /// A list.
    Array(Vec<TomlNode>),
    /// A table, in the order of the file.
    Table(Vec<TomlEntry>),
}

#[derive(Clone, Debug)]
pub(crate) struct TomlEntry {
    /// The key.
    pub(crate) key: String,
    /// The key's position in the file.
    pub(crate) key_span: Option<Span>,
    /// The value; `None` when it was reported as unreadable already.
    pub(crate) node: Option<TomlNode>,
}

impl TomlNode {
    /// The entries, when this is a table.
    pub(crate) fn entries(&self) -> Option<&[TomlEntry]> {
        match &self.value {
            TomlValue::Table(entries) => Some(entries),
            _ => None,
        }
    }

    /// As a plain TOML value, for a sink's `connection`.
    pub(crate) fn to_toml(&self) -> toml::Value {
        match &self.value {
            TomlValue::Text(text) => toml::Value::String(text.clone()),
            TomlValue::Integer(number) => toml::Value::Integer(*number),
            TomlValue::Float(number) => toml::Value::Float(*number),
            TomlValue::Bool(word) => toml::Value::Boolean(*word),
            TomlValue::Datetime(text) => {
                text.parse().map_or_else(|_| toml::Value::String(text.clone()), toml::Value::Datetime)
            }
            TomlValue::Array(items) => toml::Value::Array(items.iter().map(Self::to_toml).collect()),
            TomlValue::Table(entries) => toml::Value::Table(table_of(entries)),
        }
    }
}

/// Entries as a plain TOML table.
pub(crate) fn table_of(entries: &[TomlEntry]) -> toml::Table {
    entries.iter().filter_map(|entry| Some((entry.key.clone(), entry.node.as_ref()?.to_toml()))).collect()
}

/// Parses `text`; every syntax error and every unresolvable `${…}` goes to `problems`.
pub(crate) fn parse(text: &str, resolver: &mut VariableResolver<'_>, problems: &mut Vec<ConfigProblem>) -> TomlNode {
    let (table, errors) = DeTable::parse_recoverable(text);
    let mut last_duplicate: Option<usize> = None;
    let mut last_line: Option<usize> = None;
    for error in errors {
        let (message, span) = (error.message().replace('\n', ": "), error.span());
        if message == "duplicate key" {
            let at = span.as_ref().map_or(0, |span| span.start);
            // A table that is given twice has all its keys twice: once is enough said.
            if last_duplicate.is_some_and(|last| !text.get(last..at).unwrap_or("[").contains("\n[")) {
                continue;
            }
            last_duplicate = Some(at);
            let key = span.clone().and_then(|span| text.get(span)).unwrap_or_default();
            problems.push(
                ConfigProblem::error("", format!("duplicate key {}", quoted(key)))
                    .at(span)
                    .label("already defined")
                    .hint("define each key and table only once"),
            );
            continue;
        }
        // What follows on the same line is a consequence, as a rule.
        let line = span.as_ref().and_then(|span| text.get(..span.start)).map(|before| before.matches('\n').count());
        if line.is_some() && line == last_line {
            continue;
        }
        last_line = line;
        let is_odd_space = |c: &char| !c.is_ascii() && (c.is_whitespace() || *c == '\u{200b}');
        let space = line.and_then(|line| text.lines().nth(line)?.chars().find(is_odd_space));
        let problem = ConfigProblem::error("", message).at(span).label("not valid TOML");
        problems.push(match space.map(u32::from) {
            Some(code) => problem.hint(format!("the line has the invisible character U+{code:04X}; use a plain space")),
            None => problem,
        });
    }
    let mut convert = TomlConverter { resolver, problems };
    let entries = convert.table(table.get_ref(), "", false);
    TomlNode {
        span: Some(table.span()),
        value: TomlValue::Table(entries),
        resolved: false,
        reference: None,
        inserted: Vec::new(),
        written: None,
    }
}

/// The same tree from values made in code: nothing to resolve, no places.
pub(crate) fn from_toml(value: &toml::Value) -> TomlNode {
    let value = match value {
        toml::Value::String(text) => TomlValue::Text(text.clone()),
        toml::Value::Integer(number) => TomlValue::Integer(*number),
        toml::Value::Float(number) => TomlValue::Float(*number),
        toml::Value::Boolean(word) => TomlValue::Bool(*word),
        toml::Value::Datetime(time) => TomlValue::Datetime(time.to_string()),
        toml::Value::Array(items) => TomlValue::Array(items.iter().map(from_toml).collect()),
        toml::Value::Table(table) => TomlValue::Table(
            table
                .iter()
                .map(|(key, value)| TomlEntry { key: key.clone(), key_span: None, node: Some(from_toml(value)) })
                .collect(),
        ),
    };
    TomlNode { span: None, value, resolved: false, reference: None, inserted: Vec::new(), written: None }
}

struct TomlConverter<'a, 'r> {
    resolver: &'a mut VariableResolver<'r>,
    problems: &'a mut Vec<ConfigProblem>,
}

impl TomlConverter<'_, '_> {
    fn table(&mut self, table: &DeTable<'_>, path: &str, connection: bool) -> Vec<TomlEntry> {
        let mut entries: Vec<TomlEntry> = table
            .iter()
            .map(|(key, value)| {
                let name = key.get_ref().to_string();
                let path = join(path, &name);
                let connection = connection || keeps_secrets(&path);
                TomlEntry {
                    node: self.value(value.get_ref(), value.span(), &path, connection),
                    key: name,
                    key_span: Some(key.span()),
                }
            })
            .collect();
        entries.sort_by_key(|entry| entry.key_span.as_ref().map(|span| span.start));
        entries
    }

    fn value(&mut self, value: &DeValue<'_>, span: Span, path: &str, connection: bool) -> Option<TomlNode> {
        let (mut resolved, mut reference, first_mask) = (false, None, self.resolver.masks.len());
        let text = value.as_str();
        let value = match value {
            DeValue::String(text) => match resolve_text(text, path, connection, self.resolver) {
                Ok((value, changed)) => {
                    resolved = changed;
                    reference = SecretReference::of(text, path, self.resolver, first_mask);
                    TomlValue::Text(value)
                }
                Err(fault) => {
                    self.problems.push(fault.into_problem(path, span));
                    return None;
                }
            },
            DeValue::Integer(number) => {
                if let Ok(number) = i64::from_str_radix(number.as_str(), number.radix()) {
                    TomlValue::Integer(number)
                } else {
                    let message = format!("the number at {path:?} does not fit in 64 bits");
                    self.problems.push(ConfigProblem::error(path, message).at(Some(span)).label("too large"));
                    return None;
                }
            }
            DeValue::Float(number) => TomlValue::Float(number.as_str().parse().unwrap_or(f64::NAN)),
            DeValue::Boolean(word) => TomlValue::Bool(*word),
            DeValue::Datetime(time) => TomlValue::Datetime(time.to_string()),
            DeValue::Array(items) => TomlValue::Array(
                items
                    .iter()
                    .enumerate()
                    .filter_map(|(at, item)| {
                        self.value(item.get_ref(), item.span(), &format!("{path}[{at}]"), connection)
                    })
                    .collect(),
            ),
            DeValue::Table(table) => TomlValue::Table(self.table(table, path, connection)),
        };
        let inserted = if resolved { self.resolver.masks[first_mask..].to_vec() } else { Vec::new() };
        Some(TomlNode {
            span: Some(span),
            value,
            resolved,
            reference,
            inserted,
            written: text.filter(|_| resolved).map(str::to_owned),
        })
    }
}

/// `app.shop` and `sink` make `app.shop.sink`; a key that is no bare word is quoted.
pub(crate) fn join(path: &str, key: &str) -> String {
    let bare = !key.is_empty() && key.chars().all(|c| c.is_ascii_alphanumeric() || c == '_' || c == '-');
    let key = if bare { key.to_owned() } else { quoted(key) };
    if path.is_empty() { key } else { format!("{path}.{key}") }
}

/// Whether secrets live there: `app.N.sink.S.connection` and `admin`, and below, and a sink's expressions.
fn keeps_secrets(path: &str) -> bool {
    let is_expression = matches!(path.splitn(6, '.').collect::<Vec<_>>()[..], ["app", _, "sink", _, "where" | "body"]);
    path.ends_with(".connection") || path == "admin" || is_expression
}

/// The nearest of `known` to `word`, when it is near enough to be a slip.
pub(crate) fn nearest<'a>(word: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let word = word.to_lowercase();
    known
        .map(|candidate| (strsim::damerau_levenshtein(&word, candidate), candidate))
        .filter(|(distance, candidate)| {
            *distance <= candidate.len().max(word.len()) / 3 || strsim::jaro_winkler(&word, candidate) > 0.88
        })
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, candidate)| candidate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slip_finds_its_key_and_nonsense_finds_none() {
        let keys = ["batch_size", "flush_interval", "topics", "type", "max_attempts"];
        let near = |word| nearest(word, keys.into_iter());
        assert_eq!(near("batchsize"), Some("batch_size"));
        assert_eq!(near("bacth_size"), Some("batch_size"));
        assert_eq!(near("topic"), Some("topics"));
        assert_eq!(near("Type"), Some("type"));
        assert_eq!(near("max_attemps"), Some("max_attempts"));
        assert_eq!(near("frobnicate"), None);
        assert_eq!(near(""), None);
    }
}
