//! Checks the options in a URL's query that a destination does not read.
//!
//! Other clients do read them, so a URL that is shared with the application can mean something else here. Invariants: an
//! option about security or about where the data goes is in effect or refused; no value is shown, and no name that may be
//! part of a secret.

use litepost_engine::warning::ConnectionWarning;

use crate::settings::SinkConfigError;

/// Other clients' options, and what to write instead. A name is in lower case without `-` and `_`. With `=value`, it
/// matches only that value.
pub type Replacements<'a> = &'a [(&'a [&'a str], &'a str)];

/// The options of one kind of URL.
#[derive(Clone, Copy, Debug)]
pub struct UrlOptions<'a> {
    /// Those that have an effect.
    pub honoured: &'a [&'a str],
    /// Those that concern security or where the data goes.
    pub refused: Replacements<'a>,
    /// Those that only get a warning, as unknown ones do.
    pub ignored: Replacements<'a>,
}

/// No option has a longer name.
const NAME_BYTES_MAX: usize = 30;

const TLS_SCHEMES: [&str; 4] = ["amqps://", "rediss://", "tls://", "valkeys://"];
const TLS_SWITCHES: [&str; 5] = ["secure", "ssl", "tls", "tlsrequired", "usessl"];

/// These ask for what a URL with TLS does anyway.
const VERIFYING_OPTIONS: [&str; 7] = [
    "insecure=false",
    "rejectunauthorized=true",
    "skipverify=false",
    "sslcertreqs=certrequired",
    "sslcertreqs=required",
    "sslcheckhostname=true",
    "verify=verifypeer",
];

/// An unknown option concerns security or the data's place if its name contains one of these.
const SERIOUS_WORDS: [&str; 15] = [
    "auth", "cert", "cipher", "crypt", "database", "host", "jwt", "pass", "prefix", "secur", "sentinel", "ssl", "tls",
    "token", "verif",
];

impl UrlOptions<'_> {
    /// Returns one warning for each option of `urls` that has no effect, or fails with all that must not be ignored. `key` is
    /// the setting that holds them.
    pub fn check<'u>(
        &self,
        key: &str,
        urls: impl IntoIterator<Item = &'u str>,
    ) -> Result<Vec<ConnectionWarning>, SinkConfigError> {
        let (mut warnings, mut refusals) = (Vec::new(), Vec::new());
        for url in urls {
            let Some((_, query_and_fragment)) = url.split_once('?') else { continue };
            let query = query_and_fragment.split('#').next().unwrap_or_default();

            for option in query.split('&').filter(|option| !option.is_empty()) {
                match self.check_option(key, url, option) {
                    Ok(warning) => warnings.extend(warning.filter(|warning| !warnings.contains(warning))),
                    Err(refusal) if refusals.contains(&refusal) => {}
                    Err(refusal) => refusals.push(refusal),
                }
            }
        }

        if refusals.is_empty() {
            return Ok(warnings);
        }
        Err(SinkConfigError::new(format!("connection.{key}"), format!("has {}", refusals.join(". It also has "))))
    }

    /// The error describes a refused option, and what to write instead.
    fn check_option(&self, key: &str, url: &str, option: &str) -> Result<Option<ConnectionWarning>, String> {
        let (name, value) = option.split_once('=').unwrap_or((option, ""));
        let (plain_name, plain_option) = (to_plain(name), to_plain(option));
        if self.honoured.contains(&name) || is_in_effect(url, &plain_option) {
            return Ok(None);
        }

        let matches = |names: &[&str]| names.contains(&plain_name.as_str()) || names.contains(&plain_option.as_str());
        let refusal_hint = self.refused.iter().find(|(names, _)| matches(names)).map(|(_, hint)| *hint);
        let known_hint = refusal_hint.or(self.ignored.iter().find(|(names, _)| matches(names)).map(|(_, hint)| *hint));

        // The `?` may be one in a password, which then ends at an `@`.
        let may_be_password = url.split_once('?').is_some_and(|(_, rest)| rest.contains('@'));
        // A token without a name has no value, apart from the padding of base64.
        let has_value = !value.trim_matches('=').is_empty();
        let is_word = name.len() <= NAME_BYTES_MAX
            && name.bytes().all(|byte| byte.is_ascii_alphabetic() || b"_-.".contains(&byte));
        let subject = if known_hint.is_some() || (has_value && is_word && !may_be_password) {
            format!("the option `{name}`")
        } else {
            "an unknown option".to_owned()
        };

        let hint = known_hint.unwrap_or("remove it");
        let seems_serious = known_hint.is_none() && SERIOUS_WORDS.iter().any(|word| plain_name.contains(word));
        if refusal_hint.is_some() || seems_serious {
            return Err(format!("{subject}, which is not supported; {hint}"));
        }
        Ok(Some(ConnectionWarning::new(key, format!("has {subject}, which is ignored"), hint)))
    }
}

