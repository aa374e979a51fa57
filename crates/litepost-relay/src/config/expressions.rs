//! A sink's `where` and `body`.
//!
//! Some APIs take their token in the body, so the variables in an expression are secrets, like those of `connection`.

use std::fmt;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use litepost_connect::mask::{self, SecretMasks};
use litepost_sinks::expression::{self, EventExpression};

use super::keys::{ConfiguredValue, ExpressionKeys};
use super::problem::ConfigProblem;
use super::reader::{TomlEntry, TomlNode, TomlValue};
use super::values::ValueKind;
use crate::sink::SinkFactory;

/// The text of a SQLite expression. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct ExpressionText {
    text: String,
    /// See [`TomlNode::inserted`].
    inserted: Vec<(String, String)>,
}

impl ExpressionText {
    pub(super) fn text(&self) -> &str {
        &self.text
    }
}

impl fmt::Debug for ExpressionText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ExpressionText").finish_non_exhaustive()
    }
}

impl ValueKind for ExpressionText {
    fn read(node: &TomlNode) -> Result<Self, String> {
        Ok(Self { text: String::read(node)?, inserted: node.inserted.clone() })
    }

    fn describe() -> String {
        "a SQLite expression".into()
    }
}

/// Adds the expressions, if there are any, to a factory and its fingerprint.
pub(super) fn apply(
    (factory, fingerprint): (Arc<dyn SinkFactory>, u64),
    destination: &Arc<str>,
    keys: &ExpressionKeys,
    problems: &mut Vec<ConfigProblem>,
) -> (Arc<dyn SinkFactory>, u64) {
    let given = [&keys.r#where, &keys.body].map(Option::as_ref);
    if given == [None, None] {
        return (factory, fingerprint);
    }
    let mut hasher = DefaultHasher::new();
    (fingerprint, given.map(|given| given.map(|given| &given.value))).hash(&mut hasher);
    let [condition, body] = given.map(|given| compile(destination, given?, problems));
    (expression::attach(factory, Arc::clone(destination), condition, body), hasher.finish())
}

fn compile(
    destination: &str,
    given: &ConfiguredValue<ExpressionText>,
    problems: &mut Vec<ConfigProblem>,
) -> Option<EventExpression> {
    let (ExpressionText { text, inserted }, mut secrets) = (&given.value, SecretMasks::default());
    super::conceal::add_text(&given.key, text, inserted, &mut secrets);
    mask::register(destination, secrets.clone());
    let report = |why: String| {
        add_words(text, inserted, &mut secrets);
        let hint =
            format!("write one SQLite expression over the columns {}", EventExpression::column_names().join(", "));
        problems
            .push(given.error(format!("{}: {}", given.key, secrets.mask(&why))).label("this expression").hint(hint));
    };
    EventExpression::new(text).map_err(report).ok()
}

/// SQLite's error quotes a single token, which may be any word of an inserted value.
fn add_words(text: &str, inserted: &[(String, String)], secrets: &mut SecretMasks) {
    let words = inserted.iter().filter(|(value, _)| value != text).flat_map(|(value, _)| value.split(is_separator));
    words.for_each(|word| secrets.add(word, mask::HIDDEN));
}

/// Masks the variables of a webhook's `when` and `delivered_if` in an error about its connection.
pub(super) fn mask_error(connection: &[TomlEntry], message: &str) -> String {
    fn add(entries: &[TomlEntry], in_expression: bool, secrets: &mut SecretMasks) {
        for (key, node) in entries.iter().filter_map(|entry| Some((&entry.key, entry.node.as_ref()?))) {
            let is_expression = in_expression || key == "when" || key == "delivered_if";
            match &node.value {
                TomlValue::Text(text) if is_expression => {
                    super::conceal::add_text(key, text, &node.inserted, secrets);
                    add_words(text, &node.inserted, secrets);
                }
                TomlValue::Table(entries) => add(entries, is_expression, secrets),
                TomlValue::Array(items) => {
                    items.iter().filter_map(TomlNode::entries).for_each(|entries| add(entries, false, secrets));
                }
                _ => {}
            }
        }
    }
    let mut secrets = SecretMasks::default();
    add(connection, false, &mut secrets);
    secrets.mask(message)
}

fn is_separator(c: char) -> bool {
    !c.is_alphanumeric() && c != '_'
}
