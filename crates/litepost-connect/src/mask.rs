//! Replaces known secrets in text that a server, a driver or a child process wrote.
//!
//! A value is secret because of where it came from, whatever its length. Invariant: `Debug` shows no value.

use std::collections::BTreeMap;
use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use parking_lot::RwLock;

use crate::uri::decoded;

/// The replacement of a secret that has no name.
pub const HIDDEN: &str = "***";
/// This many leading bytes of a secret are masked without the rest, because the text may have been cut.
const PREFIX_BYTES_MIN: usize = 16;
/// The values that a destination keeps; the oldest of a long series of rotations are dropped.
const SECRETS_MAX: usize = 1_000;

static MASKS_BY_DESTINATION: RwLock<BTreeMap<String, SecretMasks>> = RwLock::new(BTreeMap::new());

/// Adds to the secrets of a destination. The earlier ones stay, because open connections still use them.
pub fn register(destination: &str, mut secrets: SecretMasks) {
    let mut registry = MASKS_BY_DESTINATION.write();

    // The longest match wins, so these stay intact if a variable holds one of their words: commands in hints need them.
    for protected_text in [destination, "`litepost "] {
        secrets.add_exact(protected_text, protected_text);
    }

    // The earlier secrets come last, so the limit drops the oldest and never a new one.
    let max_entries = SECRETS_MAX.max(secrets.entries.len());
    let earlier_secrets = registry.remove(destination).unwrap_or_default();
    for (value, replacement) in earlier_secrets.entries {
        secrets.add_exact(&value, &replacement);
    }
    secrets.entries.truncate(max_entries);
    registry.insert(destination.to_owned(), secrets);
}

/// `text` without the registered secrets of `destination`.
#[must_use]
pub fn apply(destination: &str, text: &str) -> String {
    let registry = MASKS_BY_DESTINATION.read();
    registry.get(destination).map_or_else(|| text.to_owned(), |secrets| secrets.mask(text))
}

/// Secret values, each with its replacement.
#[derive(Clone, Default)]
pub struct SecretMasks {
    entries: Vec<(String, String)>,
}

impl fmt::Debug for SecretMasks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Secrets({})", self.entries.len())
    }
}

impl SecretMasks {
    /// Whether there is nothing to mask.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Adds `value` as it is, unless it is blank or already there.
    fn add_exact(&mut self, value: &str, replacement: &str) {
        if !value.trim().is_empty() && self.entries.iter().all(|(existing_value, _)| existing_value != value) {
            self.entries.push((value.to_owned(), replacement.to_owned()));
        }
    }

    /// Adds all values of `others`.
    pub fn extend(&mut self, others: &Self) {
        others.entries.iter().for_each(|(value, replacement)| self.add_exact(value, replacement));
    }

    /// Adds a value, which may be percent-encoded or the value of an `Authorization` header. Its first replacement applies.
    pub fn add(&mut self, value: &str, replacement: &str) {
        self.add_exact(value.trim(), replacement);
        self.add_exact(&decoded(value.trim()), replacement);

        let Some((scheme, credentials)) = value.trim().split_once(' ') else { return };
        if ["basic", "bearer", "token"].contains(&&*scheme.to_ascii_lowercase()) {
            self.add_exact(credentials, replacement);

            // Basic credentials are `user:password` in Base64. Without a password, the user is the secret.
            let login = STANDARD_NO_PAD.decode(credentials.trim_end_matches('=')).unwrap_or_default();
            let login = std::str::from_utf8(&login).ok().and_then(|login| login.split_once(':'));
            let secret = login.map_or("", |(user, password)| if password.is_empty() { user } else { password });
            self.add_exact(secret, replacement);
        }
    }

    /// Adds a value that was inserted into `text`, and the word that it has become part of there.
    pub fn add_within(&mut self, text: &str, value: &str, replacement: &str) {
        self.add(value, replacement);

        // A value that can occur by chance is masked only where it stands alone, so its word needs a mask of its own.
        for (offset, _) in text.match_indices(value).filter(|_| can_occur_by_chance(value) && !value.is_empty()) {
            let word_start = text[..offset].trim_end_matches(is_word_char).len();
            let word_end = text.len() - text[offset + value.len()..].trim_start_matches(is_word_char).len();
            self.add_exact(&text[word_start..word_end], HIDDEN);
        }
    }

