//! What becomes of payloads before any sink sees them: encryption, and the claim check for those that are too large.
//!
//! Wrapped around every sink that delivers events by [`SinkType::make`]. Invariant: the sink gets the same events, in the
//! same order, with other payloads; and a payload whose topic is encrypted leaves the process encrypted, into a store too.

mod claim;
mod encrypt;
mod header;

use std::sync::Arc;

use futures_util::future::BoxFuture;
use litepost_connect::settings;
use litepost_core::{EventRef, Outcome, Rejection, Unavailable};
use serde::Deserialize;

use self::claim::{ClaimCheck, PayloadStore, PayloadUpload};
use self::encrypt::{Encryption, PayloadEncryptor};
use crate::clock;
use crate::inspect::InspectionFinding;
use crate::sink::{Batch, DeliveryPreview, Sink, SinkConfigError, SinkContext, SinkFactory, SinkSettings, SinkType};

/// Connection keys shared by all event destinations.
#[derive(Default, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
struct Keys {
    /// Encrypts payloads: see [Payloads](../deliver-events/payloads.md).
    #[serde(default)]
    encryption: Option<Encryption>,
    /// Moves large payloads to a store and sends a reference instead: see [Payloads](../deliver-events/payloads.md).
    #[serde(default)]
    claim_check: Option<ClaimCheck>,
}

/// Their names.
const NAMES: [&str; 2] = ["encryption", "claim_check"];

impl SinkType {
    /// JSON Schema of the `connection` table, with the keys that all types of its family share.
    #[must_use]
    pub fn schema(&self) -> schemars::Schema {
        let mut schema = (self.connection_schema)();
        if self.statements {
            return schema;
        }
        let mut shared = schemars::schema_for!(Keys).to_value();
        for part in ["properties", "$defs"] {
            let Some(more) = shared[part].as_object_mut().map(std::mem::take) else { continue };
            let known = schema.ensure_object().entry(part).or_insert_with(|| serde_json::json!({}));
            if let Some(known) = known.as_object_mut() {
                known.extend(more);
            }
        }
        schema
    }

    /// Checks the settings and makes a factory; touches neither network nor disk.
    pub fn make(&self, settings: &SinkSettings) -> Result<Arc<dyn SinkFactory>, SinkConfigError> {
        if self.statements || !NAMES.iter().any(|name| settings.connection.contains_key(*name)) {
            return (self.build)(settings);
        }
        let mut rest = settings.clone();
        let mut own = toml::Table::new();
        for name in NAMES {
            own.extend(rest.connection.remove_entry(name));
        }
        let keys: Keys =
            toml::Value::Table(own).try_into().map_err(|e: toml::de::Error| settings::unreadable(&e, "connection"))?;
        let stages = PayloadStages {
            sealer: keys.encryption.as_ref().map(PayloadEncryptor::new).transpose()?,
            store: keys.claim_check.as_ref().map(|given| PayloadStore::new(given, settings)).transpose()?,
        };
        Ok(Arc::new(Factory { inner: (self.build)(&rest)?, stages: Arc::new(stages) }))
    }
}

struct PayloadStages {
    sealer: Option<PayloadEncryptor>,
    store: Option<PayloadStore>,
}

struct Factory {
    inner: Arc<dyn SinkFactory>,
    stages: Arc<PayloadStages>,
}

impl SinkFactory for Factory {
    fn preview(&self, event: &EventRef, origin: &Arc<str>) -> Result<DeliveryPreview, Rejection> {
        let (event, _) =
            self.stages.prepare(event, origin).map_err(|why| Rejection::hold("encryption", why.message))?;
        self.inner.preview(&event, origin)
    }

    fn wrapped_factory(&self) -> Option<Arc<dyn SinkFactory>> {
        Some(Arc::clone(&self.inner))
    }

    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async move {
            let inner = self.inner.connect(context).await?;
            let (stages, origin) = (Arc::clone(&self.stages), Arc::clone(&context.origin));
            Ok(Box::new(PayloadStageSink { inner, stages, origin }) as Box<dyn Sink>)
        })
    }

    fn inspect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Vec<InspectionFinding>, Unavailable>> {
        Box::pin(async move {
            let mut found = self.inner.inspect(context).await?;
            if let Some(store) = &self.stages.store
                && let Err(trouble) = store.inspect().await
            {
                found.push(InspectionFinding::broken(
                    trouble.message,
                    "fix access to the store; large payloads cannot be delivered without it",
                ));
            }
            Ok(found)
        })
    }
}

struct PayloadStageSink {
    inner: Box<dyn Sink>,
    stages: Arc<PayloadStages>,
    origin: Arc<str>,
}

impl Sink for PayloadStageSink {
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(async move {
            match self.stages.apply(batch, &self.origin).await {
                Ok(None) => self.inner.deliver(batch).await,
                Ok(Some(changed)) => self.inner.deliver(&changed).await,
                Err(trouble) => vec![Outcome::Unavailable(trouble); batch.events.len()],
            }
        })
    }

    crate::forward_sink!(inner);
}

impl PayloadStages {
    /// The batch with its payloads changed; `None` when there is nothing to change.
    async fn apply(&self, batch: &Batch, origin: &str) -> Result<Option<Batch>, Unavailable> {
        let began = clock::instant();
        let mut events = Vec::with_capacity(batch.events.len());
        for event in &batch.events {
            let (event, upload) = self.prepare(event, origin)?;
            if let Some((store, upload)) = self.store.as_ref().zip(upload) {
                store.put(origin, upload).await?;
            }
            events.push(event);
        }
        if events.iter().zip(&batch.events).all(|(event, given)| event.is(given)) {
            return Ok(None);
        }
        // Half of the time that is left.
        let begin_until = batch.begin_until.map(|until| until + began.elapsed() / 2);
        Ok(Some(Batch { order: batch.order, events, begin_until }))
    }

    /// The event to send, and the payload that must be stored first.
    fn prepare(&self, event: &EventRef, origin: &str) -> Result<(EventRef, Option<PayloadUpload>), Unavailable> {
        let sealed = self.sealer.as_ref().map(|sealer| sealer.sealed(event)).transpose()?.flatten();
        let event = sealed.map_or_else(|| event.clone(), |sealed| event.replaced_by(sealed));
        Ok(match self.store.as_ref().and_then(|store| store.reference(&event, origin)) {
            Some((reference, upload)) => (event.replaced_by(reference), Some(upload)),
            None => (event, None),
        })
    }
}
