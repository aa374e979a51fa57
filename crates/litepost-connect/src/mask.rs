//! Replaces known secrets in text that a server, a driver or a child process wrote.
//!
//! A value is secret because of where it came from, whatever its length. Invariant: `Debug` shows no value.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{PoisonError, RwLock};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;

use crate::uri::decoded;

// Names from earlier releases.
#[doc(no_inline)]
pub use self::SecretMasks as Secrets;

/// The replacement of a secret that has no name.
pub const HIDDEN: &str = "***";
/// This many leading bytes of a secret are masked without the rest, because the text may have been cut.
const PREFIX_MIN: usize = 16;
/// The values that a destination keeps; the oldest of a long series of rotations are dropped.
const KEPT_MAX: usize = 1_000;

static BY_DESTINATION: RwLock<BTreeMap<String, SecretMasks>> = RwLock::new(BTreeMap::new());

/// Adds to the secrets of a destination. The earlier ones stay, because open connections still use them.
pub fn register(destination: &str, mut secrets: SecretMasks) {
    let mut all = BY_DESTINATION.write().unwrap_or_else(PoisonError::into_inner);
    // The longest match wins, so these stay intact if a variable holds one of their words: commands in hints need them.
    for kept in [destination, "`litepost "] {
        secrets.push(kept, kept);
    }
    let room = KEPT_MAX.max(secrets.0.len());
    for (value, shown) in all.remove(destination).unwrap_or_default().0 {
        secrets.push(&value, &shown);
    }
    secrets.0.truncate(room);
    all.insert(destination.to_owned(), secrets);
}

/// `text` without the registered secrets of `destination`.
#[must_use]
pub fn apply(destination: &str, text: &str) -> String {
    let all = BY_DESTINATION.read().unwrap_or_else(PoisonError::into_inner);
    all.get(destination).map_or_else(|| text.to_owned(), |secrets| secrets.mask(text))
}

/// Secret values, each with its replacement.
#[derive(Clone, Default)]
pub struct SecretMasks(Vec<(String, String)>);

impl fmt::Debug for SecretMasks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Secrets({})", self.0.len())
    }
}

impl SecretMasks {
    /// Whether there is nothing to mask.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn push(&mut self, value: &str, shown: &str) {
        if !value.trim().is_empty() && self.0.iter().all(|(known, _)| known != value) {
            self.0.push((value.to_owned(), shown.to_owned()));
        }
    }

    /// Adds all values of `others`.
    #[doc(hidden)]
    pub fn extend(&mut self, others: &Self) {
        others.0.iter().for_each(|(value, shown)| self.push(value, shown));
    }

    /// Adds a value, which may be percent-encoded or the value of an `Authorization` header. Its first replacement applies.
    pub fn add(&mut self, value: &str, shown: &str) {
        self.push(value.trim(), shown);
        self.push(&decoded(value.trim()), shown);
        let Some((scheme, credentials)) = value.trim().split_once(' ') else { return };
        if ["basic", "bearer", "token"].contains(&&*scheme.to_ascii_lowercase()) {
            self.push(credentials, shown);
            let login = STANDARD_NO_PAD.decode(credentials.trim_end_matches('=')).unwrap_or_default();
            let login = std::str::from_utf8(&login).ok().and_then(|login| login.split_once(':'));
            self.push(login.map_or("", |(user, password)| if password.is_empty() { user } else { password }), shown);
        }
    }

    /// Adds a value that was inserted into `text`, and the word that it has become part of there.
    pub fn add_within(&mut self, text: &str, value: &str, shown: &str) {
        self.add(value, shown);
        for (at, _) in text.match_indices(value).filter(|_| is_ordinary(value) && !value.is_empty()) {
            let start = text[..at].trim_end_matches(is_word_char).len();
            let end = text.len() - text[at + value.len()..].trim_start_matches(is_word_char).len();
            self.push(&text[start..end], HIDDEN);
        }
    }

    /// Adds the credentials of the URLs in `text`, also as Basic authentication sends them. The URLs may be malformed.
    pub fn add_logins(&mut self, text: &str) {
        for url in text.split("://").skip(1) {
            let query = url.find('/').and_then(|path| Some(path + url[path..].find('?')?));
            let Some((login, _)) = url[..query.unwrap_or(url.len())].rsplit_once('@') else { continue };
            let (user, password) = login.split_once(':').unwrap_or((login, ""));
            if user.contains('/') {
                continue;
            }
            self.push(&STANDARD_NO_PAD.encode(format!("{}:{}", decoded(user), decoded(password))), HIDDEN);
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
        let (mut masked, mut at) = (String::with_capacity(text.len()), 0);
        while let Some(c) = text[at..].chars().next() {
            let (before, rest) = text.split_at(at);
            let found =
                self.0.iter().filter_map(|(value, shown)| Some((occurrence(value, shown, before, rest)?, shown)));
            // The longest, and of those the first.
            if let Some((length, shown)) = found.rev().max_by_key(|(length, _)| *length) {
                masked.push_str(shown);
                at += length;
            } else {
                masked.push(c);
                at += c.len_utf8();
            }
        }
        masked
    }
}

