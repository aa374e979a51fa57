//! Finds the commands that a message suggests, and restricts them to one outbox file.
//!
//! A command stands in backticks, and its arguments are [`quoted`]. Invariant: nothing inside an argument is taken for a flag or for
//! the command's end.

use crate::text::quoted;

const COMMAND_START: &str = concat!('`', "litepost ");

/// The commands that concern one file's events. Others, such as `forget`, concern the configuration, and check less without it.
const FILE_COMMANDS: [&str; 9] =
    ["adopt", "blocked", "dead", "fast-forward", "resume", "retry", "rewind", "skip", "verify"];

/// Appends to each command in `text` the arguments that `extra_arguments` returns for its words. A command stands in
/// backticks, and its first word is `litepost`.
pub fn extend_commands(text: &str, extra_arguments: impl Fn(&[String]) -> Option<String>) -> String {
    let mut output = String::with_capacity(text.len());
    let mut unread_text = text;
    while let Some(opening_backtick) = unread_text.find(COMMAND_START) {
        output.push_str(&unread_text[..=opening_backtick]);
        unread_text = &unread_text[opening_backtick + 1..];
        let Some((words, closing_backtick)) = read_command(unread_text) else { continue };

        output.push_str(&unread_text[..closing_backtick]);
        output.extend(extra_arguments(&words).map(|arguments| format!(" {arguments}")));
        output.push('`');
        unread_text = &unread_text[closing_backtick + 1..];
    }
    output + unread_text
}

/// Returns `text` with `--database FILE` added to each command that concerns one file.
pub fn for_file(text: &str, file: &str) -> String {
    extend_commands(text, |words| needs_file(words).then(|| flag_with_value("--database", file)))
}

/// As [`for_file`], for a table's file in a `db_dir`. A [recovery](is_loss_recovery) stays as it is.
pub fn for_table(text: &str, file: &str) -> String {
    extend_commands(text, |words| {
        (needs_file(words) && !is_loss_recovery(words)).then(|| flag_with_value("--database", file))
    })
}

/// Whether a command applies all events that a destination has lost. In a `db_dir` it must cover every table, or
/// children would recover before their parents.
pub fn is_loss_recovery(words: &[String]) -> bool {
    words.get(1).is_some_and(|name| name == "rewind") && has_flag(words, &["--lost"]) && !has_flag(words, &["--to"])
}

/// Whether a command concerns one file, and selects none yet.
fn needs_file(words: &[String]) -> bool {
    let is_file_command = words.get(1).is_some_and(|name| FILE_COMMANDS.contains(&name.as_str()));
    is_file_command && !has_flag(words, &["--config", "--database", "--db-dir", "--help", "--remote"])
}

/// Whether a command has one of `flags`.
pub fn has_flag(words: &[String], flags: &[&str]) -> bool {
    words.iter().filter_map(|word| word.split('=').next()).any(|name| flags.contains(&name))
}

/// A flag and its value, for a shell.
pub fn flag_with_value(flag: &str, value: &str) -> String {
    let separator = if value.starts_with('-') { '=' } else { ' ' };
    format!("{flag}{separator}{}", quoted(value))
}

/// The unquoted words before the closing backtick, and that backtick's offset.
pub fn read_command(text: &str) -> Option<(Vec<String>, usize)> {
    let mut words = vec![String::new()];
    let mut is_quoted = false;
    let mut characters = text.char_indices();
    while let Some((offset, character)) = characters.next() {
        match character {
            '\'' => is_quoted = !is_quoted,
            '`' if !is_quoted => return Some((words, offset)),
            ' ' if !is_quoted => words.push(String::new()),
            '\\' if !is_quoted => words.last_mut()?.push(characters.next()?.1),
            _ => words.last_mut()?.push(character),
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_argument_hides_the_end_of_its_command() {
        for key in ["Ada Lovelace", "it's", "`litepost adopt`", "a --database b", "\\", "'\n`", ""] {
            let command = format!("litepost resume a.b --key={}", quoted(key));
            let restricted = for_file(&format!("it's `{command}` or `litepost adopt`"), "-a`.db");
            assert_eq!(
                restricted,
                format!("it's `{command} --database='-a`.db'` or `litepost adopt --database='-a`.db'`")
            );
            assert_eq!(for_file(&restricted, "other.db"), restricted);
        }
    }

    #[test]
    fn other_commands_are_unchanged() {
        let text = "`litepost forget a.b` `litepost verify --remote` `litepost adopt --help` `adopt` `litepost skip '`";
        assert_eq!(for_file(text, "a.db"), text);
    }

    #[test]
    fn an_invisible_character_is_quoted_as_its_bytes() {
        assert_eq!(flag_with_value("--key", "a\nb\u{200e}c"), r"--key 'a'$'\012''b'$'\342\200\216''c'");
    }
}
