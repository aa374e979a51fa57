//! Who may ask: Host, Origin and token of every request.
//!
//! Called by the router before anything else. Invariant: a browser that was lured here by another site's name or page
//! is refused before any handler runs.

use std::borrow::Cow;
use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, LazyLock};

use axum::extract::{ConnectInfo, Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;

use crate::error::ApiError;
use crate::limits::{FailedLogins, LOGIN_WINDOW};
use crate::token::AccessToken;

/// Nothing from elsewhere, nothing inline, no frames.
const POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; img-src 'self' data:; connect-src 'self'; \
                          form-action 'self'; frame-ancestors 'none'; base-uri 'none'";

/// The routes that need no credentials under a generated token.
const PROBES: [&str; 2] = ["/ready", "/metrics"];

/// How far a request is trusted. Handlers get it as an extension.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Full,
    /// A health check or a scrape without credentials. Its response must quote no payload and no error.
    Probe,
}

/// The allowed hosts and the token that requests are checked against.
pub(crate) struct AccessGuard {
    /// `Host` headers that mean this listener; checked only for a request that needs no token. A token replaces the
    /// check: a proxy or a tunnel has its own name, and a browser sends no saved token to a rebound one.
    hosts: HashSet<String>,
    token: Option<AccessToken>,
    /// It includes the port, because all ports of a host share their cookies.
    cookie_name: String,
    failed: FailedLogins,
}

impl AccessGuard {
    pub(crate) fn new(address: SocketAddr, token: Option<AccessToken>, failed_logins_max: u32) -> Self {
        let port = address.port();
        let names = ["127.0.0.1", "localhost", "[::1]"].map(|name| format!("{name}:{port}"));
        let hosts = names.into_iter().chain([address.to_string()]).collect();
        Self { hosts, token, cookie_name: format!("litepost_{port}"), failed: FailedLogins::new(failed_logins_max) }
    }

    fn admit(&self, client: IpAddr, headers: &HeaderMap, uri: &Uri) -> Result<Access, ApiError> {
        let uri_host = uri.authority().map(Authority::as_str);
        let host = uri_host.or_else(|| text(headers.get(header::HOST))).unwrap_or_default().to_ascii_lowercase();
        if self.token.is_none() {
            self.require_own_host(&host)?;
        }
        if !self.is_same_origin(headers, &host) {
            let hint = "a proxy must pass on the browser's Host with its port ($http_host in nginx), or send it as X-Forwarded-Host";
            return Err(ApiError::new(StatusCode::FORBIDDEN, "the request comes from another site", hint));
        }

        let Some(token) = &self.token else { return Ok(Access::Full) };
        let given = credentials(headers).map(|(_, token)| token);
        if given.as_ref().is_some_and(|given| token.matches(given)) || self.has_cookie(token, headers) {
            return Ok(Access::Full);
        }
        if token.is_generated() && PROBES.contains(&uri.path()) {
            return self.require_own_host(&host).map(|()| Access::Probe);
        }

        let limited = given.and_then(|_| self.failed.record(client, tokio::time::Instant::now()));
        // Only after a 401 does a browser ask again, so an operator who mistyped must get one.
        let navigating = text(headers.get("sec-fetch-mode")) == Some("navigate");
        Err(limited.filter(|_| !navigating).unwrap_or_else(|| {
            ApiError::new(StatusCode::UNAUTHORIZED, "the token is missing or wrong", token.hint())
                .on_page(format!("The token is missing or wrong. {}", token.sign_in_advice()))
        }))
    }

    fn require_own_host(&self, host: &str) -> Result<(), ApiError> {
        if self.hosts.contains(host) {
            return Ok(());
        }
        Err(ApiError::new(
            StatusCode::FORBIDDEN,
            "the Host header names another machine",
            "use http://127.0.0.1 or http://localhost with the listener's port; a proxy or a tunnel needs a token",
        ))
    }

