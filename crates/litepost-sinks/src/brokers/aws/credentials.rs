//! Credentials from the SDK's own provider chain: environment, profiles, web identity, container and instance roles.
//!
//! Used by `sqs`, `sns` and the claim check's bucket when the configuration has no access key. Invariant: credentials are
//! cached until shortly before they expire or until the service refuses them; the files are then read again.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use aws_config::default_provider::credentials::DefaultCredentialsChain;
use aws_config::meta::region::ProvideRegion as _;
use aws_config::profile::{ProfileFileCredentialsProvider, ProfileFileRegionProvider};
use aws_config::provider_config::ProviderConfig;
use aws_credential_types::Credentials;
use aws_credential_types::provider::{self, ProvideCredentials, future};
use aws_sdk_sqs::config::{Region, SharedHttpClient};
use aws_smithy_http_client::tls::{Provider, rustls_provider::CryptoMode};
use futures_util::future::BoxFuture;
use litepost_core::{Unavailable, UnavailableKind};
use object_store::aws::AwsCredential;
use tokio::sync::Mutex;

use crate::clock;

/// Credentials are renewed this long before they expire.
const RENEW_BEFORE: Duration = Duration::from_secs(300);
/// Credentials without an expiry are read again after this time.
const CACHE_MAX: Duration = Duration::from_secs(900);
/// Credentials that are about to expire are not fetched more often than this.
const CACHE_MIN: Duration = Duration::from_secs(5);

/// The SDK's HTTP client, with rustls and ring.
pub(super) fn http_client() -> SharedHttpClient {
    litepost_connect::tls::ensure_provider();
    aws_smithy_http_client::Builder::new().tls_provider(Provider::Rustls(CryptoMode::Ring)).build_https()
}

/// The region of a profile; without a name, of `AWS_PROFILE` or the default profile.
pub(super) async fn profile_region(profile: Option<&str>) -> Option<String> {
    let mut builder = ProfileFileRegionProvider::builder();
    if let Some(name) = profile {
        builder = builder.profile_name(name);
    }
    builder.build().region().await.map(|region| region.to_string())
}

/// The provider chain of one destination. Clones share the cache.
#[derive(Clone)]
pub(crate) struct CredentialChain {
    /// A configured profile, which takes precedence over the environment's variables.
    profile: Option<String>,
    region: String,
    /// The credentials, and when to fetch them again.
    cache: Arc<Mutex<Option<(Credentials, Instant)>>>,
}

impl CredentialChain {
    pub(crate) fn new(profile: Option<String>, region: String) -> Self {
        Self { profile, region, cache: Arc::default() }
    }

    /// An error when the chain has no credentials.
    pub(super) async fn check(&self, display_name: &str) -> Result<(), Unavailable> {
        self.get_or_fetch().await.map(drop).map_err(|error| {
            let message = format!("{display_name}: no AWS credentials: {}", litepost_connect::one_line(&error));
            Unavailable::new(UnavailableKind::Denied, message).unsent()
        })
    }

    /// Drops the cached credentials, which the service has refused.
    pub(crate) async fn forget(&self) {
        *self.cache.lock().await = None;
    }

    /// The cached credentials, or new ones if they are due for renewal.
    async fn get_or_fetch(&self) -> provider::Result {
        let mut cache = self.cache.lock().await;
        if let Some((credentials, _)) = cache.as_ref().filter(|(_, refresh_at)| clock::instant() < *refresh_at) {
            return Ok(credentials.clone());
        }

        let credentials = Box::pin(self.fetch()).await?;

        let now = UNIX_EPOCH + Duration::from_millis(clock::wall().0.unsigned_abs());
        let time_to_renewal =
            credentials.expiry().map(|expiry| expiry.duration_since(now + RENEW_BEFORE).unwrap_or_default());
        let cache_lifetime = time_to_renewal.unwrap_or(CACHE_MAX).clamp(CACHE_MIN, CACHE_MAX);
        *cache = Some((credentials.clone(), clock::instant() + cache_lifetime));
        Ok(credentials)
    }

    /// Builds the providers each time, because they read the profile files only once.
    async fn fetch(&self) -> provider::Result {
        let region = Region::new(self.region.clone());
        let config = ProviderConfig::without_region().with_region(Some(region.clone())).with_http_client(http_client());

        if let Some(name) = &self.profile {
            let profile_provider =
                ProfileFileCredentialsProvider::builder().configure(&config).profile_name(name).build();
            return profile_provider.provide_credentials().await;
        }

        DefaultCredentialsChain::builder().configure(config).region(region).build().await.provide_credentials().await
    }
}

impl fmt::Debug for CredentialChain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CredentialChain").field("profile", &self.profile).finish_non_exhaustive()
    }
}

impl ProvideCredentials for CredentialChain {
    fn provide_credentials<'a>(&'a self) -> future::ProvideCredentials<'a>
    where
        Self: 'a,
    {
        future::ProvideCredentials::new(self.get_or_fetch())
    }
}

impl object_store::CredentialProvider for CredentialChain {
    type Credential = AwsCredential;

    fn get_credential<'a, 'future>(&'a self) -> BoxFuture<'future, object_store::Result<Arc<AwsCredential>>>
    where
        'a: 'future,
        Self: 'future,
    {
        Box::pin(async move {
            let credentials = self.get_or_fetch().await.map_err(|error| object_store::Error::Unauthenticated {
                path: "credentials".into(),
                source: litepost_connect::one_line(&error).into(),
            })?;

            Ok(Arc::new(AwsCredential {
                key_id: credentials.access_key_id().to_owned(),
                secret_key: credentials.secret_access_key().to_owned(),
                token: credentials.session_token().map(str::to_owned),
            }))
        })
    }
}
