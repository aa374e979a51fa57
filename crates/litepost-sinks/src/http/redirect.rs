//! The `Location` of a redirect, which is never followed.
//!
//! Invariant: only `delivered_if` sees all of it, because its path, query or fragment can hold a token.

use litepost_connect::hidden::{hidden_parts, without_secrets};
use litepost_connect::mask::{HIDDEN, SecretMasks};
use reqwest::header::LOCATION;
use reqwest::{Response, Url};

use super::route::RequestUrl;

pub(super) struct RedirectLocation {
    /// The header as the receiver sent it.
    pub(super) header: String,
    /// The URL without the parts that may be secret, or only its path if the header is relative. The sink's own masks
    /// are not applied yet.
    pub(super) display_url: String,
    /// Those parts, which the body of a redirect often repeats.
    pub(super) secrets: SecretMasks,
}

impl RedirectLocation {
    /// `None` unless `response` is a redirect with that header.
    pub(super) fn of(response: &Response, target: &RequestUrl) -> Option<Self> {
        let header = response.headers().get(LOCATION).filter(|_| response.status().is_redirection())?;
        let header = String::from_utf8_lossy(header.as_bytes()).into_owned();

        // Unlike the request's URL, the one for messages has no values of the event.
        let Ok(url) = Url::parse(&target.shown).and_then(|base_url| base_url.join(&header)) else {
            let mut secrets = SecretMasks::default();
            secrets.add(&header, HIDDEN);
            return Some(Self { header, display_url: HIDDEN.to_owned(), secrets });
        };

        let mut secrets = hidden_parts(&url);
        secrets.add(url.fragment().unwrap_or_default(), HIDDEN);

        // A user copies this into `delivered_if`, which compares it with the header.
        let mut display_url = without_secrets(&url);
        let has_host = header.starts_with("//") || Url::parse(&header).is_ok();
        if !has_host && let Some(path) = display_url.strip_prefix(&url.origin().ascii_serialization()) {
            display_url = path.to_owned();
        }
        Some(Self { header, display_url, secrets })
    }
}
