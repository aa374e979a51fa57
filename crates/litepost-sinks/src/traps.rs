//! Finds parts of expressions and templates that are valid, but rarely do what their author expects.

use litepost_sql::dialect::Dialect;
use litepost_sql::dialect::lexer::{Token, TokenKind, lex};

pub use crate::shared::template::placeholders_as_fallbacks;

/// Whether `expression` directly compares the result of `->>` with `'true'` or `'false'`. For a JSON boolean, that result is 1 or 0.
#[must_use]
pub fn compares_quoted_boolean(expression: &str) -> bool {
    let Ok(tokens) = lex(expression, Dialect::Sqlite) else { return false };
    let tokens: Vec<&Token<'_>> = tokens.iter().filter(|token| !token.is_blank()).collect();

    // Reduce the expression to a shape with one symbol per token: B is a quoted boolean, S another string, C a column,
    // F a function, and H the `headers` column. A header is a string, and a function's result is no direct comparison.
    let symbol_at = |index: usize| match tokens[index].kind {
        TokenKind::Text if matches!(tokens[index].text, "'true'" | "'false'") => "B",
        TokenKind::Text => "S",
        TokenKind::Word if tokens[index].is("is") => "=",
        TokenKind::Word if tokens[index].is("not") => "",
        TokenKind::Word if tokens[index].is("headers") => "H",
        TokenKind::Word if ["and", "or", "when", "then", "else", "where"].iter().any(|word| tokens[index].is(word)) => {
            " "
        }
        TokenKind::Word if tokens.get(index + 1).is_some_and(|next| next.text == "(") => "F",
        TokenKind::Word => "C",
        _ => tokens[index].text,
    };
    let shape: String = (0..tokens.len()).map(symbol_at).collect();

    // Simplify it: every test for equality becomes `=`, a `->` path is still a column, and the result of `->>` is V.
    let mut shape = shape.replace("==", "=").replace("!=", "=").replace("<>", "=");
    while shape.contains("C->S") {
        shape = shape.replace("C->S", "C");
    }
    let shape = shape.replace("C->>S", "V").replace("F(V)", "C").replace("(V)", "V");
    shape.contains("V=B") || shape.contains("B=V")
}

/// Whether `expression` calls `form_encode`.
#[must_use]
pub fn calls_form_encode(expression: &str) -> bool {
    lex(expression, Dialect::Sqlite).is_ok_and(|tokens| tokens.iter().any(|token| token.is("form_encode")))
}

/// Whether `expression` never names the column `location`.
#[must_use]
pub fn ignores_location(expression: &str) -> bool {
    let is_column = |token: &Token<'_>| {
        !token.is_blank() && token.text.trim_matches(['`', '[', ']']).eq_ignore_ascii_case("location")
    };
    lex(expression, Dialect::Sqlite).is_ok_and(|tokens| !tokens.iter().any(is_column))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_direct_comparison_with_a_quoted_boolean_is_found() {
        for (expression, is_found) in [
            ("payload ->> 'paid' = 'true'", true),
            ("type = 'a' AND (payload->>'$.a.b') <> 'false'", true),
            ("'true' == payload -> 'after' ->> 'paid'", true),
            ("response ->> 'ok' IS NOT 'true'", true),
            ("payload -> 'paid' = 'true'", false),
            ("payload ->> 'zip' = '10115'", false),
            ("payload ->> 'paid' = true", false),
            ("headers ->> 'paid' = 'true'", false),
            ("lower(payload ->> 'paid') = 'true'", false),
            ("key = 'payload ->> ''a'' = ''true'''", false),
        ] {
            assert_eq!(compares_quoted_boolean(expression), is_found, "{expression}");
        }
    }

    #[test]
    fn only_a_fallback_that_names_a_placeholder_is_found() {
        let find = |template| Vec::from_iter(placeholders_as_fallbacks(template));
        assert_eq!(find("/{key|id}/{payload.a|payload.b}/{type|id}"), ["id", "payload.b"]);
        assert_eq!(find("{key|id|none}"), ["id|none"]);
        for harmless in ["{key|none}", "{{key|id}}", "key|id", "{key|payload}"] {
            assert_eq!(find(harmless), [""; 0], "{harmless}");
        }
    }
}
