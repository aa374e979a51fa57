//! The commands and flags that a manual shows, and those that a binary has.
//!
//! Both are spelled `litepost dead replay --type`. A flag that the manual shows without its command is spelled `--type`.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::Result;
use regex::Regex;

use crate::shell::{command, read};

/// The flags of other programs, such as Cargo and npm, that the released manual shows without a command.
const FOREIGN_FLAGS: &str = "--admin-listen-addr --bench --binary --conditions --coverage --enable-namespaces --features --git \
    --ignore-scripts --list --no-default-features --omit --only --path --plans --profile --release --slow-writer --sql \
    --stop-timeout --tsconfig --update";

/// The commands and flags in the help of `binary`.
pub fn in_binary(binary: &Path) -> Result<BTreeSet<String>> {
    let flag_line = Regex::new(r"(?m)^ {2,6}(?:(-\w), )?(--[\w-]+)")?;
    let command_list = Regex::new(r"(?m)^(?:\w[\w ,]*):\n((?:  [a-z][\w-]*(?:  .*)?\n(?: {3,}.*\n)*)+)")?;
    let mut names = BTreeSet::new();

    let mut pending = vec!["litepost".to_owned()];
    while let Some(path) = pending.pop() {
        let help = read(command(binary, &[]).args(path.split(' ').skip(1)).arg("--help"))?;
        for captures in flag_line.captures_iter(&help) {
            for flag in captures.iter().skip(1).flatten() {
                names.extend([format!("{path} {}", flag.as_str()), flag.as_str().to_owned()]);
            }
        }

        if help.contains(&format!("Usage: {path} <COMMAND>")) {
            let lines = command_list.captures_iter(&help).flat_map(|list| list.extract::<1>().1[0].lines());
            let subcommands = lines.filter_map(|line| line[2..].split(' ').next());
            let subcommands = subcommands.filter(|name| !["", "help", "litepost"].contains(name));
            pending.extend(subcommands.map(|name| format!("{path} {name}")));
        }
        names.insert(path);
    }
    Ok(names)
}

/// The commands and flags in pieces of `code`.
///
/// `commands` are the release's top-level commands. `current` tells which of them take a subcommand.
pub fn in_code(code: &[String], commands: &[&str], current: &BTreeSet<String>) -> Result<BTreeSet<String>> {
    let quoted = Regex::new(r#" ('[^']*'|"[^"]*")"#)?;
    // A code span may leave out the program's name, as in `dead replay --all`.
    let invocation = Regex::new(&format!(r#"(?:^|\blitepost )((?:{})(?: [^|;&#)`'"]*|$))"#, commands.join("|")))?;
    let flag = Regex::new(r"^(--[a-z][a-z0-9-]*|-[a-zA-Z]$)")?;
    let mut names = BTreeSet::new();

    for piece in code {
        let is_span = !piece.contains('\n');
        if is_span && piece.starts_with("--") {
            let bare_flag = piece.split(' ').next().and_then(|word| flag.find(word)).map(|found| found.as_str());
            names.extend(
                bare_flag.filter(|name| !FOREIGN_FLAGS.split(' ').any(|other| other == *name)).map(str::to_owned),
            );
        }

        for line in piece.replace("\\\n", " ").lines() {
            let line = quoted.replace_all(line, " VALUE");
            for captures in invocation.captures_iter(&line) {
                let (whole, [arguments]) = captures.extract();
                let is_command = whole.starts_with("litepost ") || (is_span && arguments.contains(" --"));
                if !is_command {
                    continue;
                }

                let words: Vec<&str> = arguments.split_whitespace().take_while(|word| *word != "--").collect();
                let path = command_path(&words, current);
                // In `litepost inbox --url`, the flag is that of several subcommands.
                let prefix = if takes_subcommand(&path, current) { String::new() } else { format!("{path} ") };
                let flags = words.iter().filter_map(|word| flag.find(word));
                names.extend(flags.map(|name| format!("{prefix}{}", name.as_str())));
                names.insert(path);
            }
        }
    }
    Ok(names)
}

/// The command that `words` begin with, and its subcommand if it takes one.
fn command_path(words: &[&str], current: &BTreeSet<String>) -> String {
    let path = format!("litepost {}", words[0]);
    match words.get(1) {
        Some(word) if is_command_name(word) && takes_subcommand(&path, current) => format!("{path} {word}"),
        _ => path,
    }
}

fn takes_subcommand(path: &str, current: &BTreeSet<String>) -> bool {
    current.iter().any(|name| name.strip_prefix(&format!("{path} ")).is_some_and(is_command_name))
}

fn is_command_name(word: &str) -> bool {
    word.starts_with(|letter: char| letter.is_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names_in(code: &str) -> Vec<String> {
        let current = BTreeSet::from(["litepost dead list".to_owned()]);
        in_code(&[code.to_owned()], &["dead", "run"], &current).unwrap().into_iter().collect()
    }

    #[test]
    fn flags_belong_to_their_subcommand() {
        let expected = ["litepost dead replay", "litepost dead replay --all", "litepost dead replay -c"];
        assert_eq!(names_in("$ litepost dead replay -c 'a | b' \\\n  --all | jq --raw-output\n"), expected);
    }

    #[test]
    fn the_flags_of_other_programs_are_left_out() {
        assert_eq!(names_in("docker run --rm\nlitepost run -- app --port 80\n"), ["litepost run"]);
        assert_eq!(names_in("--features aws"), [""; 0]);
    }

    #[test]
    fn a_code_span_may_leave_out_the_program_or_the_command() {
        assert_eq!(names_in("run --until-idle"), ["litepost run", "litepost run --until-idle"]);
        assert_eq!(names_in("--wait=5"), ["--wait"]);
    }
}
