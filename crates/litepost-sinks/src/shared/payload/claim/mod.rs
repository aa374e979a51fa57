//! `claim_check`: payloads above a size go to a store, and the event carries a reference to them.
//!
//! Called by the wrapper of the sinks, before the event leaves. Invariant: an event with a reference is delivered only
//! after the store has the payload; the same event always has the same place, so a redelivery finds what is there.

mod folder;
#[cfg(feature = "s3")]
mod s3;

use std::path::PathBuf;

use litepost_connect::defaults;
use litepost_core::{Event, Payload, Unavailable};
use serde::Deserialize;
use sha2::{Digest as _, Sha256};

use self::folder::PayloadFolder;
use super::header::with_header;
use crate::shared::media_type::{CLAIM_HEADER, media_type};
use crate::sink::{SinkConfigError, SinkSettings};

/// Payloads up to this size stay in their events, unless the configuration says otherwise.
const ABOVE_BYTES: usize = 256 << 10;

/// Storage for large payloads. Set either `folder` or `s3`.
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ClaimCheck {
    /// Existing directory for payloads, relative to the configuration file. litepost does not delete old payloads.
    #[serde(default)]
    folder: Option<PathBuf>,
    /// S3 or S3-compatible bucket for payloads.
    #[cfg(feature = "s3")]
    #[serde(default)]
    s3: Option<s3::S3>,
    #[cfg(not(feature = "s3"))]
    #[schemars(with = "Option<serde_json::Value>")]
    s3: Option<serde::de::IgnoredAny>,
    /// URL prefix of each reference's `location`, such as `https://files.example/payloads`. If unset, the `file://` or
    /// `s3://` URL of the store.
    #[serde(default)]
    base_url: Option<String>,
    /// Store payloads larger than this many bytes.
    #[serde(default = "defaults::size::<ABOVE_BYTES>")]
    above_bytes: usize,
}

#[derive(Debug)]
pub(super) struct PayloadStore {
    place: StorageBackend,
    base_url: String,
    above_bytes: usize,
}

#[derive(Debug)]
enum StorageBackend {
    Folder(PayloadFolder),
    #[cfg(feature = "s3")]
    S3(s3::PayloadBucket),
}

pub(super) struct PayloadUpload {
    name: String,
    payload: bytes::Bytes,
    #[cfg_attr(not(feature = "s3"), allow(dead_code, reason = "a file has none"))]
    content_type: &'static str,
}

/// Replaces the payload in the event.
#[derive(serde::Serialize)]
struct PayloadReference<'a> {
    /// Where the payload is.
    location: &'a str,
    /// Its size in bytes.
    bytes: usize,
    /// Its SHA-256 in hexadecimal.
    sha256: &'a str,
    /// Its media type.
    content_type: &'a str,
}

fn error(key: &str, message: &str) -> SinkConfigError {
    SinkConfigError::new(format!("connection.claim_check.{key}"), message)
}

impl PayloadStore {
    /// Checks the table.
    pub(super) fn new(given: &ClaimCheck, settings: &SinkSettings) -> Result<Self, SinkConfigError> {
        let (place, url) = place(given, settings)?;
        let base_url = match &given.base_url {
            Some(url) => url.trim_end_matches('/').to_owned(),
            None => url,
        };
        Ok(Self { place, base_url, above_bytes: given.above_bytes })
    }

    /// An error when no payload could be stored. Writes nothing.
    pub(super) async fn inspect(&self) -> Result<(), Unavailable> {
        match &self.place {
            StorageBackend::Folder(folder) => folder.inspect().await,
            #[cfg(feature = "s3")]
            StorageBackend::S3(bucket) => bucket.inspect().await,
        }
    }

    /// The event with a reference in place of its payload, and what it refers to; `None` when it is small.
    pub(super) fn reference(&self, event: &Event, origin: &str) -> Option<(Event, PayloadUpload)> {
        let payload = event.payload.bytes();
        if payload.len() <= self.above_bytes {
            return None;
        }
        let digest = hex::encode(Sha256::digest(payload));
        let content_type = media_type(event);
        // An encrypted payload differs with every attempt; each attempt refers to its own.
        let name = format!("{}-{}", event.seq, &digest[..32]);
        let location = format!("{}/{origin}/{name}", self.base_url);
        let reference = PayloadReference { location: &location, bytes: payload.len(), sha256: &digest, content_type };
        // A struct of strings and a number always has a JSON form.
        let text = serde_json::json!({ "claim_check": reference }).to_string();
        let headers = with_header(event, CLAIM_HEADER, &location);
        let upload = PayloadUpload { name, payload: payload.clone(), content_type };
        Some((Event { payload: Payload::Text(text.into()), headers, ..event.clone() }, upload))
    }

    pub(super) async fn put(&self, origin: &str, upload: PayloadUpload) -> Result<(), Unavailable> {
        match &self.place {
            StorageBackend::Folder(folder) => folder.put(origin, &upload.name, upload.payload).await,
            #[cfg(feature = "s3")]
            StorageBackend::S3(bucket) => bucket.put(origin, &upload.name, upload.payload, upload.content_type).await,
        }
    }
}

/// Where the payloads go, and its URL.
fn place(given: &ClaimCheck, settings: &SinkSettings) -> Result<(StorageBackend, String), SinkConfigError> {
    #[cfg(feature = "s3")]
    if let Some(s3) = &given.s3 {
        if given.folder.is_some() {
            return Err(error("s3", "cannot be combined with folder; set only one"));
        }
        let (bucket, url) = s3::PayloadBucket::new(s3)?;
        return Ok((StorageBackend::S3(bucket), url));
    }
    #[cfg(not(feature = "s3"))]
    if given.s3.is_some() {
        let hint = litepost_connect::rebuild_hint("s3");
        return Err(error("s3", &format!("needs the Cargo feature \"s3\", which this build does not have; {hint}")));
    }
    let Some(folder) = given.folder.as_deref().filter(|folder| !folder.as_os_str().is_empty()) else {
        return Err(error("folder", "must not be empty; set folder to a directory, or s3 to a bucket"));
    };
    let (folder, url) = PayloadFolder::new(&settings.base_dir.join(folder), given.base_url.is_none())?;
    Ok((StorageBackend::Folder(folder), url))
}
