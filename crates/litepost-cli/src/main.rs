//! The `litepost` command: configuration in, one file per command, exit codes out.
//!
//! Called by people, scripts and service managers. Invariant: data goes to stdout, everything else to stderr; the exit
//! code is 0 when all is fine, 1 for a finding or the user's error, 2 for something unexpected. (A command line that cannot be
//! understood is the user's error, but of sqloutbox's commands, where it is 2, as their scripts know it.)

mod args;
mod capture;
mod cli;
mod clock;
mod commands;
mod copies;
mod event_name;
mod events;
mod failed_events;
mod failure;
mod file_loop;
mod filesystem;
mod flags;
mod help;
mod hints;
mod listing;
mod logging;
mod older;
mod operation_args;
mod output;
mod places;
mod platform;
mod relays;
mod repeated_options;
mod replicas;
mod report;
mod secret_file;
mod shared_key;
#[cfg(all(target_os = "linux", target_env = "gnu", target_feature = "crt-static"))]
mod static_glibc;
mod status_rows;
mod stop;
mod store;
mod table_import;
mod telemetry;
mod unrouted;
mod workdir;

use std::process::ExitCode;

use clap::FromArgMatches as _;
use clap::error::ErrorKind;
use litepost_relay::sinks::terminal;

use crate::cli::Cli;
use crate::failure::CommandError;
use crate::repeated_options::RepeatedOptions;

fn main() -> ExitCode {
    #[cfg(all(target_os = "linux", target_env = "gnu", target_feature = "crt-static"))]
    static_glibc::use_builtin_lookups();
    litepost::process::tune();
    platform::run_main(run)
}

fn run() -> ExitCode {
    #[cfg(all(feature = "failpoints", target_os = "linux"))]
    litepost_torture::disk::obey();
    // Two TLS providers in one process make rustls panic, so ours is named before anything opens a connection; another
    // one cannot be there yet.
    litepost_connect::tls::ensure_provider();
    #[cfg(feature = "postgres")]
    litepost_postgres::name_other_outboxes();
    let parser = help::command();
    let repeated_options = RepeatedOptions::find(&parser);
    let parsed = parser.try_get_matches().inspect(|matches| repeated_options.warn(matches));
    let (cli, mut scope) =
        match parsed.and_then(|matches| Ok((Cli::from_arg_matches(&matches)?, hints::scope_of(&matches)))) {
            Ok(parsed) => parsed,
            Err(error) => return usage(&error),
        };
    logging::start(cli.command.log_level());
    // What was open is not used again after a panic: the process ends, with the exit code of whatever is unexpected.
    match std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| cli::run(cli, &mut scope))) {
        Ok(Ok(())) => ExitCode::SUCCESS,
        Ok(Err(failure)) => {
            report::failure(&failure, &scope);
            ExitCode::from(failure.exit_code())
        }
        Err(_) => {
            report::say(&format!("  hint: {}", CommandError::OURS));
            ExitCode::from(CommandError::UNEXPECTED)
        }
    }
}

/// The commands of which a command line that cannot be understood has another exit code: those that sqloutbox has, whose scripts know
/// its, and the one where 1 means that a message is a duplicate.
const UNEXPECTED_USAGE: [&str; 9] =
    ["runservice", "init", "verify", "status", "dead-letter", "skip", "preflight", "migrate", "inbox"];

/// Help and version are answers; anything else is a command line that cannot be understood.
fn usage(error: &clap::Error) -> ExitCode {
    let mut words = std::env::args_os().skip(1);
    let command = words.next();
    if command.is_none() && error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand {
        // Nobody is left to be told when the terminal is gone.
        let _ = help::command().print_help();
        return ExitCode::SUCCESS;
    }
    // clap repeats an argument that it did not expect.
    let is_url = |word: &std::ffi::OsString| places::may_hold_password(word);
    let text = error.to_string();
    match std::env::args_os().filter(is_url).find(|url| error.use_stderr() && text.contains(&*url.to_string_lossy())) {
        Some(url) => report::say(&text.replace(&*url.to_string_lossy(), "URL")),
        None if std::env::args_os().any(|word| word.to_string_lossy().contains(terminal::is_unsafe))
            && error.use_stderr() =>
        {
            report::say(&text);
        }
        None => drop(error.print()),
    }
    let unexpected = command.is_some_and(|command| UNEXPECTED_USAGE.iter().any(|&name| command == name));
    match (error.use_stderr(), unexpected) {
        (false, _) => ExitCode::SUCCESS,
        (true, false) => ExitCode::from(CommandError::USER),
        (true, true) => ExitCode::from(CommandError::UNEXPECTED),
    }
}
