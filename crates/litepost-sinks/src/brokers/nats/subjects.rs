//! Subjects with wildcards.

use crate::shared::template::NameTemplate;

/// The subjects that a template can have: a token with a value in it is any token.
pub(super) fn wildcard(subject: &NameTemplate) -> String {
    // A control character stands in no subject, so it marks the values.
    const MARK: &str = "\u{1}";
    let tokens = subject.with_every_value(MARK);
    let tokens: Vec<&str> = tokens.split('.').map(|token| if token.contains(MARK) { "*" } else { token }).collect();
    tokens.join(".")
}

/// Whether some subject matches both `ours`, which may contain `*`, and the stream's filter `bound`.
pub(super) fn overlap(ours: &str, bound: &str) -> bool {
    let (mut ours, mut bound) = (ours.split('.'), bound.split('.'));
    loop {
        match (ours.next(), bound.next()) {
            (None, None) | (Some(_), Some(">")) => return true,
            (Some(a), Some(b)) if a == b || a == "*" || b == "*" => {}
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
            assert!(overlap(ours, bound), "{ours} {bound}");
        }
        for (ours, bound) in [("a.b", "a"), ("a", "a.>"), ("a.*", "b.>"), ("a.b.c", "a.*")] {
            assert!(!overlap(ours, bound), "{ours} {bound}");
        }
    }

    #[test]
    fn a_template_names_the_subjects_of_its_stream() {
        for (template, subjects) in [("{topic}", "*"), ("a.b", "a.b"), ("a.x-{key}.{type|t}.z", "a.*.*.z")] {
            let template = NameTemplate::compile(template, &super::super::SUBJECT).unwrap();
            assert_eq!(wildcard(&template), subjects);
        }
    }
}
