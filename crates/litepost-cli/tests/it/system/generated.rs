//! Checks that the generated references are current and that the examples match them. `LITEPOST_UPDATE=1` regenerates them.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use litepost_relay::config::{Config, LoadPurpose, VariableSources, json_schema, reference};

use crate::support::{Answer, Place};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

#[track_caller]
fn is_current(name: &str, wanted: &str) {
    let path = root().join(name);
    if std::env::var_os("LITEPOST_UPDATE").is_some() {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, wanted).unwrap();
    }
    let found = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(found == wanted, "{name} is not current; run: LITEPOST_UPDATE=1 cargo test -p litepost-cli generated");
}

#[test]
fn the_reference_is_current() {
    is_current("docs/reference/configuration.md", &reference());
}

#[test]
fn the_reference_has_every_key_of_a_destination() {
    let page = reference();
    let section = page.split("\n## ").find(|section| section.starts_with("Keys of `[app.NAME.db.D]`")).unwrap();
    for key in ["tables", "writer_class"] {
        assert!(section.contains(&format!("\n| `{key}` |")), "{key}");
    }
}

const COMMANDS_HEAD: &str = "\
# Commands

<!-- Generated from `litepost COMMAND --help`. Regenerate with `cargo xtask docs`. -->

`litepost COMMAND --help` describes a command, and `litepost man COMMAND` prints the same as a manual page. Durations, sizes and times are
written [as in the configuration](configuration.md#durations-and-sizes).
";

fn help(place: &Place, words: &[&str]) -> String {
    let answer = Answer::of(place.command(words).arg("--help").env("COLUMNS", "120").output().unwrap());
    assert_eq!(answer.code, 0, "{answer:#?}");
    answer.stdout.lines().map(str::trim_end).collect::<Vec<_>>().join("\n")
}

/// The names and summaries in a paragraph of help that lists commands.
fn listed(paragraph: &str) -> impl Iterator<Item = (&str, &str)> {
    let rows = paragraph.lines().skip(1).filter_map(|line| line.strip_prefix("  ")?.split_once(' '));
    rows.filter(|(name, _)| !["", "help"].contains(name)).map(|(name, summary)| (name, summary.trim()))
}

/// The lines of a help text. An option's wrapped description stays with its first line.
fn entries(text: &str) -> Vec<String> {
    let mut found: Vec<String> = Vec::new();
    for line in text.lines() {
        match found.last_mut() {
            Some(last) if line.starts_with("        ") => write!(last, "\n{line}").unwrap(),
            _ => found.push(line.to_owned()),
        }
    }
    found
}

/// The long name of the option that an entry describes.
fn flag(entry: &str) -> Option<&str> {
    entry.split_whitespace().take(2).find(|word| word.starts_with("--"))
}

/// The options that many commands have. `pause` has all of them, and two of its own.
fn shared_options(place: &Place) -> Vec<String> {
    let mut options = entries(&help(place, &["pause"]));
    options.retain(|entry| flag(entry).is_some_and(|name| !["--topic", "--key"].contains(&name)));
    options
}

#[test]
fn the_command_reference_is_current() {
    let place = Place::new();
    let overview = help(&place, &[]);
    let (groups, options) = overview.split_once("\n\nOptions:").unwrap();
    let mut page = format!("{COMMANDS_HEAD}\n| Command | Purpose |\n|---|---|\n");
    for (name, summary) in groups.split("\n\n").flat_map(listed) {
        writeln!(page, "| `{name}` | {summary} |").unwrap();
    }
    writeln!(page, "\n## Options and exit codes\n\n```text\nOptions:{options}\n```").unwrap();
    let shared = shared_options(&place).join("\n");
    writeln!(page, "\n## Shared options\n\nMany commands take some of these.\n\n```text\n{shared}\n```").unwrap();
    assert!(page.contains("\n| `dead` | ") && page.contains("--dry-run"), "{page}");
    is_current("docs/reference/commands.md", &page);
}

#[test]
fn the_page_of_destinations_is_current() {
    is_current("docs/reference/destinations.md", &litepost_relay::sinks::reference());
}

#[test]
fn the_schema_is_current() {
    is_current("docs/schema/litepost.schema.json", &format!("{:#}\n", json_schema()));
}

#[test]
fn every_example_loads_without_a_warning_and_fits_the_schema() {
    let validator = jsonschema::validator_for(&json_schema()).unwrap();
    let mut count = 0;
    for entry in std::fs::read_dir(root().join("examples")).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_none_or(|extension| extension != "toml") {
            continue;
        }
        count += 1;
        let given = [("WEBHOOK_TOKEN", "secret"), ("WAREHOUSE_DB", "warehouse.db"), ("BILLING_DB", "billing.db")];
        let config = Config::load_with(&path, VariableSources::of(given), LoadPurpose::Deliver)
            .unwrap_or_else(|error| panic!("{error}"));
        assert!(config.warnings.is_empty(), "{}: {:?}", path.display(), config.warnings);
        let text = std::fs::read_to_string(&path).unwrap();
        let document: serde_json::Value = toml::from_str(&text).unwrap();
        let faults: Vec<String> =
            validator.iter_errors(&document).map(|e| format!("{}: {e}", e.instance_path())).collect();
        assert!(faults.is_empty(), "{}: {faults:#?}", path.display());
    }
    assert!(count >= 3, "only {count} examples");
}

#[test]
fn the_schema_refuses_what_the_loader_refuses() {
    let validator = jsonschema::validator_for(&json_schema()).unwrap();
    let broken = [
        "[apps.shop]\ndatabase = 'x'",
        "[app.shop]\ndatabase = 'x'\nbatchsize = 5",
        "[app.shop]\ndatabase = 'x'\nbatch_size = 0",
        "[app.shop]\ndatabase = 'x'\nordering = 'keys'",
        "[app.shop]\ndatabase = 'x'\ndb_dir = 'y'",
        "[app.shop]",
        "[app.shop]\ndatabase = 'x'\nretry = { frist = 1 }",
        "[app.shop]\ndatabase = 'x'\n[app.shop.sink.a]\ntopics = ['x']",
        "[app.shop]\ndatabase = 'x'\n[app.shop.sink.a]\ntype = 'fil'",
        "[app.shop]\ndatabase = 'x'\n[app.shop.sink.a]\ntype = 'file'\nconnection = { paht = 'x' }",
        "[app.shop]\ndatabase = 'x'\n[app.shop.replica.a]\ntype = 'sqlite'\nconnection = { url = 'x' }",
        "[app.shop]\ndatabase = 'x'\n[app.shop.db.a]\ntype = 'sqlite'\ntables = [{ batch_size = 5 }]",
    ];
    for text in broken {
        let document: serde_json::Value = toml::from_str(text).unwrap();
        assert!(!validator.is_valid(&document), "{text}");
    }
}
