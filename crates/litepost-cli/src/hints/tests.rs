//! Checks every command that a hint, a message or a help example suggests against the parser.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::error::ErrorKind;
use clap::{ArgMatches, Command, CommandFactory as _, Parser as _};
use litepost_core::{Argument, DbDirTest, Hint, HintScope, OutboxFlag, hint};

use super::scope_of;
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

#[derive(PartialEq)]
enum TextKind {
    Hint,
    Help,
    Plain,
}

/// The commands in backticks, outside comments and docstrings, each with the kind of its string.
fn suggestions(source: &str) -> Vec<(String, TextKind)> {
    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let code: String = code.split("\"\"\"").step_by(2).collect();
    let lines = code.lines().map(str::trim).filter(|line| !line.starts_with("//") && !line.starts_with("# "));
    // Joins continued Rust literals and adjacent Python literals.
    let text = lines.collect::<Vec<_>>().join("\n").replace("\\\n", "").replace("\"\nf\"", "").replace("\"\n\"", "");
    let text = text.replace("\\\"", "");
    let to_suggestion = |(start, prefix): (usize, &str)| {
        let (command, _) = text[start + prefix.len()..].split_once('`')?;
        let (before_literal, literal) = text[..start].rsplit_once('"')?;
        let other_kind = if literal.starts_with("Example") { TextKind::Help } else { TextKind::Plain };
        let kind = if before_literal.trim_end().ends_with("hint!(") { TextKind::Hint } else { other_kind };
        let is_literal = !command.contains(['"', '\n']);
        is_literal.then(|| (command.to_owned(), kind))
    };
    text.match_indices("`litepost ").filter_map(to_suggestion).collect()
}

/// The suggestions of the whole product, each with its file.
fn all_suggestions() -> Vec<(PathBuf, String, TextKind)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let crates = std::fs::read_dir(root.join("crates")).unwrap().map(|entry| entry.unwrap().path().join("src"));
    let directories = crates.chain([root.join("clients/python/src")]).filter(|path| path.is_dir());

    let mut found = Vec::new();
    for path in directories.flat_map(|directory| sources(&directory)) {
        let commands = suggestions(&std::fs::read_to_string(&path).unwrap());
        // A command whose name is a placeholder cannot be checked.
        let commands = commands.into_iter().filter(|(command, _)| !command.starts_with('{'));
        found.extend(commands.map(|(command, kind)| (path.clone(), command, kind)));
    }
    assert!(found.len() > 200, "only {} suggestions were found", found.len());
    found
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

/// The hint that `hint!` builds from one command, if each of its values is `text`, or else of the type that it needs.
fn instantiate(template: &str, text: &str) -> Hint {
    let mut words = template.split(' ');
    let name = words.next().unwrap();
    let mut arguments = Vec::new();
    for word in words {
        let value_of = |flag: &str| if matches!(flag, "--seq" | "--to" | "--up-to") { "1" } else { text }.to_owned();
        let argument = match (word, word.split_once('='), arguments.last()) {
            ("{letter_id..}" | "{replayed..}" | "{discarded..}" | "{..}", ..) if name == "dead" => {
                Argument::Value("1".into())
            }
            ("{..}", _, Some(Argument::Word(_))) => Argument::Value(text.into()),
            ("{flags..}" | "{scope_flag..}", ..) | (_, Some(("--{kind}", _)), _) => {
                Argument::Joined("--topic".into(), text.into())
            }
            _ if word.ends_with("..}") => continue,
            (_, Some((flag, _)), _) => Argument::Joined(flag.into(), value_of(flag)),
            (.., Some(Argument::Word(flag))) if word.contains('{') && flag.starts_with("--") => {
                let option = Argument::option(flag, value_of(flag));
                arguments.pop();
                option
            }
            _ if word.contains('{') => Argument::Value(text.into()),
            _ => Argument::word(self::words(word).concat()),
        };
        arguments.push(argument);
    }
    Hint::default().then_command(name, arguments)
}

/// The words that a shell makes of a hint that is one command.
fn paste(hint: &Hint, scope: &HintScope) -> Vec<String> {
    let line = hint.render(scope);
    shlex::split(&line[1..line.len() - 1]).unwrap()
}

/// The values of the innermost subcommand's arguments, as the user gave them.
fn given_values(matches: &ArgMatches) -> Vec<String> {
    if let Some((_, subcommand_matches)) = matches.subcommand() {
        return given_values(subcommand_matches);
    }
    let values = matches.ids().flat_map(|id| matches.try_get_raw(id.as_str()).ok().flatten().into_iter().flatten());
    values.map(|value| value.to_string_lossy().into_owned()).collect()
}

