//! Checks that no released command, flag or flag value has disappeared.
//!
//! A unit test, because only the parser knows hidden commands and aliases. The other interfaces are checked in
//! `tests/it/release/`.

use std::collections::BTreeSet;

use clap::{Arg, Command, CommandFactory as _};

use crate::cli::Cli;

/// Every way to spell an argument. A positional one is known by its position.
fn spellings(argument: &Arg) -> Vec<String> {
    let long = argument.get_long().into_iter().chain(argument.get_all_aliases().unwrap_or_default());
    let short = argument.get_short().into_iter().chain(argument.get_all_short_aliases().unwrap_or_default());
    let mut all: Vec<String> = long.map(|name| format!("--{name}")).collect();
    all.extend(short.map(|letter| format!("-{letter}")));
    all.extend(argument.get_index().map(|index| format!("<{index}>")));
    all.extend(argument.get_env().map(|name| format!("${}", name.display())));
    all
}

fn collect(command: &Command, path: &str, names: &mut BTreeSet<String>) {
    names.insert(path.to_owned());
    for argument in command.get_arguments() {
        for spelling in spellings(argument) {
            for value in argument.get_possible_values() {
                names.extend(value.get_name_and_aliases().map(|value| format!("{path} {spelling}={value}")));
            }
            names.insert(format!("{path} {spelling}"));
        }
    }
    for subcommand in command.get_subcommands() {
        for name in subcommand.get_all_aliases().chain([subcommand.get_name()]) {
            collect(subcommand, &format!("{path} {name}"), names);
        }
    }
}

#[test]
fn released_commands_and_flags_remain() {
    let mut command = Cli::command();
    command.build();
    let mut names = BTreeSet::new();
    collect(&command, "litepost", &mut names);
    litepost_testkit::release::assert_kept("commands", &names);
}
