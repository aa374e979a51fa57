//! Reads a destination's secrets again after it has failed, so that a rotated password needs no reload.
//!
//! Wraps the factory of every destination whose `connection` refers to a file, a command or a credential. Drivers report
//! a refused login in many ways, so any unavailability counts; a denial only shortens the wait between two reads.
//! Invariants: a secret that cannot be read or used leaves the current one in place; no value reaches a message.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use litepost_connect::mask;
use litepost_core::{Hint, HintScope, Millis, Outcome, Unavailable, UnavailableKind, hint};
use parking_lot::Mutex;

use super::reader::{TomlEntry, TomlNode, TomlValue, table_of};
use super::secret_source::SecretReference;
use crate::clock;
use crate::sink::SinkCapabilities;
use crate::sink::{Batch, Sink, SinkContext, SinkFactory, SinkSettings, SinkType};

/// Least time between two reads when the destination denies access.
const REFRESH_AFTER_DENIAL_MS: i64 = 1_000;
/// The same after any other failure. A command may be slow, or billed by the call.
const REFRESH_AFTER_FAILURE_MS: i64 = 30_000;

/// The strings of `entries` that come from files and commands, each with the reference that resolves it again.
fn external_secrets(entries: &mut [TomlEntry]) -> Vec<(&SecretReference, &mut String)> {
    fn secrets_in_node(node: &mut TomlNode) -> Vec<(&SecretReference, &mut String)> {
        match &mut node.value {
            TomlValue::Text(text) => node.reference.as_deref().map(|reference| (reference, text)).into_iter().collect(),
            TomlValue::Array(items) => items.iter_mut().flat_map(secrets_in_node).collect(),
            TomlValue::Table(entries) => external_secrets(entries),
            _ => Vec::new(),
        }
    }

    entries.iter_mut().filter_map(|entry| entry.node.as_mut()).flat_map(secrets_in_node).collect()
}

/// Wraps `factory` so that it is rebuilt when its secrets change. Returns it unchanged if it has none to read again.
pub(super) fn with_secret_rotation(
    kind: &'static SinkType,
    settings: SinkSettings,
    connection: &[TomlEntry],
    factory: Arc<dyn SinkFactory>,
) -> Arc<dyn SinkFactory> {
    let mut entries = connection.to_vec();
    // An exclusive destination has no login, and a second factory would be locked out by the first.
    if factory.capabilities().is_exclusive || external_secrets(&mut entries).is_empty() {
        return factory;
    }

    let state =
        RotationState { factory, settings, refresh_interval_ms: None, refreshed_at: None, is_refreshing: false };
    let secrets = Arc::new(RotatingSecrets { kind, entries, state: Mutex::new(state) });
    Arc::new(RotatingFactory { secrets })
}

/// Why a secret cannot be replaced.
enum RefreshError {
    /// Its file or command has failed, with this message.
    Unresolved(String),
    /// The destination refuses it. That message may quote the value.
    Invalid,
    ChangesDelivery,
}

impl RefreshError {
    fn explain(&self) -> Hint {
        match self {
            Self::Unresolved(message) => message.into(),
            Self::Invalid => hint!("the new value is invalid; run `litepost check` for details"),
            Self::ChangesDelivery => hint!("the new value changes how events are delivered; run `litepost reload`"),
        }
    }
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
    /// Set by a failure: the secrets are read again this long after `refreshed_at`.
    refresh_interval_ms: Option<i64>,
    refreshed_at: Option<Millis>,
    is_refreshing: bool,
}

impl RotatingSecrets {
    fn current_factory(&self) -> Arc<dyn SinkFactory> {
        Arc::clone(&self.state.lock().factory)
    }

    /// Requests a refresh of the secrets. Of several failures, the one with the shortest interval counts.
    fn record_failure(&self, kind: UnavailableKind) {
        let interval_ms =
            if kind == UnavailableKind::Denied { REFRESH_AFTER_DENIAL_MS } else { REFRESH_AFTER_FAILURE_MS };
        let mut state = self.state.lock();
        state.refresh_interval_ms =
            Some(state.refresh_interval_ms.map_or(interval_ms, |previous_ms| previous_ms.min(interval_ms)));
    }

    /// Claims a refresh if one is due and none is running. After `true`, the caller must call [`Self::refresh`].
    fn try_begin_refresh(&self) -> bool {
        let mut state = self.state.lock();
        // A failed call requests a refresh by setting `refresh_interval_ms`. Beginning one consumes that request.
        let is_due = |interval_ms| {
            state.refreshed_at.is_none_or(|refreshed_at| clock::mono().since(refreshed_at) >= interval_ms)
        };
        let should_begin = !state.is_refreshing && state.refresh_interval_ms.is_some_and(is_due);

        if should_begin {
            state.is_refreshing = true;
            state.refresh_interval_ms = None;
        }
        should_begin
    }