    /// Adds the credentials of the URLs in `text`, also as Basic authentication sends them. The URLs may be malformed.
    pub fn add_logins(&mut self, text: &str) {
        for url in text.split("://").skip(1) {
            // The login ends at the last `@` before the query.
            let query_start = url.find('/').and_then(|path_start| Some(path_start + url[path_start..].find('?')?));
            let Some((login, _)) = url[..query_start.unwrap_or(url.len())].rsplit_once('@') else { continue };
            let (user, password) = login.split_once(':').unwrap_or((login, ""));
            // That `@` belongs to the path.
            if user.contains('/') {
                continue;
            }

            self.add_exact(&STANDARD_NO_PAD.encode(format!("{}:{}", decoded(user), decoded(password))), HIDDEN);
            // Without a password, the user is a token, unless a database takes it as a name.
            let is_token = password.is_empty() && !text.contains("postgres") && !crate::uri::is_mysql_url(text);
            let secret = if is_token { user } else { password };
            self.add(secret, HIDDEN);

            // A parser takes the parts around an unescaped delimiter for a host, a port or a path.
            for part in secret.split(['@', '/', '?', '#']).filter(|part| *part != secret) {
                self.add(part, HIDDEN);
                self.add(&part.to_lowercase(), HIDDEN);
            }
        }
    }

    /// Replaces the secrets, also where they are escaped for a URL, JSON or HTML.
    #[must_use]
    pub fn mask(&self, text: &str) -> String {
        let mut masked = String::with_capacity(text.len());
        let mut offset = 0;
        while let Some(next_char) = text[offset..].chars().next() {
            let (before, rest) = text.split_at(offset);
            let matches = self.entries.iter().filter_map(|(value, replacement)| {
                Some((match_secret(value, replacement, before, rest)?, replacement))
            });

            // The longest match wins, and of those the first: `max_by_key` takes the last of equals.
            if let Some((length, replacement)) = matches.rev().max_by_key(|(length, _)| *length) {
                masked.push_str(replacement);
                offset += length;
            } else {
                masked.push(next_char);
                offset += next_char.len_utf8();
            }
        }
        masked
    }
}

fn is_word_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Whether the value can be part of an unrelated word or number. It is then masked only where it stands alone.
#[must_use]
pub fn can_occur_by_chance(value: &str) -> bool {
    let consists_of = |class: fn(&u8) -> bool| value.as_bytes().iter().all(class);
    value.len() < 4 || value.len() < 12 && (consists_of(u8::is_ascii_lowercase) || consists_of(u8::is_ascii_digit))
}

/// The length that `value`, possibly escaped or cut short, has at the start of `rest`, if it is to be masked there.
/// `before` is the text that precedes `rest`.
fn match_secret(value: &str, replacement: &str, before: &str, rest: &str) -> Option<usize> {
    // The bytes matched so far. An escaped character is longer in the text than in the value.
    let mut text_bytes = 0;
    let mut value_bytes = 0;
    if rest.starts_with(value) {
        text_bytes = value.len();
        value_bytes = value.len();
    }
    for c in value[value_bytes..].chars() {
        let Some(char_bytes) = match_char(c, &rest[text_bytes..]) else { break };
        text_bytes += char_bytes;
        value_bytes += c.len_utf8();
    }

    if value_bytes < value.len() {
        // The text may have been cut, so a long prefix counts. That excludes protected text, which is its own
        // replacement, and URLs, because different ones begin alike.
        let is_secret_prefix = value_bytes >= PREFIX_BYTES_MIN && value != replacement && !value.contains("://");
        return is_secret_prefix.then_some(text_bytes);
    }
    (!can_occur_by_chance(value) || stands_alone(before, &rest[text_bytes..])).then_some(text_bytes)
}

