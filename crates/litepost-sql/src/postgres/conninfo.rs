//! The syntax of libpq's connection strings: URLs and `keyword=value` lists.
//!
//! Called by `address`. Invariant: no error contains a value, which may be a password.

use std::collections::BTreeMap;

/// Keywords and their values. Values are bytes because a percent-encoded password need not be UTF-8.
pub(super) type ConninfoOptions = BTreeMap<String, Vec<u8>>;

/// Parses a URL or a `keyword=value` list.
pub(super) fn parse(text: &str) -> Result<ConninfoOptions, String> {
    // SQLAlchemy adds its driver, as in `postgresql+asyncpg`.
    let is_postgres = |scheme: &str| matches!(scheme.split('+').next(), Some("postgres" | "postgresql"));
    match text.trim_start().split_once("://") {
        Some((scheme, after_scheme)) if is_postgres(scheme) => parse_url(after_scheme, scheme.contains('+')),
        _ => parse_keyword_list(text),
    }
}

/// Parses a URL after its scheme: `[user[:password]@]host[:port][,…][/database][?query]`. libpq keeps a `+` in the
/// query, but SQLAlchemy, whose URLs name a driver, writes it for a space.
fn parse_url(mut rest: &str, names_driver: bool) -> Result<ConninfoOptions, String> {
    let mut options = ConninfoOptions::new();

    // An `@` ends the login unless it is in the query. A `?` after `user:` may be part of the password.
    let has_query = |prefix: &str| {
        prefix
            .split_once('?')
            .is_some_and(|(path, query)| query.contains('=') && (path.contains('/') || !path.contains(':')))
    };
    if let Some((login, after_login)) = rest.split_once('@').filter(|(prefix, _)| !has_query(prefix)) {
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        options.extend([("user".to_owned(), percent_decode(user)), ("password".to_owned(), percent_decode(password))]);
        rest = after_login;
    }

    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (authority, database) = rest.split_once('/').unwrap_or((rest, ""));
    // The rest of a password with an unescaped @ would be shown as the host or the database.
    if authority.contains('@') || database.split_once('@').is_some_and(|(_, host)| host.contains(['/', ':', '.'])) {
        return Err(litepost_connect::uri::AMBIGUOUS.to_owned());
    }

    let mut hosts = Vec::new();
    let mut ports = Vec::new();
    for server in authority.split(',') {
        let (host, port) = match server.strip_prefix('[') {
            Some(after_bracket) => match after_bracket.split_once(']') {
                Some((host, port)) if port.is_empty() || port.starts_with(':') => (host, port.trim_start_matches(':')),
                _ => return Err("invalid IPv6 address; write it as [::1]:5432".to_owned()),
            },
            None => server.split_once(':').unwrap_or((server, "")),
        };
        hosts.push(host);
        ports.push(port);
    }
    for (keyword, value) in [("host", hosts.join(",")), ("port", ports.join(",")), ("dbname", database.to_owned())] {
        options.insert(keyword.to_owned(), percent_decode(&value));
    }

    // The query is collected separately, so that its hosts and ports replace those above instead of adding to them.
    let mut parameters = ConninfoOptions::new();
    let query = if names_driver { query.replace('+', " ") } else { query.to_owned() };
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (keyword, value) = pair.split_once('=').ok_or("a query parameter has no `=`")?;
        add_option(&mut parameters, &String::from_utf8_lossy(&percent_decode(keyword)), percent_decode(value));
    }
    options.extend(parameters);
    Ok(options)
}

/// Parses `keyword=value` pairs that are separated by white space. A value may be in single quotes.
fn parse_keyword_list(text: &str) -> Result<ConninfoOptions, String> {
    let mut options = ConninfoOptions::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let syntax_error = "expected postgres://user:password@host:port/database, or keyword=value pairs";
        let (keyword, after_equals) = rest.split_once('=').ok_or(syntax_error)?;
        let keyword = keyword.trim_end();
        if keyword.is_empty() || !keyword.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_') {
            return Err(syntax_error.to_owned());
        }

        let (value, after_value) = if let Some(quoted_text) = after_equals.trim_start().strip_prefix('\'') {
            let (value, after_quote) = split_word(quoted_text, |character| character == '\'');
            (value, after_quote.ok_or("a quoted value has no closing quote")?)
        } else {
            let (value, after_space) = split_word(after_equals.trim_start(), char::is_whitespace);
            (value, after_space.unwrap_or(""))
        };

        add_option(&mut options, keyword, value.into_bytes());
        rest = after_value.trim_start();
    }
    Ok(options)
}