    /// Reads the secrets again, and replaces the factory if they have changed. Blocks while commands run.
    fn refresh(&self) {
        let mut settings = self.state.lock().settings.clone();
        let rebuild_result = self.rebuild_factory(&mut settings);

        let mut state = self.state.lock();
        state.is_refreshing = false;
        state.refreshed_at = Some(clock::mono());

        let destination = &settings.destination;
        match rebuild_result {
            Ok(None) => {}
            Ok(Some(factory)) => {
                tracing::info!(%destination, "a secret has changed; new connections use it");
                state.factory = factory;
                state.settings = settings;
            }
            Err(error) => {
                let error = error.explain().render(&HintScope::default());
                tracing::warn!(%destination, error, "cannot refresh the secrets; keeping the current ones");
            }
        }
    }

    /// Resolves the secrets into `settings`, and builds a factory from them. `None` if they have not changed.
    fn rebuild_factory(&self, settings: &mut SinkSettings) -> Result<Option<Arc<dyn SinkFactory>>, RefreshError> {
        let mut entries = self.entries.clone();
        let mut secrets = mask::SecretMasks::default();
        for (reference, text) in external_secrets(&mut entries) {
            *text = reference.resolve(&settings.base_dir, &mut secrets).map_err(RefreshError::Unresolved)?;
        }

        let connection = table_of(&entries);
        if connection == settings.connection {
            return Ok(None);
        }

        mask::register(&settings.destination, secrets);
        settings.connection = connection;
        let factory = self.kind.make(settings).map_err(|_| RefreshError::Invalid)?;

        let delivery_properties = |factory: &dyn SinkFactory| {
            let SinkCapabilities { needs_watermark, remembers, batches_at_once, per_event, .. } =
                factory.capabilities();
            (needs_watermark, remembers, batches_at_once, per_event)
        };
        if delivery_properties(&*factory) != delivery_properties(&*self.current_factory()) {
            return Err(RefreshError::ChangesDelivery);
        }
        Ok(Some(factory))
    }
}

struct RotatingFactory {
    secrets: Arc<RotatingSecrets>,
}

impl SinkFactory for RotatingFactory {
    fn wrapped_factory(&self) -> Option<Arc<dyn SinkFactory>> {
        Some(self.secrets.current_factory())
    }

    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async move {
            let secrets = Arc::clone(&self.secrets);
            if secrets.try_begin_refresh() {
                // A slow command finishes in the background, for a later connection.
                let refresh_task = tokio::task::spawn_blocking(move || secrets.refresh());
                let _ = tokio::time::timeout(context.deadline / 4, refresh_task).await;
            }

            // When it is dropped, the guard records its `failure`, which is a timeout until the call has returned.
            let mut failure_guard = CallFailureGuard::begin(&self.secrets);
            let connect_result = self.secrets.current_factory().connect(context).await;
            failure_guard.failure = connect_result.as_ref().err().map(|outage| outage.kind);

            Ok(Box::new(RotatingSink { sink: connect_result?, secrets: Arc::clone(&self.secrets) }) as Box<dyn Sink>)
        })
    }
}

/// Reports the failure of a call to the destination, also of one that is dropped at its deadline.
struct CallFailureGuard<'a> {
    secrets: &'a RotatingSecrets,
    failure: Option<UnavailableKind>,
}

impl<'a> CallFailureGuard<'a> {
    /// Assumes a timeout, which remains if the call is cancelled before it sets its result.
    fn begin(secrets: &'a RotatingSecrets) -> Self {
        Self { secrets, failure: Some(UnavailableKind::Timeout) }
    }
}

impl Drop for CallFailureGuard<'_> {
    fn drop(&mut self) {
        if let Some(kind) = self.failure {
            self.secrets.record_failure(kind);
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
            // When it is dropped, the guard records its `failure`, which is a timeout until the call has returned.
            let mut failure_guard = CallFailureGuard::begin(&self.secrets);
            let outcomes = self.sink.deliver(batch).await;
            failure_guard.failure = outcomes.iter().find_map(|outcome| match outcome {
                Outcome::Unavailable(outage) => Some(outage.kind),
                _ => None,
            });
            outcomes
        })
    }

    litepost_sinks::forward_sink!(sink);
}
