//! SQL as text: splits litepost's migrations into statements, and compares definitions regardless of formatting.

/// The statements of one of litepost's own scripts, without comments and final semicolons. Each column definition is on
/// one line, because drizzle-kit copies defaults into string literals.
pub(super) fn split_statements(script: &str) -> Vec<String> {
    let mut statements = Vec::new();
    let mut current = String::new();

    let lines = script.lines().map(|line| line.split_once("--").map_or(line, |(code, _)| code).trim_end());
    for line in lines.filter(|line| !line.is_empty()) {
        // One open parenthesis is the table's own.
        let continues_column =
            current.starts_with("CREATE TABLE") && current.matches('(').count() > current.matches(')').count() + 1;
        if continues_column {
            current.push(' ');
            current.push_str(line.trim_start());
        } else {
            current.push('\n');
            current.push_str(line);
        }
        current = current.trim_start().to_owned();

        // A trigger's body has semicolons of its own.
        let ends_statement = line.ends_with(';') && (line == "END;" || !current.starts_with("CREATE TRIGGER"));
        if ends_statement {
            current.pop();
            // The empty comment hides the constraint from drizzle-kit, which attaches it to every table of the database.
            // XORM, which Gitea uses, panics on a function call after an upper-case DEFAULT.
            let statement = std::mem::take(&mut current);
            statements.push(statement.replace(" CHECK (", " CHECK/**/(").replace(" DEFAULT (", " default ("));
        }
    }
    statements
}

/// The name of the object that one of litepost's own statements creates or drops.
pub(super) fn object_name<'a>(statement: &'a str, verb: &str) -> Option<&'a str> {
    statement.strip_prefix(verb)?.split_whitespace().nth(1)
}

/// Whether two definitions differ at most in comments, white space, case and the quoting of names.
#[cfg(feature = "rusqlite")]
pub(crate) fn is_equivalent(left: &str, right: &str) -> bool {
    left == right || tokenize(left) == tokenize(right)
}

/// Splits SQL into tokens, without comments. String literals stay as they are; the rest is unquoted and in lower case.
#[cfg(feature = "rusqlite")]
fn tokenize(sql: &str) -> Vec<String> {
    let mut tokens = Vec::new();
    let mut rest = sql.trim_start();
    let is_word_char = |c: char| c.is_alphanumeric() || c == '_';

    while let Some(first_char) = rest.chars().next() {
        let length_through = |opener_length: usize, terminator: &str| {
            rest[opener_length..]
                .find(terminator)
                .map_or(rest.len(), |offset| opener_length + offset + terminator.len())
        };
        let length = match first_char {
            '-' if rest.starts_with("--") => length_through(2, "\n"),
            '/' if rest.starts_with("/*") => length_through(2, "*/"),
            '\'' | '"' | '`' => length_through(1, &rest[..1]),
            '[' => length_through(1, "]"),
            _ if is_word_char(first_char) => rest.find(|c| !is_word_char(c)).unwrap_or(rest.len()),
            _ => first_char.len_utf8(),
        };

        let (token, after_token) = rest.split_at(length);
        if first_char == '\'' {
            tokens.push(token.to_owned());
        } else if !token.starts_with("--") && !token.starts_with("/*") {
            tokens.push(token.trim_matches(['"', '`', '[', ']']).to_ascii_lowercase());
        }

        // SQLite has only row triggers, so these words are optional.
        if tokens.last_chunk().is_some_and(|last: &[String; 3]| *last == ["for", "each", "row"]) {
            tokens.truncate(tokens.len() - 3);
        }
        rest = after_token.trim_start();
    }
    tokens
}
