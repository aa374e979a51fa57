//! A sink's `where` and `body`.
//!
//! Some APIs take their token in the body, so the variables in an expression are secrets, like those of `connection`.

use std::fmt;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use litepost_connect::mask::{self, SecretMasks};
use litepost_sinks::expression::{self, EventExpression};

use super::connection::BuiltDestination;
use super::keys::{ConfiguredValue, ExpressionKeys};
use super::problem::ConfigProblem;
use super::reader::{TomlEntry, TomlNode, TomlValue};
use super::values::ValueKind;

/// The text of a SQLite expression. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct ExpressionText {
    text: String,
    /// See [`TomlNode::inserted`].
    substitutions: Vec<(String, String)>,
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
        Ok(Self { text: String::read(node)?, substitutions: node.inserted.clone() })
    }

    fn describe() -> String {
        "a SQLite expression".into()
    }
}

/// Adds `where` and `body`, if either is set, to a destination. They also go into its fingerprint, by which a reload
/// detects changed settings.
pub(super) fn apply(
    built: &mut BuiltDestination,
    destination: &Arc<str>,
    keys: &ExpressionKeys,
    problems: &mut Vec<ConfigProblem>,
) {
    let settings = [&keys.r#where, &keys.body].map(Option::as_ref);
    if settings == [None, None] {
        return;
    }

    let expression_texts = settings.map(|setting| setting.map(|setting| &setting.value));
    let mut hasher = DefaultHasher::new();
    (built.fingerprint, expression_texts).hash(&mut hasher);

    let [condition, body] = settings.map(|setting| compile_expression(destination, setting?, problems));
    let transform = expression::transform(Arc::clone(&built.factory), Arc::clone(destination), condition, body);
    built.settings.transform = Some(transform);
    built.fingerprint = hasher.finish();
}

/// Registers the expression's secrets for masking, and compiles it. `None` if a problem was reported.
fn compile_expression(
    destination: &str,
    setting: &ConfiguredValue<ExpressionText>,
    problems: &mut Vec<ConfigProblem>,
) -> Option<EventExpression> {
    let ExpressionText { text, substitutions } = &setting.value;
    let mut secrets = SecretMasks::default();
    super::conceal::collect_text_secrets(&setting.key, text, substitutions, &mut secrets);
    mask::register(destination, secrets.clone());

    let report_error = |reason: String| {
        mask_substituted_words(text, substitutions, &mut secrets);
        let hint =
            format!("write one SQLite expression over the columns {}", EventExpression::column_names().join(", "));
        let message = format!("{}: {}", setting.key, secrets.mask(&reason));
        problems.push(setting.error(message).label("this expression").hint(hint));
    };
    EventExpression::new(text).map_err(report_error).ok()
}

/// Masks each word of the values that were inserted into `text`, because SQLite's error quotes a single token. A value
/// that is the whole expression is left out.
fn mask_substituted_words(text: &str, substitutions: &[(String, String)], secrets: &mut SecretMasks) {
    let words =
        substitutions.iter().filter(|(value, _)| value != text).flat_map(|(value, _)| value.split(is_separator));
    words.for_each(|word| secrets.add(word, mask::HIDDEN));
}

/// Masks the variables of a webhook's `when` and `delivered_if` in an error about its connection.
pub(super) fn mask_error(connection: &[TomlEntry], message: &str) -> String {
    fn collect_expression_secrets(entries: &[TomlEntry], in_expression: bool, secrets: &mut SecretMasks) {
        for (key, node) in entries.iter().filter_map(|entry| Some((&entry.key, entry.node.as_ref()?))) {
            let is_expression = in_expression || key == "when" || key == "delivered_if";
            match &node.value {
                TomlValue::Text(text) if is_expression => {
                    let substitutions = &node.inserted;
                    super::conceal::collect_text_secrets(key, text, substitutions, secrets);
                    mask_substituted_words(text, substitutions, secrets);
                }
                TomlValue::Table(entries) => collect_expression_secrets(entries, is_expression, secrets),
                TomlValue::Array(items) => {
                    let in_expression = false;
                    for entries in items.iter().filter_map(TomlNode::entries) {
                        collect_expression_secrets(entries, in_expression, secrets);
                    }
                }
                _ => {}
            }
        }
    }

    let mut secrets = SecretMasks::default();
    let in_expression = false;
    collect_expression_secrets(connection, in_expression, &mut secrets);
    secrets.mask(message)
}

fn is_separator(character: char) -> bool {
    !character.is_alphanumeric() && character != '_'
}
