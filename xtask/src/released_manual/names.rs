//! Looks up each flag, configuration key, metric, Python name and Node.js name of the released manual in the current code.
//!
//! A name is a line of text that begins with its kind, such as `metric litepost_log_rows`. Invariant: a kind for which the manual
//! yields no name is an error, so that the check cannot pass by finding nothing.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use pulldown_cmark::{Event, Parser, Tag, TagEnd};
use regex::Regex;
use serde_json::Value;

use super::{breaks, flags};
use crate::quickstart::Folder;
use crate::shell::{command, path_with, read, root};
use crate::tidy::Source;
use crate::{Finding, blocks, setup};

type Names = BTreeSet<String>;

/// The programs that list the current names.
const SCRIPTS: &str = "tests/release/manual";

/// Fails unless the names of `manual` that no longer exist are exactly `listed_breaks`.
///
/// `checkout` has the release's clients and JSON Schema.
pub fn check(manual: &[Source], checkout: &Path, listed_breaks: &Names) -> Result<()> {
    let binary = std::path::absolute(blocks::litepost()?)?;
    let code: Vec<String> = manual.iter().flat_map(code_pieces).collect();
    let words: BTreeSet<&str> = code.iter().flat_map(|piece| piece.split(is_separator)).collect();

    let current_flags = flags::in_binary(&binary)?;
    let commands = table_rows(manual, "docs/reference/commands.md", "| Command |")?;
    let commands: Vec<&str> = commands.iter().map(|row| row[0].trim_matches('`')).collect();
    let kinds = [
        ("flag", flags::in_code(&code, &commands, &current_flags)?, current_flags),
        ("key", schema_keys(checkout)?, schema_keys(&root())?),
        ("metric", documented_metrics(manual)?, served_metrics(&binary)?),
        ("python", documented(python_names(checkout)?, &words), python_names(&root())?),
        ("node", documented(node_names(checkout)?, &words), node_names(&root())?),
    ];

    let mut missing = Names::new();
    for (kind, released, current) in kinds {
        ensure!(!released.is_empty(), "the released manual has no name of the kind `{kind}`");
        println!("{kind}: {} released names", released.len());
        missing.extend(released.difference(&current).map(|name| format!("{kind} {name}")));
    }
    compare_with_breaks(&missing, listed_breaks)
}

fn compare_with_breaks(missing: &Names, listed_breaks: &Names) -> Result<()> {
    let unlisted = missing.difference(listed_breaks).map(|name| format!("missing name: {name}"));
    let stale = listed_breaks.difference(missing).map(|name| format!("listed, but not missing: {name}"));
    let problems: Vec<String> = unlisted.chain(stale).collect();
    if problems.is_empty() {
        return Ok(());
    }

    Err(Finding(format!("the missing names differ from {}:\n{}", breaks::FILE, problems.join("\n"))).into())
}

fn is_separator(character: char) -> bool {
    !character.is_alphanumeric() && character != '_'
}

/// The code spans and code blocks of a page, or the whole of an example's file.
fn code_pieces(source: &Source) -> Vec<String> {
    if !source.is("md") {
        return vec![source.text.clone()];
    }

    let mut pieces = Vec::new();
    let mut open_block: Option<String> = None;
    for event in Parser::new(&source.text) {
        match event {
            Event::Code(span) => pieces.push(span.to_string()),
            Event::Start(Tag::CodeBlock(_)) => open_block = Some(String::new()),
            Event::Text(text) => open_block.iter_mut().for_each(|block| block.push_str(&text)),
            Event::End(TagEnd::CodeBlock) => pieces.extend(open_block.take()),
            _ => {}
        }
    }
    pieces
}

/// The cells of those tables of a page whose first line begins with `header`.
fn table_rows<'a>(manual: &'a [Source], page_name: &str, header: &str) -> Result<Vec<Vec<&'a str>>> {
    let page = manual.iter().find(|source| source.name == page_name).context(format!("{page_name} is missing"))?;
    let tables = page.text.split("\n\n").filter(|paragraph| paragraph.starts_with(header));
    let rows = tables.flat_map(|table| table.lines().skip(2));
    Ok(rows.map(|row| row.split('|').skip(1).map(str::trim).collect()).collect())
}

/// Every key and enumerated value in a checkout's JSON Schema. A test in `.ci/run` keeps that file equal to the code's.
fn schema_keys(checkout: &Path) -> Result<Names> {
    let schema = serde_json::from_slice(&std::fs::read(checkout.join("docs/schema/litepost.schema.json"))?)?;
    let mut names = Names::new();
    add_keys(&schema, &schema, "", &mut names);
    Ok(names)
}

