//! Checks a row's headers inside a trigger, where SQLite's JSON functions can fail the application's statement.
//!
//! Invariant: the check raises no error, and passes nothing that the outbox refuses.

/// The length of the first token of `rest`: a string, a number or word, or one character.
const TOKEN_LENGTH: &str = "CASE WHEN rest GLOB '\"*' THEN 1 + instr(substr(rest, 2), '\"') \
    ELSE max(1, length(rest) - length(ltrim(rest, '0123456789+-.Eaeflnrstu'))) END";

/// An SQL condition: the value of `expression` is a JSON object.
pub(super) fn is_object_sql(expression: &str) -> String {
    let lines = include_str!("json_object.sql").lines().map(str::trim).filter(|line| !line.starts_with("--"));
    let template = lines.collect::<Vec<_>>().join(" ");
    template.replace("TOKEN_LENGTH", TOKEN_LENGTH).replace("HEADERS", expression)
}

#[cfg(test)]
mod system {
    use rusqlite::Connection;
    use serde_json::Value;

    const SAMPLES: [&str; 3] = [
        r#" {"a": "b\\", "é\"\u00e9\n": [1, -0.5e+3, [], {}, "x", [true, null]], "": {"c": false}} "#,
        r#"{"n":10,"big":9007199254740993123456,"s":"\/\b\f\r\t"}"#,
        "{\n\t}",
    ];

    #[test]
    fn it_agrees_with_a_json_parser_on_every_edit_of_one_character() {
        let db = Connection::open_in_memory().unwrap();
        let mut check = db.prepare(&format!("SELECT {}", super::is_object_sql("?1"))).unwrap();
        let mut accepted = 0;
        for sample in SAMPLES {
            for (at, old) in sample.char_indices() {
                for new in "{}[]:,\"\\'01.-+eux_SV \n\0".chars().map(String::from).chain([String::new()]) {
                    for end in [at, at + old.len_utf8()] {
                        let text = format!("{}{new}{}", &sample[..at], &sample[end..]);
                        let found: bool = check.query_row([&text], |row| row.get(0)).unwrap();
                        match serde_json::from_str::<Value>(&text) {
                            Err(error) if error.to_string().starts_with("number out of range") => {}
                            parsed => assert_eq!(found, parsed.is_ok_and(|value| value.is_object()), "{text}"),
                        }
                        accepted += usize::from(found);
                    }
                }
            }
        }
        assert!(accepted > 1000);
    }
}
