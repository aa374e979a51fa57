//! Warns when a repeated option replaces its earlier value, as it may in the commands that sqloutbox has.
//!
//! clap keeps only the last value, so the command line is also parsed with options that collect all of theirs.
//! Invariant: a value that may hold a password is not shown.

use std::ffi::OsString;

use clap::builder::{Resettable, ValueParser};
use clap::{Arg, ArgAction, ArgMatches, Command, Id};

use crate::args::SecretArg;
use crate::{output, places, report};

/// The options of a command line that take one value, and were given different ones.
#[derive(Default)]
pub(crate) struct RepeatedOptions(Vec<RepeatedOption>);

struct RepeatedOption {
    id: Id,
    flag: String,
    ignored_values: Vec<OsString>,
}

impl RepeatedOptions {
    /// Finds them in the arguments of this process. `parser` must not have been used yet.
    pub(crate) fn find(parser: &Command) -> Self {
        let words: Vec<OsString> = std::env::args_os().skip(1).collect();
        let option_count = words.iter().filter(|word| word.as_encoded_bytes().starts_with(b"-")).count();
        let Some(command) = words.first().and_then(|name| parser.find_subcommand(name)).filter(|_| option_count > 1)
        else {
            return Self::default();
        };

        let mut repeated = Self::default();
        if let Ok(matches) = collecting_parser(command.clone()).try_get_matches_from(&words) {
            repeated.add(command, &matches);
        }
        repeated
    }

    fn add(&mut self, command: &Command, collected: &ArgMatches) {
        for option in command.get_arguments().filter(|argument| keeps_one_value(argument)) {
            let Ok(Some(values)) = collected.try_get_raw(option.get_id().as_str()) else { continue };
            let last_value = values.clone().next_back();
            let ignored_values: Vec<OsString> =
                values.filter(|value| Some(*value) != last_value).map(ToOwned::to_owned).collect();

            if let Some(name) = option.get_long().filter(|_| !ignored_values.is_empty()) {
                self.0.push(RepeatedOption { id: option.get_id().clone(), flag: format!("--{name}"), ignored_values });
            }
        }

        if let Some((name, collected)) = collected.subcommand()
            && let Some(subcommand) = command.find_subcommand(name)
        {
            self.add(subcommand, collected);
        }
    }

    /// Warns of each. `matches` is the accepted command line; most commands refuse a repetition instead.
    pub(crate) fn warn(&self, matches: &ArgMatches) {
        let levels = || std::iter::successors(Some(matches), |level| Some(level.subcommand()?.1));
        // The relay of `run -- COMMAND` gets its supervisor's arguments, and that process has warned.
        if levels().any(|level| matches!(level.try_get_one::<bool>("supervised"), Ok(Some(true)))) {
            return;
        }

        for RepeatedOption { id, flag, ignored_values } in &self.0 {
            let is_secret = levels().any(|level| matches!(level.try_get_one::<SecretArg>(id.as_str()), Ok(Some(_))));
            let ignored = if is_secret || ignored_values.iter().any(|value| places::may_hold_password(value)) {
                "all but the last value are".to_owned()
            } else {
                let values: Vec<_> =
                    ignored_values.iter().map(|value| format!("'{}'", value.to_string_lossy())).collect();
                format!("{} {}", output::harmless(&values.join(", ")), if values.len() == 1 { "is" } else { "are" })
            };
            report::warning(
                &format!("{flag} is given more than once, and {ignored} ignored"),
                "give it once; to use several values, run the command for each",
            );
        }
    }
}

fn keeps_one_value(argument: &Arg) -> bool {
    !argument.is_positional() && matches!(argument.get_action(), ArgAction::Set)
}

/// `command` with options that collect their values, and without the parsers of values, some of which register a URL.
fn collecting_parser(command: Command) -> Command {
    let collect_values = |argument: Arg| {
        if !argument.get_action().takes_values() {
            return argument;
        }

        let argument = argument.value_parser(ValueParser::os_string());
        if keeps_one_value(&argument) {
            argument.action(ArgAction::Append).overrides_with(Resettable::<Id>::Reset)
        } else {
            argument
        }
    };
    command.mut_args(collect_values).mut_subcommands(collecting_parser)
}
