//! What every connection of litepost needs: its settings, secrets, URLs and TLS.
//!
//! This crate is internal and outside semantic versioning, except for what `litepost-sinks` re-exports.

pub mod hidden;
pub mod http;
pub mod mask;
pub mod settings;
pub mod tls;
pub mod uri;

/// How to get a build that has `feature`.
#[must_use]
pub fn rebuild_hint(feature: &str) -> String {
    format!("in the source directory, run: cargo install --locked --path crates/litepost-cli --features {feature}")
}
