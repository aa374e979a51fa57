//! The SDK's settings: who asks, where, and for how long.
//!
//! Called by the factories of `sqs` and `sns`. Invariants: the SDK tries nothing again and its behaviour is that of a fixed
//! version; TLS is rustls with ring, as everywhere else; a role's credentials come from the same place as those of the claim
//! check's bucket, so that there is one way to give them.

use std::error::Error as StdError;

use aws_credential_types::Credentials;
use aws_sdk_sqs::config::http::HttpResponse;
use aws_sdk_sqs::config::retry::RetryConfig;
use aws_sdk_sqs::config::timeout::TimeoutConfig;
use aws_sdk_sqs::config::{BehaviorVersion, IdentityCache, Region, SharedCredentialsProvider};
use aws_sdk_sqs::error::{ProvideErrorMetadata, SdkError};
use aws_types::SdkConfig;
use litepost_core::{Unavailable, UnavailableKind};
use secrecy::ExposeSecret as _;

use super::access;
use super::credentials::{self, CredentialChain};
use super::errors::AwsFailure;
use super::keys::{NO_REGION, Settings};

/// What both SDKs are made from, and the provider chain unless the configuration has an access key.
pub(super) async fn sdk(settings: &Settings) -> Result<(SdkConfig, Option<CredentialChain>), Unavailable> {
    let region = match &settings.region {
        Some(region) => region.clone(),
        None => credentials::profile_region(settings.profile.as_deref()).await.ok_or_else(|| {
            Unavailable::new(UnavailableKind::Connect, format!("{}: connection.region {NO_REGION}", settings.shown))
        })?,
    };
    let timeouts = TimeoutConfig::builder()
        .connect_timeout(settings.connect_timeout)
        .operation_attempt_timeout(settings.timeout)
        .operation_timeout(settings.timeout)
        .build();
    let (credentials, chain) = if let Some(key) = &settings.access_key {
        let token = key.token.as_ref().map(|token| token.expose_secret().to_owned());
        let known = Credentials::new(&key.id, key.secret.expose_secret(), token, None, "litepost");
        (SharedCredentialsProvider::new(known), None)
    } else {
        let chain = CredentialChain::new(settings.profile.clone(), region.clone());
        (SharedCredentialsProvider::new(chain.clone()), Some(chain))
    };
    let mut config = SdkConfig::builder()
        .behavior_version(BehaviorVersion::v2026_01_12())
        .region(Region::new(region))
        .http_client(credentials::http_client())
        .credentials_provider(credentials)
        // The provider keeps what it has found, and knows when it ends.
        .identity_cache(IdentityCache::no_cache())
        .retry_config(RetryConfig::disabled())
        .timeout_config(timeouts);
    if let Some(endpoint) = &settings.endpoint {
        config = config.endpoint_url(access::address(endpoint));
    }
    Ok((config.build(), chain))
}

/// Why a request was not answered, or was refused as a whole.
pub(super) fn failure<E>(error: &SdkError<E, HttpResponse>) -> AwsFailure
where
    E: ProvideErrorMetadata + StdError + 'static,
{
    match error {
        SdkError::ServiceError(service) => AwsFailure {
            code: service.err().code().unwrap_or_default().to_owned(),
            text: match service.err().message() {
                Some(message) => message.to_owned(),
                None => format!("returned status {}", service.raw().status()),
            },
            status: service.raw().status().as_u16(),
            otherwise: UnavailableKind::Server,
        },
        SdkError::TimeoutError(_) => AwsFailure::unanswered(UnavailableKind::Timeout, "no answer within timeout_ms"),
        SdkError::DispatchFailure(dispatch) if dispatch.is_timeout() => {
            AwsFailure::unanswered(UnavailableKind::Timeout, litepost_connect::one_line(error))
        }
        SdkError::DispatchFailure(_) => {
            AwsFailure::unanswered(UnavailableKind::Connect, litepost_connect::one_line(error))
        }
        _ => AwsFailure::unanswered(UnavailableKind::Server, litepost_connect::one_line(error)),
    }
}
