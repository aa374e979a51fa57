//! Checks that every command suggested by a message or a help example is accepted by the parser.

use std::path::{Path, PathBuf};

use clap::error::ErrorKind;
use clap::{Command, CommandFactory as _, Parser as _};

use super::with_flag;
use crate::cli::Cli;

/// Rust and Python sources under `directory`, without test modules.
fn sources(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(sources(&path));
        } else if path.extension().is_some_and(|end| end == "rs" || end == "py") && !path.ends_with("tests.rs") {
            found.push(path);
        }
    }
    found
}

/// The commands in backticks, outside comments and docstrings.
fn suggestions(source: &str) -> Vec<String> {
    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let code: String = code.split("\"\"\"").step_by(2).collect();
    let lines = code.lines().map(str::trim).filter(|line| !line.starts_with("//") && !line.starts_with("# "));
    // Joins continued Rust literals and adjacent Python literals.
    let text = lines.collect::<Vec<_>>().join("\n").replace("\\\n", "").replace("\"\nf\"", "").replace("\"\n\"", "");
    let commands = text.split("`litepost ").skip(1).filter_map(|rest| rest.split_once('`'));
    commands.map(|(command, _)| command.to_owned()).collect()
}

/// Splits a command line into words, with a sample value for each placeholder.
fn words(line: &str) -> Vec<String> {
    let unquoted: Vec<&str> =
        line.split('\'').enumerate().map(|(at, part)| if at % 2 == 0 { part } else { "1" }).collect();
    let fill = |word: &str| match word {
        "$DATABASE_URL" | "URL" => "sqlite:consumer.db".to_owned(),
        "AGE" | "TIME" => "1h".to_owned(),
        _ if word.contains('{') || word.chars().all(|c| c.is_ascii_uppercase() || "._".contains(c)) => "1".to_owned(),
        _ => word.to_owned(),
    };
    unquoted.concat().split_whitespace().map(fill).collect()
}

fn parse_error(line: &str) -> Option<String> {
    let error = Cli::try_parse_from(["litepost".to_owned()].into_iter().chain(words(line))).err()?;
    (!matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion))
        .then(|| format!("litepost {line}: {}", error.kind()))
}

fn examples(command: &Command) -> Vec<String> {
    let help = command.get_after_help().map_or_default(ToString::to_string).replace("\\\n", "");
    let cut = |line: &str| {
        let end = ["  ", " > ", " < ", " | ", " && "].iter().filter_map(|mark| line.find(mark)).min();
        line[..end.unwrap_or(line.len())].to_owned()
    };
    let own = help.lines().filter_map(|line| line.strip_prefix("  litepost ")).map(cut);
    own.chain(command.get_subcommands().flat_map(examples)).collect()
}

#[test]
fn every_help_example_parses() {
    let all = examples(&Cli::command());
    assert!(all.len() > 50, "{all:?}");
    assert_eq!(all.iter().filter_map(|line| parse_error(line)).collect::<Vec<_>>(), [""; 0]);
}

#[test]
fn wrong_suggestions_are_detected() {
    let source = "// `litepost comment`\n\"run `litepost resume \\\n    {name}` or `litepost resume`\"";
    assert_eq!(suggestions(source), ["resume {name}", "resume"]);
    assert_eq!(parse_error("resume {name}"), None);
    for line in ["resume", "unknown", "status --unknown", "dead"] {
        assert!(parse_error(line).is_some(), "{line}");
    }
}

#[test]
fn the_flag_is_added_only_where_it_is_accepted() {
    assert_eq!(
        with_flag("run `litepost dead list`, then `litepost run`", "--database", "it's.db", Cli::command),
        r"run `litepost dead list --database 'it'\''s.db'`, then `litepost run`"
    );
    assert_eq!(with_flag("`litepost run`", "--config", "a.toml", Cli::command), "`litepost run --config a.toml`");
    let unchanged = "`litepost init` `litepost adopt --help` `litepost migrate --database b.db` `litepost sinks` `ls`";
    assert_eq!(with_flag(unchanged, "--database", "a.db", Cli::command), unchanged);
}

#[test]
fn the_flag_is_added_after_quoted_arguments() {
    assert_eq!(
        with_flag("`litepost resume a.b --key='Ada `L` --config'`", "--config", "-a.toml", Cli::command),
        "`litepost resume a.b --key='Ada `L` --config' --config=-a.toml`"
    );
}

mod system {
    use super::*;

    #[test]
    fn every_suggested_command_parses() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let crates = std::fs::read_dir(root.join("crates")).unwrap().map(|entry| entry.unwrap().path().join("src"));
        let directories = crates.chain([root.join("clients/python/src")]).filter(|path| path.is_dir());
        let (mut count, mut wrong) = (0, Vec::new());
        for path in directories.flat_map(|directory| sources(&directory)) {
            // A command whose name is a placeholder cannot be checked.
            for line in
                suggestions(&std::fs::read_to_string(&path).unwrap()).iter().filter(|line| !line.starts_with('{'))
            {
                count += 1;
                wrong.extend(parse_error(line).map(|error| format!("{}: {error}", path.display())));
            }
        }
        assert!(count > 50, "only {count} suggestions were found");
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    }
}