/// A repeated host, address or port adds a server. Any other keyword replaces its earlier value.
fn add_option(options: &mut ConninfoOptions, keyword: &str, value: Vec<u8>) {
    match options.get_mut(keyword) {
        Some(list) if ["host", "hostaddr", "port"].contains(&keyword) => {
            list.push(b',');
            list.extend(value);
        }
        _ => drop(options.insert(keyword.to_owned(), value)),
    }
}

/// The text up to an unescaped delimiter, and the text after that delimiter if there is one.
fn split_word(text: &str, is_delimiter: impl Fn(char) -> bool) -> (String, Option<&str>) {
    let mut value = String::new();
    let mut characters = text.chars();

    while let Some(character) = characters.next() {
        match character {
            '\\' => value.extend(characters.next()),
            _ if is_delimiter(character) => return (value, Some(characters.as_str())),
            _ => value.push(character),
        }
    }
    (value, None)
}

/// The settings in the value of `options`: `-c name=value` and `--name=value`. Other words, such as the `endpoint=…` by which a
/// proxy routes, are not settings.
pub(super) fn parse_settings(options: &str) -> Vec<(String, String)> {
    let mut settings = Vec::new();
    let mut rest = Some(options);
    let mut follows_c_flag = false;

    while let Some(text) = rest {
        let (argument, after_argument) = split_word(text.trim_start(), char::is_whitespace);
        rest = after_argument;

        let setting =
            if follows_c_flag { Some(&*argument) } else { argument.strip_prefix("-c").or(argument.strip_prefix("--")) };
        if let Some((name, value)) = setting.and_then(|setting| setting.split_once('=')) {
            settings.push((name.replace('-', "_"), value.to_owned()));
        }
        follows_c_flag = argument == "-c";
    }
    settings
}

/// The server arguments in `options`, such as `-c name=value`, as words and without the value of `search_path`.
/// Outboxes that differ only in that value then compare equal, and can share connections.
pub(super) fn without_search_path(options: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut rest = Some(options);

    while let Some(text) = rest {
        let (argument, after_argument) = split_word(text.trim_start(), char::is_whitespace);
        rest = after_argument;

        let name = argument.split_once('=').map(|(name, _)| name.trim_start_matches("--").trim_start_matches("-c"));
        words.push(if name == Some("search_path") { "search_path".to_owned() } else { argument });
    }
    words
}

/// A `%` that begins no escape stays as it is.
fn percent_decode(text: &str) -> Vec<u8> {
    percent_encoding::percent_decode_str(text).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(text: &str) -> String {
        let pairs = parse(text).unwrap().into_iter().filter(|(_, value)| !value.is_empty());
        pairs.map(|(key, value)| format!("{key}={}", String::from_utf8_lossy(&value))).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn urls_and_keyword_lists_are_read_as_libpq_reads_them() {
        for (text, expected) in [
            ("postgres://u:p%40s/s+%@h:1,[::1]:2,i/d%20b", "dbname=d b host=h,::1,i password=p@s/s+% port=1,2, user=u"),
            ("postgresql://h/d?user=a@b&port=7", "dbname=d host=h port=7 user=a@b"),
            ("postgresql+asyncpg://h:7/d?ssl=require", "dbname=d host=h port=7 ssl=require"),
            ("postgres://u@/d?host=/run/pg", "dbname=d host=/run/pg user=u"),
            (r"host = h password='a \' b' host=i user=a\ b", "host=h,i password=a ' b user=a b"),
        ] {
            assert_eq!(shown(text), expected);
        }
        for text in [
            "hunter2",
            "password='hunter2",
            "postgres://h?hunter2",
            "postgres://[hunter2",
            "postgres://u:a@hunter2@h/d",
            "postgres://u:a@hunter2/b@h/d",
            "password=a hunter2 b=c",
        ] {
            assert!(!parse(text).unwrap_err().contains("hunter2"), "{text}");
        }
    }

    #[test]
    fn settings_are_taken_from_options() {
        let found = parse_settings(r"endpoint=ep-1  -c search_path=a,\ b -cwork_mem=1MB --lock-timeout=5");
        let found: Vec<String> = found.iter().map(|(name, value)| format!("{name}={value}")).collect();
        assert_eq!(found, ["search_path=a, b", "work_mem=1MB", "lock_timeout=5"]);
    }

    #[test]
    fn a_plus_is_a_space_only_in_the_query_of_a_url_that_names_a_driver() {
        for (scheme, expected) in [("postgresql+psycopg", "-c a=b+c"), ("postgresql", "-c+a=b+c")] {
            let options = parse(&format!("{scheme}://u:p+w@h/d?options=-c+a%3Db%2Bc")).unwrap();
            assert_eq!((&*options["options"], &*options["password"]), (expected.as_bytes(), &b"p+w"[..]));
        }
    }
}