/// Adds the keys below `path`, such as `.app.*.sink.*(file).connection.path`.
fn add_keys(document: &Value, schema: &Value, path: &str, names: &mut Names) {
    let list = |keyword: &str| schema[keyword].as_array().into_iter().flatten();
    for value in list("enum").chain(schema.get("const")) {
        names.insert(format!("{path} = {value}"));
    }
    for (name, inner) in schema["properties"].as_object().into_iter().flatten() {
        names.insert(format!("{path}.{name}"));
        add_keys(document, inner, &format!("{path}.{name}"), names);
    }

    let referenced = schema["$ref"].as_str().and_then(|reference| document.pointer(&reference[1..]));
    for inner in ["allOf", "anyOf", "oneOf"].into_iter().flat_map(list).chain(referenced) {
        add_keys(document, inner, path, names);
    }

    let sink_type = schema["if"]["properties"]["type"]["const"].as_str().unwrap_or_default();
    for (keyword, step) in [("additionalProperties", ".*"), ("items", "[]"), ("then", &format!("({sink_type})"))] {
        if let Some(inner) = schema.get(keyword) {
            add_keys(document, inner, &format!("{path}{step}"), names);
        }
    }
}

/// The metrics in the manual's tables, alone and with each of their labels.
fn documented_metrics(manual: &[Source]) -> Result<Names> {
    let mut names = Names::new();
    for row in table_rows(manual, "docs/operate/monitoring.md", "| Metric | Labels |")? {
        for metric in row[0].split(", ").map(|cell| cell.trim_matches('`')) {
            let labels = row[1].split(", ").filter(|label| !label.is_empty());
            names.extend(labels.map(|label| format!("{metric} {label}")));
            names.insert(metric.to_owned());
        }
    }
    Ok(names)
}

/// The metrics that a relay serves, in the same form. A histogram has the name and labels of its `_count`.
fn served_metrics(binary: &Path) -> Result<Names> {
    let folder = Folder::new()?;
    let mut scrape = command(root().join(SCRIPTS).join("metrics.sh"), &[]);
    scrape.env("PATH", path_with(binary.parent().map(Path::to_owned).as_slice()));
    let samples = read(scrape.env("PYTHONPATH", root().join("clients/python/src")).current_dir(folder.path()))?;

    let sample = Regex::new(r"(?m)^(\w+?)(?:_count)?[{ ](.*)")?;
    let label = Regex::new(r#"(\w+)=""#)?;
    let mut names = Names::new();
    for (_, [metric, rest]) in sample.captures_iter(&samples).map(|captures| captures.extract()) {
        names.extend(label.captures_iter(rest).map(|captures| format!("{metric} {}", &captures[1])));
        names.insert(metric.to_owned());
    }
    Ok(names)
}

fn python_names(checkout: &Path) -> Result<Names> {
    let mut python = command(setup::python_client()?.join("python"), &[&format!("{SCRIPTS}/python_names.py")]);
    Ok(read(python.env("PYTHONPATH", checkout.join("clients/python/src")))?.lines().map(str::to_owned).collect())
}

fn node_names(checkout: &Path) -> Result<Names> {
    let mut node = command("node", &[&format!("{SCRIPTS}/node-names.cjs")]);
    Ok(read(node.arg(checkout.join("clients/node")))?.lines().map(str::to_owned).collect())
}

/// Those of a client's public `names` that the manual shows, judging by the `words` in its code.
///
/// A member is spelled `OWNER::MEMBER`. Its owner need not occur, because a manual shows `job.enqueue` without naming the class of
/// `job`. So a member with a common name may count as documented although it is not.
fn documented(mut names: Names, words: &BTreeSet<&str>) -> Names {
    names.retain(|name| {
        let rest = name.rsplit("::").next().unwrap_or(name);
        let rest = rest.split(" is ").next().unwrap_or(rest);
        let mut identifiers = rest.split(is_separator).filter(|word| word.starts_with(char::is_alphabetic));
        identifiers.all(|word| words.contains(word))
    });
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(names: &[&str]) -> Names {
        names.iter().map(|&name| name.to_owned()).collect()
    }

    #[test]
    fn a_name_is_documented_if_the_manual_has_its_words() {
        let shown = ["litepost.Job::enqueue(0: db)", "litepost.enqueue(key=) is optional"];
        let hidden = ["litepost.Job::enqueue(clock=)", "litepost.internal.enqueue"];
        let words = BTreeSet::from(["litepost", "enqueue", "db", "key"]);

        assert_eq!(documented(names(&[shown, hidden].concat()), &words), names(&shown));
    }

    #[test]
    fn the_missing_names_must_equal_the_listed_breaks() {
        assert!(compare_with_breaks(&names(&["key .a"]), &names(&["key .a"])).is_ok());

        let error = compare_with_breaks(&names(&["key .a"]), &names(&["key .b"])).unwrap_err().to_string();
        assert!(error.ends_with("missing name: key .a\nlisted, but not missing: key .b"), "{error}");
    }
}
