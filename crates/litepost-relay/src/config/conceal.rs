//! Keeps the secrets of a destination's `connection` out of everything that the destination reports.
//!
//! Secret are the values of variables, files and commands, the credentials in URLs, and the values of keys that name a secret.
//! Invariant: a message is masked before the relay stores, logs or shortens it.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use litepost_connect::mask::{self, HIDDEN, SecretMasks};
use litepost_core::{Outcome, Rejection, Seq, Unavailable};
use litepost_engine::recovery::Ledger;

use super::reader::{TomlEntry, TomlNode, TomlValue};
use super::secrets::{REFERENCES, is_secret};
use crate::inspect::InspectionFinding;
use crate::sink::{Batch, LedgerAccess, LedgerSelector, Sink, SinkContext, SinkFactory};

/// Stands for the key `path` of a webhook's `requests`.
const URL_PATH_KEY: &str = "url_path";

/// `factory` with masked messages; itself if the connection has no secret.
pub(super) fn with_masked_secrets(
    destination: &Arc<str>,
    connection: &[TomlEntry],
    factory: Arc<dyn SinkFactory>,
) -> Arc<dyn SinkFactory> {
    let mut secrets = SecretMasks::default();
    collect_table_secrets(connection, &mut secrets);
    if secrets.is_empty() {
        return factory;
    }

    mask::register(destination, secrets);
    Arc::new(SecretMasker { inner: factory, destination: Arc::clone(destination) })
}

/// Adds the secrets of all strings in `entries`, at any depth, to `secrets`.
fn collect_table_secrets(entries: &[TomlEntry], secrets: &mut SecretMasks) {
    fn collect_node_secrets(key: &str, node: &TomlNode, secrets: &mut SecretMasks) {
        match &node.value {
            TomlValue::Text(text) => collect_text_secrets(key, text, &node.inserted, secrets),
            TomlValue::Array(items) => items.iter().for_each(|item| collect_node_secrets(key, item, secrets)),
            TomlValue::Table(entries) => {
                collect_table_secrets(entries, secrets);

                // Unlike a file's path, that of a request is part of a URL.
                let request_paths = entries.iter().filter(|entry| key == "requests" && entry.key == "path");
                request_paths
                    .filter_map(|entry| entry.node.as_ref())
                    .for_each(|path| collect_node_secrets(URL_PATH_KEY, path, secrets));
            }
            _ => {}
        }
    }

    for entry in entries {
        entry.node.iter().for_each(|node| collect_node_secrets(&entry.key, node, secrets));
    }
}

/// Adds the secrets in `text`, the value of `key`. `substitutions` are the values that were inserted into it, each with
/// the `${…}` reference that it replaced.
pub(super) fn collect_text_secrets(
    key: &str,
    text: &str,
    substitutions: &[(String, String)],
    secrets: &mut SecretMasks,
) {
    // An error about a file must name it.
    let last_key = key.rsplit('.').next().unwrap_or(key);
    if last_key == "path" || last_key.starts_with("tls_") {
        return;
    }

    for (value, reference) in substitutions {
        // A default or a command may contain a secret too, so only a plain variable is named.
        let reference_body = reference.strip_prefix("${").and_then(|rest| rest.strip_suffix('}')).unwrap_or("?");
        let is_plain_variable =
            reference_body.chars().all(|character| character.is_ascii_alphanumeric() || character == '_');
        let replacement = if is_plain_variable {
            reference
        } else if REFERENCES.iter().any(|prefix| reference_body.starts_with(prefix)) {
            // The value is from a file, a command or a credential.
            HIDDEN
        } else {
            continue;
        };
        secrets.add_within(text, value, replacement);

        if text.starts_with("http") || key == URL_PATH_KEY {
            // A receiver may repeat any part of a path or a query, and any part may be the token.
            let path_and_query = value.split_once("://").map_or(&**value, |(_, url)| {
                let (_host, path_and_query) = url.split_once('/').unwrap_or_default();
                path_and_query
            });
            let parts =
                path_and_query.split(['/', '?', '&']).map(|part| part.split_once('=').map_or(part, |(_, value)| value));
            parts.for_each(|part| secrets.add(part, HIDDEN));
        }
    }

    secrets.add_logins(text);
    if is_secret(key) {
        secrets.add(text, HIDDEN);
    }
}

/// A factory or a connection whose messages are masked.
struct SecretMasker<T> {
    inner: T,
    destination: Arc<str>,
}

impl<T> SecretMasker<T> {
    fn mask(&self, text: &mut String) {
        *text = mask::apply(&self.destination, text);
    }

    fn mask_error(&self, mut error: Unavailable) -> Unavailable {
        error.edit_texts(|text| self.mask(text));
        error
    }
}

impl SinkFactory for SecretMasker<Arc<dyn SinkFactory>> {
    fn wrapped_factory(&self) -> Option<Arc<dyn SinkFactory>> {
        Some(Arc::clone(&self.inner))
    }

    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async move {
            let inner = self.inner.connect(context).await.map_err(|error| self.mask_error(error))?;
            Ok(Box::new(SecretMasker { inner, destination: Arc::clone(&self.destination) }) as Box<dyn Sink>)
        })
    }

    fn inspect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Vec<InspectionFinding>, Unavailable>> {
        Box::pin(async move {
            let mut findings = self.inner.inspect(context).await.map_err(|error| self.mask_error(error))?;
            for finding in &mut findings {
                self.mask(&mut finding.message);
                finding.hint.edit_texts(|text| self.mask(text));
            }
            Ok(findings)
        })
    }

    fn ledger(&self) -> Option<Arc<dyn LedgerAccess>> {
        Some(Arc::new(SecretMasker { inner: self.inner.ledger()?, destination: Arc::clone(&self.destination) }))
    }

    fn recheck<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Option<Unavailable>, Unavailable>> {
        Box::pin(async move {
            let loss = self.inner.recheck(context).await.map_err(|error| self.mask_error(error))?;
            Ok(loss.map(|error| self.mask_error(error)))
        })
    }
}

impl LedgerAccess for SecretMasker<Arc<dyn LedgerAccess>> {
    fn read<'a>(
        &'a self,
        selector: &'a LedgerSelector,
        with_events: bool,
    ) -> BoxFuture<'a, Result<Ledger, Unavailable>> {
        Box::pin(async move { self.inner.read(selector, with_events).await.map_err(|error| self.mask_error(error)) })
    }

    fn rename<'a>(&'a self, from: &'a LedgerSelector, to: &'a str) -> BoxFuture<'a, Result<(), Unavailable>> {
        Box::pin(async move { self.inner.rename(from, to).await.map_err(|error| self.mask_error(error)) })
    }

    fn inherited<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Vec<Seq>, Unavailable>> {
        Box::pin(async move { self.inner.inherited(context).await.map_err(|error| self.mask_error(error)) })
    }
}

impl Sink for SecretMasker<Box<dyn Sink>> {
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(async move {
            let mut outcomes = self.inner.deliver(batch).await;
            for outcome in &mut outcomes {
                match outcome {
                    Outcome::Rejected(Rejection { message, traceback, .. }) => {
                        std::iter::once(message).chain(traceback).for_each(|text| self.mask(text));
                    }
                    Outcome::Unavailable(error) => error.edit_texts(|text| self.mask(text)),
                    Outcome::Delivered | Outcome::Deferred => {}
                }
            }
            outcomes
        })
    }

    litepost_sinks::forward_sink!(inner);
}
