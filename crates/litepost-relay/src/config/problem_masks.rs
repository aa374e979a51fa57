//! Keeps the values of variables, and the secrets of a `connection`, out of the configuration's problems.
//!
//! A mask is a value and its replacement. Invariants: a replacement is not masked again; a problem of a `connection` is
//! masked with that connection's values only.

use std::cmp::Reverse;

use litepost_connect::mask::{HIDDEN, can_occur_by_chance};

use super::masked;
use super::problem::ConfigProblem;
use super::reader::{TomlEntry, TomlNode, TomlValue, join};

type Mask = (String, String);

/// A shorter value would match everywhere.
const VALUE_BYTES_MIN: usize = 3;

/// Masks what a destination's type has said about its settings.
pub(super) fn mask_connection_error(message: &str, connection: &[TomlEntry]) -> String {
    let mut substitutions = Vec::new();
    for node in connection.iter().filter_map(|entry| entry.node.as_ref()) {
        collect_substitutions(node, &mut substitutions);
    }
    let mut literals = Vec::new();
    masked::literals(connection, "target.connection", false, &mut literals);

    // A replacement is the text in the file, which can hold a secret itself: a default, or a password beside a variable.
    let hidden_values: Vec<Mask> =
        substitutions.iter().chain(&literals).map(|(value, _)| (value.clone(), HIDDEN.to_owned())).collect();
    for (_, replacement) in &mut substitutions {
        *replacement = mask(replacement, &hidden_values);
    }

    mask(message, &[substitutions, literals].concat())
}

/// Masks the values of the keys that `problem` concerns. `file_masks` are those of the whole file.
pub(super) fn mask_problem(problem: &mut ConfigProblem, root: &TomlNode, file_masks: &[Mask]) {
    let connection_key = problem.key.match_indices(".connection").find_map(|(start, name)| {
        let (key, rest) = problem.key.split_at(start + name.len());
        (rest.is_empty() || rest.starts_with('.')).then_some(key)
    });
    let mut masks = Vec::new();
    collect_concerned_substitutions(root, "", connection_key.unwrap_or(&problem.key), problem, &mut masks);

    // Other problems may quote any key. But a word such as "true" is more likely to be the message's own, and a default
    // is not hidden by its replacement.
    if connection_key.is_none() {
        let is_distinctive = |(value, replacement): &&Mask| !can_occur_by_chance(value) && !replacement.contains(value);
        masks.extend(file_masks.iter().filter(is_distinctive).cloned());
    }

    // A key holds no variable.
    let text = problem.message.strip_prefix(&problem.key).unwrap_or(&problem.message);
    let key = &problem.message[..problem.message.len() - text.len()];
    problem.message = format!("{key}{}", mask(text, &masks));
}

/// Collects the substitutions below `key`, and at the places that `problem` points to. `path` is the key of `node`.
fn collect_concerned_substitutions(
    node: &TomlNode,
    path: &str,
    key: &str,
    problem: &ConfigProblem,
    masks: &mut Vec<Mask>,
) {
    let has_key = key.strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with('['));
    let mut spans = problem.span.iter().chain(problem.also.iter().map(|(span, _)| span));
    if has_key || spans.any(|span| node.span.as_ref() == Some(span)) {
        return collect_substitutions(node, masks);
    }

    match &node.value {
        TomlValue::Array(items) => {
            for item in items {
                collect_concerned_substitutions(item, path, key, problem, masks);
            }
        }
        TomlValue::Table(entries) => {
            for (name, child) in entries.iter().filter_map(|entry| Some((&entry.key, entry.node.as_ref()?))) {
                collect_concerned_substitutions(child, &join(path, name), key, problem, masks);
            }
        }
        _ => {}
    }
}

/// Collects the values that were inserted into `node`, at any depth.
fn collect_substitutions(node: &TomlNode, masks: &mut Vec<Mask>) {
    match &node.value {
        TomlValue::Array(items) => items.iter().for_each(|item| collect_substitutions(item, masks)),
        TomlValue::Table(entries) => {
            let children = entries.iter().filter_map(|entry| entry.node.as_ref());
            children.for_each(|child| collect_substitutions(child, masks));
        }
        _ => masks.extend_from_slice(&node.inserted),
    }
}

/// Replaces the values in `message`, also where a library has escaped them for its quotes.
fn mask(message: &str, masks: &[Mask]) -> String {
    let mut ordered_masks = Vec::new();
    for (value, replacement) in masks.iter().filter(|(value, _)| value.len() >= VALUE_BYTES_MIN) {
        let quoted = format!("{value:?}");
        ordered_masks.push((value.clone(), replacement));
        ordered_masks.push((quoted[1..quoted.len() - 1].to_owned(), replacement));
    }
    // The longest first: a password may contain a user's name.
    ordered_masks.sort_by_key(|(value, _)| Reverse(value.len()));

    // Each piece is a part of the message that is not masked yet, and the replacement that follows it.
    let mut pieces = vec![(message, "")];
    for (value, replacement) in ordered_masks.iter().filter(|(value, _)| message.contains(value)) {
        for (mut text, next_replacement) in std::mem::take(&mut pieces) {
            while let Some((before, after)) = text.split_once(value) {
                pieces.push((before, replacement));
                text = after;
            }
            pieces.push((text, next_replacement));
        }
    }
    pieces.into_iter().flat_map(<[&str; 2]>::from).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_never_stands_in_a_message() {
        let masks = vec![("hunter22".to_owned(), "${PASS}".to_owned()), ("hunt".to_owned(), "${USER}".to_owned())];
        assert_eq!(mask("login as hunt:hunter22 failed", &masks), "login as ${USER}:${PASS} failed");
    }

    #[test]
    fn a_replacement_is_not_masked_again() {
        let masks = [("true", "${A:-true}"), ("true", "${B:-true}"), ("A:-", "***")];
        let masks = masks.map(|(value, replacement)| (value.to_owned(), replacement.to_owned()));
        assert_eq!(mask("true, true", &masks), "${A:-true}, ${A:-true}");
    }
}
