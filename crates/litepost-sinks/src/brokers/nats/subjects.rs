//! Subjects with wildcards.

use crate::shared::template::NameTemplate;

/// The pattern of all subjects that a template can produce: each token that has a placeholder becomes `*`.
pub(super) fn wildcard_pattern(subject: &NameTemplate) -> String {
    // No subject contains a control character, so one can mark the placeholders.
    const PLACEHOLDER_MARK: &str = "\u{1}";

    let marked_subject = subject.with_every_value(PLACEHOLDER_MARK);
    let tokens: Vec<&str> =
        marked_subject.split('.').map(|token| if token.contains(PLACEHOLDER_MARK) { "*" } else { token }).collect();
    tokens.join(".")
}

/// Whether some subject matches both `subject`, which may contain `*`, and the stream's `filter`.
pub(super) fn subjects_overlap(subject: &str, filter: &str) -> bool {
    let mut subject_tokens = subject.split('.');
    let mut filter_tokens = filter.split('.');

    // `*` matches one token, and `>` all remaining ones.
    loop {
        match (subject_tokens.next(), filter_tokens.next()) {
            (None, None) | (Some(_), Some(">")) => return true,
            (Some(token), Some(filter_token)) if token == filter_token || token == "*" || filter_token == "*" => {}
            _ => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subjects_are_compared_token_by_token() {
        for (ours, bound) in [("a.b", "a.b"), ("a.b", "a.*"), ("a.b.c", "a.>"), ("*.b", "a.*"), ("a", ">")] {
            assert!(subjects_overlap(ours, bound), "{ours} {bound}");
        }
        for (ours, bound) in [("a.b", "a"), ("a", "a.>"), ("a.*", "b.>"), ("a.b.c", "a.*")] {
            assert!(!subjects_overlap(ours, bound), "{ours} {bound}");
        }
    }

    #[test]
    fn a_template_names_the_subjects_of_its_stream() {
        for (template, subjects) in [("{topic}", "*"), ("a.b", "a.b"), ("a.x-{key}.{type|t}.z", "a.*.*.z")] {
            let template = NameTemplate::compile(template, &super::super::SUBJECT).unwrap();
            assert_eq!(wildcard_pattern(&template), subjects);
        }
    }
}
