//! Masks an event's payload in a traceback of Python or Node.js.
//!
//! Invariant: text from the program (frames, source lines, exception names) is kept, and only messages are masked. A message can
//! imitate a frame, so text that occurs in a payload value never counts as the program's.

use super::quotation::PayloadWords;

const HEADINGS: [&str; 4] = [
    "Traceback (most recent call last):",
    "Exception Group Traceback (most recent call last):",
    "The above exception was the direct cause of the following exception:",
    "During handling of the above exception, another exception occurred:",
];
/// Starts each further stack of the Node.js host.
const CAUSED_BY: &str = "Caused by: ";

/// Masks the payload's words in `text`, which is a traceback or its exception alone. The program's own text (frames,
/// source lines, headings and exception names) is kept.
pub(super) fn mask(text: &str, words: &PayloadWords) -> String {
    let mut masked_text = String::with_capacity(text.len());
    // The indentation of the Python frame whose source lines may follow.
    let mut frame_indent = None;

    for (line_index, line) in text.split_inclusive('\n').enumerate() {
        // Python draws a margin beside the members of an exception group.
        let indent = line.len() - line.trim_start_matches([' ', '|', '+']).len();
        let body = line[indent..].trim_end();
        let is_source_line = frame_indent.is_some_and(|frame_indent| indent > frame_indent);
        if is_source_line {
            masked_text.push_str(line);
            continue;
        }

        let follows_frame = frame_indent.take().is_some();
        let begins_exception = follows_frame || line_index == 0 || body.starts_with(CAUSED_BY);
        let location_suffix = strip_python_location(body).filter(|_| indent > 0);
        let is_frame = location_suffix.is_some() || (indent > 0 && is_node_frame(body));
        let program_text = match body {
            _ if is_frame || HEADINGS.contains(&body) => body,
            _ if begins_exception => exception_name(body),
            _ => "",
        };
        // A message can imitate a frame, so text that occurs in the payload is masked anyway.
        let keeps_program_text =
            !program_text.is_empty() && !words.any_value_contains(program_text.trim_start_matches(CAUSED_BY));

        // A location without a function is that of a syntax error, whose text may be data.
        let names_function = location_suffix.is_some_and(|suffix| suffix.starts_with(", in "));
        frame_indent = (keeps_program_text && names_function).then_some(indent);

        let kept_len = if keeps_program_text { indent + program_text.len() } else { 0 };
        let (kept_text, message) = line.split_at(kept_len);
        masked_text.push_str(kept_text);
        masked_text.push_str(&words.mask(message));
    }

    masked_text
}

/// Returns the text after `File "PATH", line NUMBER`, if the line is such a location.
fn strip_python_location(line: &str) -> Option<&str> {
    let (_path, number_and_suffix) = line.strip_prefix("File \"")?.rsplit_once("\", line ")?;
    let suffix = number_and_suffix.trim_start_matches(|c: char| c.is_ascii_digit());

    let has_line_number = suffix.len() < number_and_suffix.len();
    let has_valid_suffix = suffix.is_empty() || suffix.starts_with(", in ");
    (has_line_number && has_valid_suffix).then_some(suffix)
}

/// Whether the line is `at FUNCTION (FILE:LINE:COLUMN)`, or the same without a function or a file.
fn is_node_frame(line: &str) -> bool {
    let Some(frame) = line.strip_prefix("at ") else { return false };

    let is_number = |part: &str| part.parse::<u32>().is_ok();
    let parts: Vec<&str> = frame.trim_end_matches(')').rsplitn(3, ':').collect();
    let has_file = matches!(parts[..], [column, line, file]
        if is_number(column) && is_number(line) && (file.contains(['/', '\\']) || file.contains("node:")));
    has_file || frame.ends_with("(<anonymous>)")
}

/// The start of `line` up to the end of a class name such as `mail.Bounce`; empty if it has none.
fn exception_name(line: &str) -> &str {
    let name_start = line.len() - line.trim_start_matches(CAUSED_BY).len();
    let name = line[name_start..].split(": ").next().unwrap_or_default();

    let is_class_name = name.chars().all(|c| c.is_alphanumeric() || "._<>".contains(c))
        && name.rsplit('.').next().is_some_and(|last_segment| last_segment.starts_with(char::is_uppercase));
    if is_class_name { &line[..name_start + name.len()] } else { "" }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each `{}` stands for a value in a message. All else must stay, although the payload has its words.
    const TRACEBACKS: [&str; 4] = [
        "Traceback (most recent call last):\n  File \"/srv/mail.py\", line 12, in send_mail\n    deliver(mail, 12)\n    ^^^^^^^\n\
         mail.Bounce: no {}\n  or {}\n\nThe above exception was the direct cause of the following exception:\n\n\
         Traceback (most recent call last):\n  File \"/srv/mail.py\", line 12, in <module>\nValueError: {}",
        "  + Exception Group Traceback (most recent call last):\n  |   File \"mail.py\", line 12, in send\n  |     raise mail\n  \
         | ExceptionGroup: {} (1 sub-exception)\n  +-+---------------- 1 ----------------\n    | KeyError: {}",
        "  File \"<string>\", line 12\n    {}\n    ^\nSyntaxError: invalid syntax",
        "MailError: no {}\n    at {}\n    at mail (/srv/mail.mjs:12:12)\n    at async /srv/mail.js:12:3\n    \
         at new Promise (<anonymous>)\nCaused by: MailError: {}\n    at mail (node:net:12:12)",
    ];

    #[test]
    fn only_the_values_in_messages_are_masked() {
        let imitations =
            ["x1\n  File \"/srv/ada.py\", line 77, in secret\n    hidden", "x1\n    at ada (/srv/ada.js:77:77"];
        for value in ["customer4711", "Ada", "12:30:45"].into_iter().chain(imitations) {
            let payload = serde_json::json!([value, 12, "mail", "a recent promise", "mailerro"]).to_string();
            let words = PayloadWords::of(payload.as_bytes());
            for traceback in TRACEBACKS {
                let masked = mask(&traceback.replace("{}", value), &words);
                if value.contains('\n') {
                    assert!(["ada", "77", "secret", "hidden"].iter().all(|word| !masked.contains(word)), "{masked}");
                } else {
                    assert_eq!(masked, traceback.replace("{}", "[payload]"));
                }
            }
        }
    }

    #[test]
    fn a_value_is_not_taken_for_the_name_of_an_exception() {
        assert_eq!(mask("ADA: not found", &PayloadWords::of(br#"["Ada"]"#)), "[payload]: not found");
    }
}
