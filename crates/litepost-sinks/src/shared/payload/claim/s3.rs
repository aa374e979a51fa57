//! The claim check's store in a bucket of S3, or of a store that speaks its protocol.
//!
//! Called by the claim check. Invariants: an event waits until the bucket has answered for its payload; nothing is tried
//! again here (the relay does that); no key appears in a message.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use litepost_connect::defaults;
use litepost_core::{Unavailable, UnavailableKind};
use object_store::aws::{AmazonS3, AmazonS3Builder, AwsCredential};
use object_store::path::Path;
use object_store::{
    Attribute, Attributes, ClientOptions, Error as StoreError, GetOptions, ObjectStore as _, PutOptions, RetryConfig,
    StaticCredentialProvider,
};
use secrecy::{ExposeSecret as _, SecretString};
use serde::Deserialize;

use super::error;
use crate::brokers::aws::access::{self, AccessKey};
#[cfg(feature = "aws")]
use crate::brokers::aws::credentials::CredentialChain;
use crate::sink::SinkConfigError;

/// Where its keys stand.
const TABLE: &str = "connection.claim_check.s3";

/// S3 storage for large payloads.
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct S3 {
    /// Bucket name.
    bucket: String,
    /// Prefix of object keys.
    #[serde(default)]
    prefix: String,
    /// AWS region. If unset, `AWS_REGION`.
    #[serde(default)]
    region: Option<String>,
    /// URL of an S3-compatible store, such as MinIO, Ceph or R2.
    #[serde(default)]
    endpoint: Option<String>,
    /// Access key ID; requires `secret_access_key`. If unset, credentials come from `AWS_ACCESS_KEY_ID` or the instance
    /// or container role.
    #[serde(default)]
    access_key_id: Option<String>,
    /// Secret for `access_key_id`.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    secret_access_key: Option<SecretString>,
    /// Session token of a temporary access key.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    session_token: Option<SecretString>,
    /// Profile in `~/.aws/config` and `~/.aws/credentials`, instead of an access key. Like `AWS_PROFILE`, it requires
    /// the `aws` build feature.
    #[serde(default)]
    profile: Option<String>,
    /// Upload timeout in milliseconds.
    #[serde(default = "defaults::number::<20_000>")]
    timeout_ms: u64,
}

/// A bucket and a key prefix.
pub(super) struct PayloadBucket {
    store: AmazonS3,
    /// Bucket and prefix, for people.
    shown: String,
    prefix: String,
    /// The source of the credentials, unless the configuration has an access key.
    #[cfg(feature = "aws")]
    chain: Option<CredentialChain>,
}

/// (The client's own text would hold its credentials.)
impl fmt::Debug for PayloadBucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("PayloadBucket").field(&self.shown).finish()
    }
}

