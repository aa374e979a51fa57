//! Logging: for people on a terminal, JSON elsewhere, always on stderr.
//!
//! Called once by `main`. `RUST_LOG` (tracing's own filter) goes before `LOG_LEVEL` (one word for all).

mod escaped;
mod json;

use std::io::IsTerminal as _;

use litepost_relay::relay::OUTBOX_SPAN;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::util::SubscriberInitExt as _;

/// Starts logging at `default` unless the environment says otherwise.
pub(crate) fn start(default: &str) {
    let (filter, complaint) = filter(default);
    let filter = format!("{OUTBOX_SPAN}=error").parse().into_iter().fold(filter, EnvFilter::add_directive);
    // A reader of the log that goes away must not end a relay: a line that cannot be written is lost, and the complaint
    // about it, which would go to the same place and panic there, is not made.
    let builder = tracing_subscriber::fmt().with_env_filter(filter).log_internal_errors(false);
    // A program that embeds this binary's code may have set its own.
    let _ = if std::io::stderr().is_terminal() {
        builder.with_writer(std::io::stderr).fmt_fields(escaped::EscapedFields).with_target(false).finish().try_init()
    } else {
        builder
            .with_writer(|| escaped::EscapedStderr)
            .json()
            .flatten_event(true)
            .with_ansi(false)
            .map_event_format(json::DatabaseFieldFormat)
            .finish()
            .try_init()
    };
    if let Some(complaint) = complaint {
        tracing::warn!("{complaint}");
    }
}

fn filter(default: &str) -> (EnvFilter, Option<String>) {
    for name in ["RUST_LOG", "LOG_LEVEL"] {
        let Some(text) = std::env::var(name).ok().filter(|text| !text.is_empty()) else { continue };
        let text = text.to_lowercase();
        let asked =
            if matches!(text.as_str(), "error" | "warn" | "info") { quiet(&text) } else { with_relay_crates(&text) };
        return match EnvFilter::try_new(asked) {
            Ok(filter) => (without_payloads(filter), None),
            Err(error) => (
                without_payloads(EnvFilter::new(default)),
                Some(format!("{name} is invalid ({error}); logging at {default}")),
            ),
        };
    }
    (without_payloads(EnvFilter::new(quiet(default))), None)
}

/// A level for `litepost_relay` also applies to the crates that the relay consists of.
fn with_relay_crates(directives: &str) -> String {
    let level = directives.split(',').rev().find_map(|directive| match directive.trim() {
        "litepost_relay" => Some("trace"),
        other => other.strip_prefix("litepost_relay="),
    });
    let Some(level) = level else { return directives.to_owned() };

    // These come first, so that a directive that names one of the crates wins.
    format!("litepost_engine={level},litepost_sinks={level},litepost_sql={level},litepost_connect={level},{directives}")
}

/// The log of the libraries below is of interest to nobody at this level.
fn quiet(level: &str) -> String {
    format!(
        "{level},hyper=warn,reqwest=warn,rustls=warn,lapin=off,rumqttc=error,async_nats::connector=off,opentelemetry=warn"
    )
}

/// What is never logged, whatever the environment asks for. The AMQP client logs a returned message whole, payload
/// included; the relay tells of it without. The AWS SDK logs what it signs, session token included, and whole requests.
/// The SQL parser and the PostgreSQL client log statements and their values. The file watcher logs each write, which never
/// ends if the log is in a watched directory.
const NEVER: [&str; 8] = [
    "lapin::returned_messages=off",
    "aws_sigv4=info",
    "aws_sigv4::http_request::sign=off",
    "aws_smithy_runtime=info",
    "sqlite3Parser=off",
    "scanner=off",
    "tokio_postgres=off",
    "notify=warn",
];

fn without_payloads(filter: EnvFilter) -> EnvFilter {
    let directives = NEVER.iter().filter_map(|directive| directive.parse().ok());
    directives.fold(filter, EnvFilter::add_directive)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_relays_level_covers_its_crates_unless_they_have_their_own() {
        let directives = super::with_relay_crates("warn,litepost_relay=debug,litepost_sql=error");
        let filter = super::EnvFilter::new(directives).to_string();

        for expected in
            ["litepost_engine=debug", "litepost_sinks=debug", "litepost_connect=debug", "litepost_sql=error"]
        {
            assert!(filter.contains(expected), "{filter}");
        }
        assert!(!filter.contains("litepost_sql=debug"), "{filter}");
        assert_eq!(super::with_relay_crates("litepost_relay::relay=debug"), "litepost_relay::relay=debug");
    }
}
