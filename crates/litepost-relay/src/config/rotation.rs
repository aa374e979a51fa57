//! Reads a destination's secrets again after it has failed, so that a rotated password needs no reload.
//!
//! Wraps the factory of every destination whose `connection` refers to a file, a command or a credential. Drivers report
//! a refused login in many ways, so any unavailability counts; a denial only shortens the wait between two reads.
//! Invariants: a secret that cannot be read or used leaves the current one in place; no value reaches a message.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures_util::future::BoxFuture;
use litepost_connect::mask;
use litepost_core::{Millis, Outcome, Unavailable, UnavailableKind};

use super::reader::{TomlEntry, TomlNode, TomlValue, table_of};
use super::secret_source::SecretReference;
use crate::clock;
use crate::sink::{Batch, Sink, SinkContext, SinkFactory, SinkSettings, SinkType};

/// Least time between two reads when the destination denies access.
const AFTER_DENIAL_MS: i64 = 1_000;
/// The same after any other failure. A command may be slow, or billed by the call.
const AFTER_FAILURE_MS: i64 = 30_000;

/// The strings of `entries` that come from files and commands.
fn references(entries: &mut [TomlEntry]) -> Vec<(&SecretReference, &mut String)> {
    fn of_node(node: &mut TomlNode) -> Vec<(&SecretReference, &mut String)> {
        match &mut node.value {
            TomlValue::Text(text) => node.reference.as_deref().map(|reference| (reference, text)).into_iter().collect(),
            TomlValue::Array(items) => items.iter_mut().flat_map(of_node).collect(),
            TomlValue::Table(entries) => references(entries),
            _ => Vec::new(),
        }
    }
    entries.iter_mut().filter_map(|entry| entry.node.as_mut()).flat_map(of_node).collect()
}

/// `factory`, made again when its secrets have changed; itself when it has none to read.
pub(super) fn follow(
    kind: &'static SinkType,
    settings: SinkSettings,
    connection: &[TomlEntry],
    factory: Arc<dyn SinkFactory>,
) -> Arc<dyn SinkFactory> {
    let mut entries = connection.to_vec();
    // An exclusive destination has no login, and a second factory would be locked out by the first.
    if factory.is_exclusive() || references(&mut entries).is_empty() {
        return factory;
    }
    let state = RotationState { factory, settings, interval_ms: None, read_at: None, reading: false };
    Arc::new(RotatingFactory(Arc::new(RotatingSecrets { kind, entries, state: Mutex::new(state) })))
}

struct RotatingSecrets {
    kind: &'static SinkType,
    entries: Vec<TomlEntry>,
    state: Mutex<RotationState>,
}

struct RotationState {
    factory: Arc<dyn SinkFactory>,
    /// What `factory` was made from.
    settings: SinkSettings,
    /// Set by a failure: the secrets are read again this long after `read_at`.
    interval_ms: Option<i64>,
    read_at: Option<Millis>,
    reading: bool,
}

impl RotatingSecrets {
    fn state(&self) -> MutexGuard<'_, RotationState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn factory(&self) -> Arc<dyn SinkFactory> {
        Arc::clone(&self.state().factory)
    }

    fn failed(&self, kind: UnavailableKind) {
        let interval = if kind == UnavailableKind::Denied { AFTER_DENIAL_MS } else { AFTER_FAILURE_MS };
        let mut state = self.state();
        state.interval_ms = Some(state.interval_ms.map_or(interval, |before| before.min(interval)));
    }

    /// Whether a read is due. The caller must then call [`RotatingSecrets::read`].
    fn begin_read(&self) -> bool {
        let mut state = self.state();
        let is_due = |interval| state.read_at.is_none_or(|at| clock::mono().since(at) >= interval);
        let begins = !state.reading && state.interval_ms.is_some_and(is_due);
        if begins {
            (state.reading, state.interval_ms) = (true, None);
        }
        begins
    }

    /// Blocks while commands run.
    fn read(&self) {
        let mut settings = self.state().settings.clone();
        let made = self.remake(&mut settings);
        let mut state = self.state();
        (state.reading, state.read_at) = (false, Some(clock::mono()));
        let destination = &settings.destination;
        match made {
            Ok(None) => {}
            Ok(Some(factory)) => {
                tracing::info!(%destination, "a secret has changed; new connections use it");
                (state.factory, state.settings) = (factory, settings);
            }
            Err(error) => tracing::warn!(%destination, %error, "cannot refresh the secrets; keeping the current ones"),
        }
    }

    /// A new factory, if the connection has changed.
    fn remake(&self, settings: &mut SinkSettings) -> Result<Option<Arc<dyn SinkFactory>>, String> {
        let (mut entries, mut secrets) = (self.entries.clone(), mask::SecretMasks::default());
        for (reference, text) in references(&mut entries) {
            *text = reference.resolve(&settings.base_dir, &mut secrets)?;
        }
        let connection = table_of(&entries);
        if connection == settings.connection {
            return Ok(None);
        }
        mask::register(&settings.destination, secrets);
        settings.connection = connection;
        // The error's message may quote the value.
        let invalid = |_| "the new value is invalid; run `litepost check` for details".to_owned();
        let factory = self.kind.make(settings).map_err(invalid)?;
        let traits =
            |of: &dyn SinkFactory| (of.needs_watermark(), of.remembers(), of.batches_at_once(), of.per_event());
        if traits(&*factory) != traits(&*self.factory()) {
            return Err("the new value changes how events are delivered; run `litepost reload`".to_owned());
        }
        Ok(Some(factory))
    }
}

struct RotatingFactory(Arc<RotatingSecrets>);

impl SinkFactory for RotatingFactory {
    fn wrapped_factory(&self) -> Option<Arc<dyn SinkFactory>> {
        Some(self.0.factory())
    }

    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async move {
            let secrets = Arc::clone(&self.0);
            if secrets.begin_read() {
                // A slow command finishes in the background, for a later connection.
                let reading = tokio::task::spawn_blocking(move || secrets.read());
                let _ = tokio::time::timeout(context.deadline / 4, reading).await;
            }
            let mut call = CallFailureGuard::begin(&self.0);
            let connected = self.0.factory().connect(context).await;
            call.failure = connected.as_ref().err().map(|trouble| trouble.kind);
            Ok(Box::new(RotatingSink { sink: connected?, secrets: Arc::clone(&self.0) }) as Box<dyn Sink>)
        })
    }
}

/// Reports the failure of a call to the destination, also of one that is dropped at its deadline.
struct CallFailureGuard<'a> {
    secrets: &'a RotatingSecrets,
    failure: Option<UnavailableKind>,
}

impl<'a> CallFailureGuard<'a> {
    fn begin(secrets: &'a RotatingSecrets) -> Self {
        Self { secrets, failure: Some(UnavailableKind::Timeout) }
    }
}

impl Drop for CallFailureGuard<'_> {
    fn drop(&mut self) {
        if let Some(kind) = self.failure {
            self.secrets.failed(kind);
        }
    }
}

/// A connection whose failures are noticed: over HTTP, every request is a login.
struct RotatingSink {
    sink: Box<dyn Sink>,
    secrets: Arc<RotatingSecrets>,
}

impl Sink for RotatingSink {
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(async move {
            let mut call = CallFailureGuard::begin(&self.secrets);
            let outcomes = self.sink.deliver(batch).await;
            call.failure = outcomes.iter().find_map(|outcome| match outcome {
                Outcome::Unavailable(trouble) => Some(trouble.kind),
                _ => None,
            });
            outcomes
        })
    }

    litepost_sinks::forward_sink!(sink);
}
