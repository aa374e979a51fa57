//! What every connection of litepost needs: its settings, secrets, URLs and TLS.
//!
//! This crate is internal and outside semantic versioning, except for what `litepost-sinks` re-exports.

pub mod defaults;
pub mod hidden;
pub mod http;
pub mod mask;
pub mod pem;
pub mod settings;
pub mod tls;
pub mod uri;
pub mod url_options;

/// An error with its causes, on one line.
#[must_use]
pub fn one_line(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |cause| cause.source()).map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }

    // An error about the server's certificate gets an explanation.
    tls::explained(&text.replace(['\n', '\r'], " "))
}

/// How to get a build that has `feature`.
#[must_use]
pub fn rebuild_hint(feature: &str) -> String {
    format!("add {feature} to --features in your install command; see docs/start/install.md")
}