fn is_word_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Whether the value can be part of an unrelated word or number. It is then masked only where it stands alone.
fn is_ordinary(value: &str) -> bool {
    let all = |class: fn(&u8) -> bool| value.as_bytes().iter().all(class);
    value.len() < 4 || value.len() < 12 && (all(u8::is_ascii_lowercase) || all(u8::is_ascii_digit))
}

/// The length of `value` at the start of `rest`, if it is there.
fn occurrence(value: &str, shown: &str, before: &str, rest: &str) -> Option<usize> {
    let (mut length, mut matched) = (0, 0);
    if rest.starts_with(value) {
        (length, matched) = (value.len(), value.len());
    }
    for c in value[matched..].chars() {
        let Some(spelled) = spelling(c, &rest[length..]) else { break };
        (length, matched) = (length + spelled, matched + c.len_utf8());
    }
    if matched < value.len() {
        // Different URLs begin alike.
        return (matched >= PREFIX_MIN && value != shown && !value.contains("://")).then_some(length);
    }
    (!is_ordinary(value) || stands_alone(before, &rest[length..])).then_some(length)
}

/// Whether the text between `before` and `after` is no part of a longer word, or of an address such as 127.0.0.1.
fn stands_alone(before: &str, after: &str) -> bool {
    let is_digit = |c: char| c.is_ascii_digit();
    let follows_escape = matches!(before.as_bytes(), [.., b'%', _, _] | [.., b'\\', _]);
    let continues = before.ends_with(is_word_char) && !follows_escape
        || before.strip_suffix('.').is_some_and(|before| before.ends_with(is_digit));
    !continues
        && !after.starts_with(is_word_char)
        && !after.strip_prefix('.').is_some_and(|after| after.starts_with(is_digit))
}

/// The length of `c` at the start of `text`, escaped or not.
fn spelling(c: char, text: &str) -> Option<usize> {
    if text.starts_with(['%', '\\', '&', '+']) {
        let code = u32::from(c);
        let named = match c {
            ' ' => "+",
            '\n' => "\\n",
            '&' => "&amp;",
            '<' => "&lt;",
            '>' => "&gt;",
            '"' => "&quot;",
            '\'' => "&apos;",
            _ => "",
        };
        let forms = [
            c.to_string().bytes().map(|byte| format!("%{byte:02x}")).collect::<Vec<_>>().concat(),
            if c.is_ascii_punctuation() { format!("\\{c}") } else { String::new() },
            format!("\\u{code:04x}"),
            format!("&#{code};"),
            format!("&#x{code:x};"),
            named.to_owned(),
        ];
        let is_next = |form: &&String| text.get(..form.len()).is_some_and(|next| next.eq_ignore_ascii_case(form));
        if let Some(form) = forms.iter().filter(|form| !form.is_empty()).find(is_next) {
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
