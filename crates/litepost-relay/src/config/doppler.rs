//! Variables from Doppler's HTTP API.
//!
//! Called once per load, when `DOPPLER_TOKEN` is set. Invariant: the token stands in no message, and any answer but a
//! complete one is an error: a service that starts with half of its secrets is worse than one that does not start.

use std::collections::BTreeMap;
use std::time::Duration;

use litepost_connect::http::retry_after;
use reqwest::header::RETRY_AFTER;
use secrecy::{ExposeSecret as _, SecretString};

use super::problem::ConfigError;

/// Where Doppler answers unless `DOPPLER_API_HOST` says otherwise.
const HOST: &str = "https://api.doppler.com";
/// The longest a request may take.
const TIMEOUT: Duration = Duration::from_secs(15);
/// How often a request that times out, or is answered with 429 or 5xx, is sent.
const ATTEMPTS: u32 = 5;
/// The pause after the first such failure. It doubles each time.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
/// The limit for all pauses together. Doppler's rate limits reset every minute.
const PAUSES_MAX: Duration = Duration::from_secs(65);
/// No set of secrets is larger.
const BYTES_MAX: usize = 8 << 20;
/// How much of Doppler's own error text is shown.
const MESSAGE_CHARS_MAX: usize = 300;

pub(crate) struct DopplerRequest {
    /// The service token.
    pub(crate) token: SecretString,
    /// Another base URL.
    pub(crate) host: Option<String>,
    /// The project, for tokens that reach several.
    pub(crate) project: Option<String>,
    /// The config within the project.
    pub(crate) config: Option<String>,
    /// The longest that all attempts together may take.
    pub(crate) total_timeout: Option<Duration>,
}

/// Fetches all secrets.
pub(crate) fn fetch(request: &DopplerRequest) -> Result<BTreeMap<String, String>, ConfigError> {
    let host = request.host.as_deref().unwrap_or(HOST).trim_end_matches('/');
    let fault = |what: String| ConfigError::Variables {
        message: format!(
            "cannot fetch secrets from Doppler at {host} (token {}): {what}",
            masked(request.token.expose_secret())
        ),
        hint: "check DOPPLER_TOKEN and the network, or unset DOPPLER_TOKEN to start without Doppler".into(),
    };
    // The load is synchronous and may be called from inside a runtime, where blocking on another is forbidden; a
    // thread of its own is right in both cases.
    let answer = std::thread::scope(|scope| {
        scope
            .spawn(|| {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
                let runtime = runtime.map_err(|error| error.to_string())?;
                let timeout = request.total_timeout.unwrap_or(Duration::MAX);
                let answer =
                    runtime.block_on(async { tokio::time::timeout(timeout, ask(request, host, TIMEOUT)).await });

                // Dropping the runtime would wait for a DNS lookup that hangs.
                runtime.shutdown_background();
                answer.unwrap_or_else(|_| Err(format!("no response within {} s", timeout.as_secs())))
            })
            .join()
            .unwrap_or_else(|_| Err("the request ended unexpectedly".into()))
    });
    let body = answer.map_err(fault)?;
    read(&body).map_err(fault)
}

async fn ask(request: &DopplerRequest, host: &str, timeout: Duration) -> Result<Vec<u8>, String> {
    litepost_connect::tls::ensure_provider();
    let client = reqwest::Client::builder()
        .timeout(timeout)
        // A redirect could carry the token elsewhere.
        .redirect(reqwest::redirect::Policy::none())
        .build()
        .map_err(|error| litepost_connect::one_line(&error))?;
    let mut query = vec![("format", "json")];
    query.extend(request.project.as_deref().map(|project| ("project", project)));
    query.extend(request.config.as_deref().map(|config| ("config", config)));
    let mut url = reqwest::Url::parse(&format!("{host}/v3/configs/config/secrets/download"))
        .map_err(|error| format!("DOPPLER_API_HOST is not a valid URL: {error}"))?;
    url.query_pairs_mut().extend_pairs(query);

    let mut attempt = 1;
    let mut paused = Duration::ZERO;
    loop {
        let (reason, min_pause) = match download(client.get(url.clone()), request.token.expose_secret()).await {
            Ok(body) => return Ok(body),
            Err(RequestFailure::Permanent(reason)) => return Err(reason),
            Err(RequestFailure::Timeout) => (format!("no response within {} s", timeout.as_secs()), Duration::ZERO),
            Err(RequestFailure::Transient { reason, min_pause }) => (reason, min_pause),
        };
        if attempt == ATTEMPTS {
            return Err(format!("{reason} ({ATTEMPTS} attempts)"));
        }

        let pause = min_pause.max(FIRST_PAUSE * 2_u32.pow(attempt - 1));
        paused += pause;
        if paused > PAUSES_MAX {
            return Err(format!("{reason}; try again in {} s", pause.as_secs().max(1)));
        }

        tracing::warn!("cannot fetch secrets from Doppler: {reason}; retrying in {pause:?}");
        tokio::time::sleep(pause).await;
        attempt += 1;
    }
}

/// Why one request returned no secrets.
enum RequestFailure {
    Permanent(String),
    Timeout,
    Transient { reason: String, min_pause: Duration },
}

