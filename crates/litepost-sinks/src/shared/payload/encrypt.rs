//! `encryption`: payloads of some topics leave as JWE (see [`crate::seal`]).
//!
//! Called by the wrapper of the sinks. Invariant: no key is in a message or in a `Debug` text.

use std::collections::BTreeMap;

use litepost_core::{Event, Payload, TopicFilter, Unavailable, UnavailableKind};
use secrecy::SecretString;
use serde::Deserialize;

use super::header::with_header;
use crate::seal::{self, EncryptionKey, ProtectedHeader};
use crate::shared::media_type::{ENCRYPTION_HEADER, media_type};
use crate::sink::SinkConfigError;

/// Payload encryption.
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Encryption {
    /// ID of the entry in `keys` to encrypt with. It is sent with each payload.
    key: String,
    /// Keys by ID, each 32 bytes in base64 (`openssl rand -base64 32`).
    #[schemars(with = "BTreeMap<String, String>")]
    keys: BTreeMap<String, SecretString>,
    /// Names or patterns of the topics to encrypt. If unset, all topics.
    #[serde(default)]
    topics: Option<Vec<String>>,
}

/// Encrypts the payloads of its topics.
#[derive(Debug)]
pub(super) struct PayloadEncryptor {
    id: String,
    key: EncryptionKey,
    topics: TopicFilter,
}

impl PayloadEncryptor {
    /// Checks the table.
    pub(super) fn new(given: &Encryption) -> Result<Self, SinkConfigError> {
        let error = |key: &str, message: String| SinkConfigError::new(format!("connection.encryption.{key}"), message);
        let mut current = None;
        for (id, text) in &given.keys {
            let key = EncryptionKey::parse(text).map_err(|e| error(&format!("keys.{id}"), e.to_string()))?;
            if *id == given.key {
                current = Some(key);
            }
        }
        let missing = || error("key", format!("{:?} is not listed in keys", given.key));
        let topics = match &given.topics {
            Some(patterns) => TopicFilter::parse(patterns).map_err(|e| error("topics", e.to_string()))?,
            None => TopicFilter::all(),
        };
        Ok(Self { id: given.key.clone(), key: current.ok_or_else(missing)?, topics })
    }

    /// The event with its payload encrypted; `None` when its topic is not among the encrypted ones.
    pub(super) fn sealed(&self, event: &Event) -> Result<Option<Event>, Unavailable> {
        if !self.topics.matches(&event.topic) {
            return Ok(None);
        }
        let header = ProtectedHeader::new(&self.id, media_type(event), &event.id, &event.topic);
        let token = seal::seal(&self.key, &header, event.payload.bytes())
            .map_err(|e| Unavailable::new(UnavailableKind::Server, format!("encryption: {e}")))?;
        let headers = with_header(event, ENCRYPTION_HEADER, &self.id);
        Ok(Some(Event { payload: Payload::Text(token.into()), headers, ..event.clone() }))
    }
}

#[cfg(test)]
mod tests {
    use litepost_core::Seq;

    use super::*;

    const GOOD: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

    fn sealer(key: &str, value: &str, topics: Option<&str>) -> Result<PayloadEncryptor, SinkConfigError> {
        let keys = BTreeMap::from([("a".to_owned(), value.into())]);
        PayloadEncryptor::new(&Encryption { key: key.into(), keys, topics: topics.map(|t| vec![t.to_owned()]) })
    }

    #[test]
    fn wrong_keys_are_told_and_not_repeated() {
        for (key, value, why) in [("a", "hunter2hunter2", "32 bytes in base64"), ("b", GOOD, "not listed in keys")] {
            let error = sealer(key, value, None).unwrap_err().to_string();
            assert!(error.contains(why) && !error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn only_the_topics_that_are_named_are_encrypted() {
        let sealer = sealer("a", GOOD, Some("payments.*")).unwrap();
        assert!(!format!("{sealer:?}").contains("AAEC"));
        let mut event = Event::new(Seq(1), "i", "orders", "secret");
        event.headers = Some(r#"{"n":1.10,"payload-encryption":"forged"}"#.into());
        assert_eq!(sealer.sealed(&event).unwrap(), None);
        let event = Event { topic: "payments.eu".into(), ..event };
        let sealed = sealer.sealed(&event).unwrap().unwrap();
        assert!(sealed.payload.as_str().unwrap().starts_with("eyJ"));
        assert_eq!(sealed.headers.as_deref(), Some(r#"{"n":1.10,"payload-encryption":"a"}"#));
    }
}