/// Whether the text between `before` and `after` is no part of a longer word, or of an address such as 127.0.0.1.
fn stands_alone(before: &str, after: &str) -> bool {
    let is_digit = |c: char| c.is_ascii_digit();
    // The last character of an escape such as `%2F` or `\n` is no part of a word.
    let follows_escape = matches!(before.as_bytes(), [.., b'%', _, _] | [.., b'\\', _]);
    let is_joined_before = before.ends_with(is_word_char) && !follows_escape
        || before.strip_suffix('.').is_some_and(|before| before.ends_with(is_digit));
    let is_joined_after =
        after.starts_with(is_word_char) || after.strip_prefix('.').is_some_and(|after| after.starts_with(is_digit));

    !is_joined_before && !is_joined_after
}

/// The length of `c` at the start of `text`, escaped or not.
fn match_char(c: char, text: &str) -> Option<usize> {
    if text.starts_with(['%', '\\', '&', '+']) {
        let code = u32::from(c);
        let named_escape = match c {
            ' ' => "+",
            '\n' => "\\n",
            '&' => "&amp;",
            '<' => "&lt;",
            '>' => "&gt;",
            '"' => "&quot;",
            '\'' => "&apos;",
            _ => "",
        };
        // The escapes of URLs, JSON and HTML. A form that does not apply is empty.
        let escaped_forms = [
            c.to_string().bytes().map(|byte| format!("%{byte:02x}")).collect::<Vec<_>>().concat(),
            if c.is_ascii_punctuation() { format!("\\{c}") } else { String::new() },
            format!("\\u{code:04x}"),
            format!("&#{code};"),
            format!("&#x{code:x};"),
            named_escape.to_owned(),
        ];

        let begins_text =
            |form: &&String| text.get(..form.len()).is_some_and(|prefix| prefix.eq_ignore_ascii_case(form));
        if let Some(form) = escaped_forms.iter().filter(|form| !form.is_empty()).find(begins_text) {
            return Some(form.len());
        }
    }

    text.starts_with(c).then_some(c.len_utf8())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn masked(value: &str, text: &str) -> String {
        let mut secrets = SecretMasks::default();
        secrets.add(value, HIDDEN);
        secrets.mask(text)
    }

    #[test]
    fn a_short_secret_is_masked_where_it_stands_alone() {
        assert_eq!(masked("ab", "/hooks/ab is unable, %2Fab"), "/hooks/*** is unable, %2F***");
        assert_eq!(masked("0", "127.0.0.1:6380/0"), "127.0.0.1:6380/***");
        assert_eq!(masked("x7Qp", "botx7Qps"), "bot***s");
    }

    #[test]
    fn a_command_in_a_hint_stays_usable() {
        let mut secrets = SecretMasks::default();
        secrets.add("shop", "${DB}");
        secrets.add("litepost", "${USER}");
        register("shop.copy", secrets);
        let masked = apply("shop.copy", "litepost at shop: run `litepost rewind shop.copy`");
        assert_eq!(masked, "${USER} at ${DB}: run `litepost rewind shop.copy`");
    }

    #[test]
    fn escaped_and_cut_secrets_are_masked() {
        for text in ["p/ä &\"1", "p%2F%c3%A4+%26%221", r#"p\/\u00e4 \u0026\"1"#, "p&#x2F;&#228; &amp;&quot;1"] {
            assert_eq!(masked("p/ä &\"1", text), "***", "{text}");
        }
        assert_eq!(masked("eyJhbGciOiJIUzI1NiJ9.eyJzdWIi", "got eyJhbGciOiJIUzI1NiJ9.e…"), "got ***…");
        assert_eq!(masked("Basic dTpwdw==", "dTpwdw== is u:pw"), "*** is u:***");
    }

    #[test]
    fn a_login_is_masked_encoded_and_in_parts() {
        let mut secrets = SecretMasks::default();
        secrets.add_logins("http://u:p%21@h/a?to=x@y, redis://u:12/Ab@h");
        assert_eq!(secrets.mask("dTpwIQ== p! u:12/Ab@h to x@y"), "***== *** u:***@h to x@y");
        assert_eq!(secrets.mask("port 12, host ab"), "port ***, host ***");
    }
}