    fn has_cookie(&self, token: &AccessToken, headers: &HeaderMap) -> bool {
        let mut lines =
            headers.get_all(header::COOKIE).into_iter().map(|line| String::from_utf8_lossy(line.as_bytes()));
        let has_token = |line: Cow<'_, str>| {
            let mut cookies = line.split(';').filter_map(|cookie| cookie.trim().split_once('='));
            cookies.any(|(name, value)| name == self.cookie_name && token.matches(value.as_bytes()))
        };
        token.is_generated() && lines.any(has_token)
    }

    /// If `uri` is the link with a generated token, returns the response that stores it in a cookie and leaves the link.
    fn sign_in(&self, uri: &Uri) -> Option<Response> {
        let token = self.token.as_ref().filter(|token| token.is_generated() && uri.path() == "/")?;
        let given = uri.query()?.strip_prefix("token=").filter(|given| token.matches(given.as_bytes()))?;

        // Without a `Path`, the cookie covers the folder of the link, which a proxy may have moved.
        let cookie = format!("{}={given}; HttpOnly; SameSite=Strict", self.cookie_name);
        Some(([(header::SET_COOKIE, cookie)], Redirect::to("./")).into_response())
    }

    /// A browser sends Origin with every request that can change something, and with those of other sites.
    fn is_same_origin(&self, headers: &HeaderMap, host: &str) -> bool {
        let Some(origin) = headers.get(header::ORIGIN) else { return true };
        let Some((_, name)) = text(Some(origin)).and_then(|origin| origin.split_once("://")) else { return false };
        // A proxy may replace Host. Another site's page can set neither of these headers.
        let forwarded = text(headers.get("x-forwarded-host")).and_then(|hosts| hosts.split(',').next());
        let proxied = text(headers.get("sec-fetch-site")) == Some("same-origin")
            || forwarded.is_some_and(|forwarded| name.eq_ignore_ascii_case(forwarded.trim()));
        name.eq_ignore_ascii_case(host) || (proxied && self.token.is_some())
    }
}

fn text(value: Option<&HeaderValue>) -> Option<&str> {
    value.and_then(|value| value.to_str().ok())
}

/// What the dashboard's forms carry: nobody else can know it, and it is another one in each process.
pub(crate) fn csrf() -> &'static str {
    static TOKEN: LazyLock<String> =
        LazyLock::new(|| litepost::ids::random_identity() + &litepost::ids::random_identity());
    &TOKEN
}

/// The header that says who acts.
pub(crate) const ACTOR: &str = "x-litepost-actor";

/// Who acts, for the audit trail: what the header says, or the user of Basic authentication, or "admin".
pub(crate) fn actor(headers: &HeaderMap) -> String {
    let named = text(headers.get(ACTOR)).map(str::to_owned);
    named
        .or_else(|| credentials(headers).map(|(user, _)| user))
        .filter(|name| !name.is_empty())
        .unwrap_or_else(|| "admin".to_owned())
}

/// The user, which is empty for Bearer, and the token. Some clients send the user as Latin-1, so it is read lossily.
fn credentials(headers: &HeaderMap) -> Option<(String, Vec<u8>)> {
    let (scheme, rest) = text(headers.get(header::AUTHORIZATION))?.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some((String::new(), rest.trim().into()));
    }
    let pair = BASE64.decode(rest.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
    let colon = pair.iter().position(|byte| *byte == b':')?;
    Some((String::from_utf8_lossy(&pair[..colon]).into_owned(), pair[colon + 1..].to_vec()))
}