impl From<reqwest::Error> for RequestFailure {
    fn from(error: reqwest::Error) -> Self {
        if error.is_timeout() {
            Self::Timeout
        } else {
            Self::Permanent(litepost_connect::one_line(&error.without_url()))
        }
    }
}

/// Sends the request once.
async fn download(request: reqwest::RequestBuilder, token: &str) -> Result<Vec<u8>, RequestFailure> {
    let response = request.bearer_auth(token).send().await?;
    let status = response.status();
    if status.is_success() {
        return read_body(response).await;
    }

    let pause_ms = response.headers().get(RETRY_AFTER).and_then(|value| retry_after(value.to_str().ok()?));
    let body = read_body(response).await.unwrap_or_default();
    let detail = error_text(&body, token).map_or_default(|text| format!(": {text}"));

    let reason = format!("the server returned {status}{detail}");
    Err(match status.as_u16() {
        401 | 403 => RequestFailure::Permanent(format!("the token was rejected ({status}){detail}")),
        429 | 500..=599 => RequestFailure::Transient {
            reason,
            min_pause: Duration::from_millis(pause_ms.map_or(0, i64::unsigned_abs)),
        },
        _ => RequestFailure::Permanent(reason),
    })
}

async fn read_body(mut response: reqwest::Response) -> Result<Vec<u8>, RequestFailure> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        body.extend_from_slice(&chunk);
        if body.len() > BYTES_MAX {
            return Err(RequestFailure::Permanent("the response is larger than 8 MiB".into()));
        }
    }
    Ok(body)
}

/// The `messages` of an error response, on one line. Nothing else of the body is shown, because it could hold secrets.
fn error_text(body: &[u8], token: &str) -> Option<String> {
    let answer: serde_json::Value = serde_json::from_slice(body).ok()?;
    let messages: Vec<&str> =
        answer.get("messages")?.as_array()?.iter().filter_map(serde_json::Value::as_str).collect();

    // A token's secret part follows its kind and config, as in `dp.st.prd.SECRET`.
    let secret = token.trim().rsplit('.').find(|part| !part.is_empty())?;
    let text = messages.join("; ").replace(secret, "***").replace(char::is_control, " ");
    (!text.is_empty()).then(|| litepost_store::text::clip(&text, MESSAGE_CHARS_MAX))
}

/// Reads the answer. The text of a JSON error could repeat a secret, so only its place is told.
fn read(body: &[u8]) -> Result<BTreeMap<String, String>, String> {
    if body.iter().all(u8::is_ascii_whitespace) {
        return Err("the response is empty".into());
    }
    let answer: BTreeMap<String, serde_json::Value> = serde_json::from_slice(body).map_err(|error| {
        format!("the response is not a JSON object (line {}, column {})", error.line(), error.column())
    })?;
    if answer.is_empty() {
        return Err("the response contains no secrets".into());
    }
    answer
        .into_iter()
        .map(|(name, value)| match value {
            serde_json::Value::String(text) => Ok((name, text)),
            serde_json::Value::Null => Ok((name, String::new())),
            _ => Err(format!("the secret {name} is not a string")),
        })
        .collect()
}

/// The first characters of a token: enough to recognise it, not enough to use it.
fn masked(token: &str) -> String {
    let head: String = token.chars().take(token.chars().count().min(24) / 3).collect();
    format!("{head}***")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_token_is_masked() {
        assert_eq!(masked("dp.st.prd.abcdefghijklmnopqrstuvwxyz"), "dp.st.pr***");
        assert_eq!(masked("short"), "s***");
        assert_eq!(masked(""), "***");
    }

    #[test]
    fn only_the_messages_of_an_error_are_shown_without_the_token() {
        let text = |body: &str| error_text(body.as_bytes(), "dp.st.prd.s3cret");

        let body = r#"{"messages": ["Invalid\ntoken dp.st.prd.s3cret", "s3cret"], "DB": "hunter2"}"#;
        assert_eq!(text(body).unwrap(), "Invalid token dp.st.prd.***; ***");
        for body in ["", "<p>hunter2</p>", r#"{"DB": "hunter2"}"#, r#"{"messages": []}"#] {
            assert_eq!(text(body), None, "{body}");
        }
    }

    #[test]
    fn half_an_answer_is_none() {
        assert_eq!(read(b" ").unwrap_err(), "the response is empty");
        assert_eq!(read(b"{}").unwrap_err(), "the response contains no secrets");
        assert_eq!(read(br#"{"A": "hunter2"#).unwrap_err(), "the response is not a JSON object (line 1, column 14)");
        assert_eq!(read(br#"{"A": 5}"#).unwrap_err(), "the secret A is not a string");
        assert_eq!(read(br#"{"A": "x", "B": null}"#).unwrap()["A"], "x");
    }

    mod system {
        use super::*;

        #[tokio::test]
        async fn a_doppler_that_never_answers_is_given_up() {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            let host = format!("http://{}", listener.local_addr().unwrap());
            let request =
                DopplerRequest { token: "token".into(), host: None, project: None, config: None, total_timeout: None };

            let error = ask(&request, &host, Duration::from_secs(1)).await.unwrap_err();
            assert_eq!(error, "no response within 1 s (5 attempts)");
        }
    }
}