#[test]
fn every_hint_selects_its_outbox_in_every_scope() {
    const FILE_COMMANDS: [&str; 9] =
        ["adopt", "blocked", "dead", "fast-forward", "resume", "retry", "rewind", "skip", "verify"];
    let mut parser = Cli::command();
    let mut parse = |words: &[String]| parser.try_get_matches_from_mut(words);
    let templates =
        all_suggestions().into_iter().filter(|(.., kind)| *kind == TextKind::Hint).map(|(_, template, _)| template);
    let templates: std::collections::BTreeSet<_> = templates.filter(|template| !template.ends_with("--help")).collect();

    for (template, text) in
        templates.iter().flat_map(|template| ["a b", "it's \"a\" `$b`", "-a"].map(|text| (template, text)))
    {
        let hint = instantiate(template, text);
        let plain_words = paste(&hint, &HintScope::default());
        let plain_matches = parse(&plain_words).unwrap_or_else(|error| panic!("{plain_words:?}: {error}"));
        let name = plain_words[1].as_str();
        let has_own_outbox = template.contains("--database") || template.contains("--config");
        let (path, tenant) = (format!("{text}.x"), format!("{text}.db"));

        let selections = [
            (OutboxFlag::Config(path.clone()), format!("--config={path}")),
            (OutboxFlag::Database(path.clone()), format!("--database={path}")),
            (OutboxFlag::MissingFile(path.clone()), format!("--database={path}")),
            (OutboxFlag::Directory(path.clone()), format!("--db-dir={path}")),
            (OutboxFlag::Pattern(format!("{path}*")), format!("--database={path}*")),
        ];
        for ((selection, flag), [is_one_of_several, is_table]) in
            selections.iter().flat_map(|flag| [[false, false], [true, false], [true, true]].map(|kind| (flag, kind)))
        {
            let scope = HintScope {
                selection: Some(selection.clone()),
                has_several_outboxes: is_one_of_several,
                is_in_db_dir: Some(DbDirTest(Arc::new(move |_| is_table))),
                ..HintScope::default()
            };
            let words = paste(&hint, &scope.about(&tenant));
            let values = given_values(&parse(&words).unwrap_or_else(|error| panic!("{words:?}: {error}")));
            assert!(given_values(&plain_matches).iter().all(|value| values.contains(value)), "{words:?}");

            let is_config = matches!(selection, OutboxFlag::Config(_));
            let covers_all_tables = is_table && template.starts_with("rewind") && template.ends_with("--lost");
            let needs_file =
                is_one_of_several && FILE_COMMANDS.contains(&name) && !has_own_outbox && !covers_all_tables;
            assert_eq!(values.contains(&tenant), needs_file, "{words:?}");

            // Any other command repeats the user's flag if the parser takes it, except where that would do harm.
            let mut words_with_flag = plain_words.clone();
            words_with_flag
                .insert(words.iter().position(|word| word.starts_with('-')).unwrap_or(words.len()), flag.clone());
            let is_harmful = matches!((name, selection), ("init", _) | ("migrate", OutboxFlag::MissingFile(_)))
                || (name == "import" || covers_all_tables) && !is_config;
            let needs_flag = if needs_file {
                is_config && template.contains("--lost")
            } else {
                !has_own_outbox && !is_harmful && parse(&words_with_flag).is_ok()
            };
            assert_eq!(values.iter().any(|value| value.starts_with(&path)), needs_flag, "{words:?} for {flag}");
        }
    }
}

#[test]
fn a_command_outside_a_hint_parses_and_needs_no_scope() {
    // These describe a command, or are stored, and advise nobody to run it now.
    const DESCRIPTIONS: [(&str, &str); 7] = [
        ("commands/demo.rs", "demo"),
        ("commands/init.rs", "check"),
        ("config/reference.rs", "run"),
        ("replica/mod.rs", "replicate --remove"),
        ("replica/triggers.rs", "replicate DATABASE --remove"),
        ("src/api.rs", "status --json"),
        ("src/metrics.rs", "status"),
    ];

    let mut wrong = Vec::new();
    for (path, command, kind) in all_suggestions().into_iter().filter(|(.., kind)| *kind != TextKind::Hint) {
        wrong.extend(parse_error(&command).map(|error| format!("{}: {error}", path.display())));

        let is_description = DESCRIPTIONS.iter().any(|(file, text)| path.ends_with(file) && command == *text);
        let is_rust = path.extension().is_some_and(|extension| extension == "rs");
        let needs_hint = kind == TextKind::Plain && is_rust && !is_description && !command.ends_with("--help");
        wrong.extend(needs_hint.then(|| format!("{}: use hint! for `litepost {command}`", path.display())));
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn the_scope_repeats_the_users_flag_but_no_url() {
    let render_for = |arguments: &[&str]| {
        let matches = Cli::command().get_matches_from(["litepost", "status"].iter().chain(arguments));
        hint!("`litepost tail` `litepost migrate`").render(&scope_of(&matches))
    };
    assert_eq!(render_for(&[]), "`litepost tail` `litepost migrate`");
    assert_eq!(render_for(&["-c", "a b"]), "`litepost tail --config 'a b'` `litepost migrate --config 'a b'`");
    assert_eq!(render_for(&["-d", "absent.db"]), "`litepost tail --database absent.db` `litepost migrate`");
    #[cfg(feature = "postgres")]
    assert_eq!(
        render_for(&["-d", "postgres://ada:secret@host/db"]),
        "`litepost tail --database postgres://...` `litepost migrate --database postgres://...`"
    );
}