fn to_plain(text: &str) -> String {
    text.to_ascii_lowercase().replace(['-', '_'], "")
}

/// Whether the option only repeats what the URL's scheme says.
fn is_in_effect(url: &str, plain_option: &str) -> bool {
    let has_tls = TLS_SCHEMES.iter().any(|scheme| url.starts_with(scheme));
    match plain_option.split_once('=') {
        Some((name, "true" | "1")) if TLS_SWITCHES.contains(&name) => has_tls,
        Some((name, "false" | "0")) if TLS_SWITCHES.contains(&name) => !has_tls,
        _ => has_tls && !url.ends_with("#insecure") && VERIFYING_OPTIONS.contains(&plain_option),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(urls: &[&str]) -> Vec<String> {
        let options = UrlOptions {
            honoured: &["heartbeat"],
            refused: &[(&["sslcacerts", "mode=memory"], "set tls_root_cert")],
            ignored: &[(&["mode"], "set create")],
        };
        match options.check("url", urls.iter().copied()) {
            Ok(warnings) => warnings.iter().map(|warning| format!("{}; {}", warning.predicate, warning.hint)).collect(),
            Err(error) => vec![format!("refused: {error}")],
        }
    }

    #[test]
    fn each_ignored_option_is_named_once() {
        assert_eq!(check(&["x://h", "x://h?", "x://h?heartbeat=5#a=b"]), [""; 0]);
        assert_eq!(
            check(&["x://a?heartbeat=5&MO-de=c@d", "x://b?Heartbeat=5", "x://c?Heartbeat=6"]),
            [
                "has the option `MO-de`, which is ignored; set create",
                "has the option `Heartbeat`, which is ignored; remove it"
            ]
        );
    }

    #[test]
    fn each_refused_option_is_named_once() {
        assert_eq!(
            check(&["x://a?ssl=true&ssl_ca_certs=c", "x://b?ssl=true"]),
            ["refused: has the option `ssl`, which is not supported; remove it. \
              It also has the option `ssl_ca_certs`, which is not supported; set tls_root_cert"]
        );
    }

    #[test]
    fn an_option_about_security_is_in_effect_or_refused() {
        for url in
            ["rediss://h?ssl=True&ssl_cert_reqs=CERT_REQUIRED", "redis://h?ssl=false", "amqps://h?verify=verify_peer"]
        {
            assert_eq!(check(&[url]), [""; 0], "{url}");
        }
        for url in [
            "redis://h?ssl=true",
            "rediss://h?ssl=false",
            "rediss://h?ssl_cert_reqs=none",
            "rediss://h?ssl_cert_reqs=required#insecure",
            "redis://h?ssl_cert_reqs=required",
            "x://h?SSL_ca-certs=c",
            "x://h?tls_min_version=3",
            "x://h?mode=memory",
        ] {
            assert!(check(&[url])[0].starts_with("refused"), "{url}");
        }
    }

    #[test]
    fn no_part_of_a_secret_is_shown() {
        for url in ["x://h?a=hunter", "x://h?hunter", "x://h?hunter==", "x://u:1?hunterssl=a@h", "x://h?hunter%20=a"] {
            let [message] = &check(&[url])[..] else { panic!("{url} needs one message") };
            assert!(!message.contains("hunter"), "{message}");
        }
    }
}