impl PayloadBucket {
    /// Checks the table; answers the bucket's URL too.
    pub(super) fn new(given: &S3) -> Result<(Self, String), SinkConfigError> {
        let error = |key: &str, message: &str| error(&format!("s3.{key}"), message);
        let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '.' | '-' | '_');
        if given.bucket.is_empty() || !given.bucket.chars().all(plain) {
            return Err(error("bucket", "must be the name of a bucket: lower-case letters, digits, '.' and '-'"));
        }
        if given.timeout_ms == 0 {
            return Err(error("timeout_ms", "must be at least 1"));
        }
        let prefix = given.prefix.trim_matches('/');
        let level = |level: &str| !matches!(level, "." | "..") && (prefix.is_empty() || !level.is_empty());
        if !prefix.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c)) || !prefix.split('/').all(level) {
            return Err(error("prefix", "must be '/'-separated segments of letters, digits, '.', '_' and '-'"));
        }
        let mut builder = AmazonS3Builder::from_env().with_bucket_name(&given.bucket);
        if let Some(region) = &given.region {
            builder = builder.with_region(region);
        }
        let mut options = ClientOptions::new().with_timeout(Duration::from_millis(given.timeout_ms));
        if let Some(endpoint) = access::endpoint(TABLE, given.endpoint.as_deref())? {
            options = options.with_allow_http(endpoint.scheme() == "http");
            builder = builder.with_endpoint(access::address(&endpoint));
        }
        let (id, secret) = (given.access_key_id.clone(), given.secret_access_key.clone());
        let key = AccessKey::read(TABLE, id, secret, given.session_token.clone())?;
        access::one_login(TABLE, key.as_ref(), given.profile.as_deref())?;
        if given.profile.is_some() && !cfg!(feature = "aws") {
            return Err(error("profile", &format!("requires AWS support; {}", litepost_connect::rebuild_hint("aws"))));
        }
        #[cfg(feature = "aws")]
        let chain = key.is_none().then(|| {
            let region = builder.get_config_value(&object_store::aws::AmazonS3ConfigKey::Region);
            CredentialChain::new(given.profile.clone(), region.unwrap_or_else(|| "us-east-1".into()))
        });
        #[cfg(feature = "aws")]
        if let Some(chain) = &chain {
            builder = builder.with_credentials(Arc::new(chain.clone()));
        }
        if let Some(key) = key {
            // As one, so that no token of the environment stands beside a key of the file.
            let token = key.token.as_ref().map(|token| token.expose_secret().to_owned());
            let known = AwsCredential { key_id: key.id, secret_key: key.secret.expose_secret().to_owned(), token };
            builder = builder.with_credentials(Arc::new(StaticCredentialProvider::new(known)));
        }
        litepost_connect::tls::ensure_provider();
        let retry = RetryConfig { max_retries: 0, ..RetryConfig::default() };
        let store = builder.with_client_options(options).with_retry(retry).build();
        let store = store.map_err(|e| SinkConfigError::new(TABLE, e.to_string()))?;
        let url = format!("s3://{}/{prefix}", given.bucket).trim_end_matches('/').to_owned();
        let bucket = Self {
            store,
            shown: url.clone(),
            prefix: prefix.to_owned(),
            #[cfg(feature = "aws")]
            chain,
        };
        Ok((bucket, url))
    }

    /// Checks the endpoint, the login and the bucket by reading an object that does not exist.
    pub(super) async fn inspect(&self) -> Result<(), Unavailable> {
        let place = Path::from(format!("{}/litepost-check", self.prefix));
        let Err(error) = self.store.get_opts(&place, GetOptions::default()).await else { return Ok(()) };
        // The relay needs no permission to read.
        if matches!(element(&error.to_string(), "Code"), Some("NoSuchKey" | "AccessDenied")) {
            return Ok(());
        }
        Err(unavailable(&self.shown, &error))
    }

    /// Puts a payload in its place. Its name holds its digest, so what is there already is the same.
    pub(super) async fn put(
        &self,
        origin: &str,
        name: &str,
        payload: Bytes,
        content_type: &str,
    ) -> Result<(), Unavailable> {
        let place = Path::from(format!("{}/{origin}/{name}", self.prefix));
        let mut attributes = Attributes::new();
        attributes.insert(Attribute::ContentType, content_type.to_owned().into());
        let options = PutOptions { attributes, ..PutOptions::default() };
        let Err(error) = self.store.put_opts(&place, payload.into(), options).await else { return Ok(()) };
        let trouble = unavailable(&self.shown, &error);
        #[cfg(feature = "aws")]
        if let (UnavailableKind::Denied, Some(chain)) = (trouble.kind, &self.chain) {
            chain.forget().await;
        }
        Err(trouble)
    }
}

/// The text of an element of S3's XML error response.
fn element<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    Some(text.split_once(&format!("<{name}>"))?.1.split_once(&format!("</{name}>"))?.0)
}

/// No error of the bucket is an event's fault.
fn unavailable(shown: &str, error: &StoreError) -> Unavailable {
    let text = error.to_string();
    let code = element(&text, "Code");
    let kind = match (code, error) {
        (Some("SlowDown"), _) => UnavailableKind::Throttled,
        (Some("RequestTimeout"), _) => UnavailableKind::Timeout,
        (Some("ExpiredToken" | "InvalidToken" | "TokenRefreshRequired"), _)
        | (_, StoreError::PermissionDenied { .. } | StoreError::Unauthenticated { .. }) => UnavailableKind::Denied,
        _ => UnavailableKind::Server,
    };
    // The rest of the response may repeat the request's session token.
    let brief = code.map(|code| format!("{code}: {}", element(&text, "Message").unwrap_or_default()));
    Unavailable::new(kind, format!("claim check: {shown}: {}", brief.as_ref().unwrap_or(&text)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_classified_by_code_and_do_not_repeat_the_token() {
        for (code, kind) in [
            ("ExpiredToken", UnavailableKind::Denied),
            ("SlowDown", UnavailableKind::Throttled),
            ("NoSuchBucket", UnavailableKind::Server),
        ] {
            let body =
                format!("400: <Error><Code>{code}</Code><Message>No.</Message><Token-0>s3cret</Token-0></Error>");
            let trouble = unavailable("s3://b", &StoreError::Generic { store: "S3", source: body.into() });
            assert_eq!((trouble.kind, trouble.message), (kind, format!("claim check: s3://b: {code}: No.")));
        }
    }
}
