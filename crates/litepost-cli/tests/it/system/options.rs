//! Walks every option of every command, and every field of the HTTP API.
//!
//! The product lists its options, and the TOML files in `options/` say how to try them. Each option is added to each mode of
//! its command, on a fresh copy of one fixture. It must change the result, be refused, or be named in a warning. To handle a
//! new option, add a sample to its command's table, or a reason to `exempt.toml`.

mod api;
mod command_line;
mod fixture;
mod tables;
mod walk;

use std::collections::BTreeSet;

use litepost_testkit::cli::Project;

use self::api::HttpApi;
use self::command_line::CommandLine;
use self::fixture::Fixture;
use self::walk::Interface;

const OPERATOR_TABLES: [&str; 2] = ["dead_letters.toml", "delivery.toml"];
const OTHER_TABLES: [&str; 2] = ["inspection.toml", "data.toml"];
const API_TABLE: &str = "api.toml";

#[track_caller]
fn assert_no_problems(problems: &[String]) {
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
}

fn walk_tables(interface: &impl Interface, fixture: &Fixture, names: &[&str]) {
    let known_options = interface.list_options(&fixture.project);
    let mut problems = Vec::new();
    for (command, entry) in &tables::read_commands(names) {
        problems.extend(walk::walk_command(interface, fixture, command, entry, &known_options[command]));
    }
    assert_no_problems(&problems);
}

#[test]
fn options_of_operator_commands_are_honoured_or_refused() {
    walk_tables(&CommandLine, &Fixture::prepare(), &OPERATOR_TABLES);
}

#[test]
fn options_of_other_commands_are_honoured_or_refused() {
    walk_tables(&CommandLine, &Fixture::prepare(), &OTHER_TABLES);
}

#[test]
fn fields_of_the_api_are_honoured_or_refused() {
    let fixture = Fixture::prepare();
    let api = HttpApi::serving(&fixture.project, &[".", "twin", "damaged", "drained"]);
    walk_tables(&api, &fixture, &[API_TABLE]);
}

#[test]
fn every_option_is_walked_or_exempt() {
    let project = Project::new();
    let mut known_options = CommandLine.list_options(&project);
    known_options.extend(HttpApi::serving(&project, &[]).list_options(&project));
    let entries = tables::read_commands(&[&OPERATOR_TABLES[..], &OTHER_TABLES, &[API_TABLE]].concat());
    let exemptions = tables::read_exemptions();

    let mut problems = Vec::new();
    let mut used_exemptions = BTreeSet::new();
    for (command, options) in &known_options {
        for option in options {
            let is_walked = entries.get(command).is_some_and(|entry| walk::covers(entry, options, option));
            let candidates = [command.as_str(), "*"].map(|command| (command.to_owned(), option.clone()));
            match candidates.into_iter().find(|candidate| exemptions.contains(candidate)) {
                _ if is_walked => {}
                Some(exemption) => drop(used_exemptions.insert(exemption)),
                None => problems.push(format!("{command}: {option} is neither walked nor exempt")),
            }
        }
    }

    let unused_exemptions = exemptions.difference(&used_exemptions);
    problems.extend(unused_exemptions.map(|(command, option)| format!("{command}: {option} needs no exemption")));
    assert_no_problems(&problems);
}