/// Lets a request through or refuses it, and puts the headers on that keep a page from being framed or guessed.
pub(crate) async fn check(
    State(guard): State<Arc<AccessGuard>>,
    ConnectInfo(client): ConnectInfo<SocketAddr>,
    mut request: Request,
    next: Next,
) -> Response {
    let admission = match guard.sign_in(request.uri()) {
        Some(redirect) => Ok(redirect),
        None => match guard.admit(client.ip(), request.headers(), request.uri()) {
            Ok(access) => {
                request.extensions_mut().insert(access);
                Ok(next.run(request).await)
            }
            Err(refusal) => Err(refusal),
        },
    };

    let mut response = match admission {
        Ok(response) => response,
        Err(refusal) => {
            let mut response = refusal.into_response();
            if response.status() == StatusCode::TOO_MANY_REQUESTS {
                response.headers_mut().insert(header::RETRY_AFTER, LOGIN_WINDOW.as_secs().into());
                response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
            if response.status() == StatusCode::UNAUTHORIZED {
                let realm = HeaderValue::from_static("Basic realm=\"litepost\", charset=\"UTF-8\"");
                response.headers_mut().insert(header::WWW_AUTHENTICATE, realm);
            }
            response
        }
    };
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    // Not "no-referrer": a browser then sends "Origin: null" with the dashboard's own forms.
    headers.insert(header::REFERRER_POLICY, HeaderValue::from_static("same-origin"));
    headers.entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
    response
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    fn asked(guard: &AccessGuard, headers: &[(&str, &str)]) -> Option<StatusCode> {
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.insert(header::HeaderName::from_bytes(name.as_bytes()).unwrap(), value.parse().unwrap());
        }
        guard.admit([127, 0, 0, 1].into(), &map, &Uri::default()).err().map(|refusal| refusal.status)
    }

    fn loopback() -> AccessGuard {
        AccessGuard::new("127.0.0.1:8765".parse().unwrap(), None, 10)
    }

    #[test]
    fn a_rebound_name_and_a_foreign_page_are_refused() {
        let guard = loopback();
        for host in ["127.0.0.1:8765", "localhost:8765", "LOCALHOST:8765", "[::1]:8765"] {
            assert_eq!(asked(&guard, &[("host", host)]), None, "{host}");
        }
        for host in ["evil.example:8765", "127.0.0.1", "localhost:80", ""] {
            assert_eq!(asked(&guard, &[("host", host)]), Some(StatusCode::FORBIDDEN), "{host}");
        }
        let own = [("host", "localhost:8765"), ("origin", "http://localhost:8765")];
        assert_eq!(asked(&guard, &own), None);
        for origin in ["http://evil.example", "null", "http://localhost:9999", "http://127.0.0.1:8765"] {
            let foreign = [("host", "localhost:8765"), ("origin", origin)];
            assert_eq!(asked(&guard, &foreign), Some(StatusCode::FORBIDDEN), "{origin}");
        }
    }

    #[test]
    fn a_token_is_asked_for_in_both_shapes() {
        let guard = AccessGuard::new(
            "0.0.0.0:8765".parse().unwrap(),
            Some(AccessToken::new("\u{feff}0123456789abcdef\r\n").unwrap()),
            10,
        );
        let basic = format!("Basic {}", BASE64.encode("operator:0123456789abcdef"));
        for good in ["Bearer 0123456789abcdef", "bearer 0123456789abcdef", &basic] {
            assert_eq!(asked(&guard, &[("host", "relay.example"), ("authorization", good)]), None, "{good}");
        }
        for bad in ["Bearer 0123456789abcdeF", "Bearer ", "0123456789abcdef", "Basic !!!", "Digest x"] {
            let refused = asked(&guard, &[("host", "relay.example"), ("authorization", bad)]);
            assert_eq!(refused, Some(StatusCode::UNAUTHORIZED), "{bad}");
        }
        assert_eq!(asked(&guard, &[("host", "relay.example")]), Some(StatusCode::UNAUTHORIZED));
    }

    #[test]
    fn a_token_is_not_short_and_not_shown() {
        assert!(AccessToken::new("short").is_err());
        assert_eq!(format!("{:?}", AccessToken::new("0123456789abcdef").unwrap()), "Token(…)");
    }

    #[test]
    fn who_acts_is_the_header_or_the_user_of_basic() {
        let of = |pairs: &[(&'static str, &str)]| {
            actor(
                &pairs
                    .iter()
                    .map(|(name, value)| (header::HeaderName::from_static(name), value.parse().unwrap()))
                    .collect(),
            )
        };
        let basic = format!("Basic {}", BASE64.encode("ada:0123456789abcdef"));
        assert_eq!(of(&[]), "admin");
        assert_eq!(of(&[("authorization", &basic)]), "ada");
        assert_eq!(of(&[("authorization", &basic), ("x-litepost-actor", "deploy")]), "deploy");
        assert_eq!(of(&[("authorization", "Bearer 0123456789abcdef")]), "admin");
    }
}
