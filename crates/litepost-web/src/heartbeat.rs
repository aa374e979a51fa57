//! Requests `heartbeat_url` regularly while the relay is ready, so that a dead man's switch notices when it is not.
//!
//! Invariants: readiness is that of `/ready`; no part of the URL is logged; a failed request affects nothing but the log.

use std::error::Error;
use std::time::Duration;

use litepost_relay::config::{self, HeartbeatUrl};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};

use crate::config_view::ConfigView;
use crate::{health, state};

/// The default of `admin.heartbeat_interval`.
const INTERVAL_MS: i64 = 30_000;
/// The longest wait for the first request. There is a wait so that a relay that crashes at each start sends none.
const FIRST_WAIT: Duration = Duration::from_secs(3);
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, PartialEq)]
struct HeartbeatSettings {
    url: HeartbeatUrl,
    interval: Duration,
}

/// The heartbeat of a relay. It ends when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct Heartbeat(watch::Sender<Option<HeartbeatSettings>>);

impl Heartbeat {
    /// Starts a task that is idle until [`Heartbeat::configure`] gives it a URL. The arguments are those of the listener's
    /// [`AdminState`](crate::AdminState).
    #[must_use]
    pub fn spawn(shown: ConfigView, freshness_ms: i64) -> Self {
        let (sender, mut receiver) = watch::channel(None);
        tokio::spawn(async move {
            loop {
                let settings: Option<HeartbeatSettings> = receiver.borrow_and_update().clone();
                let sending = async {
                    match settings {
                        Some(settings) => send_regularly(&settings, &shown, freshness_ms).await,
                        None => std::future::pending().await,
                    }
                };
                tokio::select! {
                    changed = receiver.changed() => if changed.is_err() { return },
                    () = sending => {}
                }
            }
        });
        Self(sender)
    }

    /// Applies the heartbeat keys of `[admin]`. Unchanged keys leave the schedule alone.
    pub fn configure(&self, admin: &config::AdminConfig) {
        let interval = Duration::from_millis(admin.heartbeat_interval_ms.unwrap_or(INTERVAL_MS).max(1).unsigned_abs());
        let settings = admin.heartbeat_url.clone().map(|url| HeartbeatSettings { url, interval });
        self.0.send_if_modified(|current| std::mem::replace(current, settings) != *current);
    }
}

/// Never returns. Logs each change between sending, failing and not being ready.
async fn send_regularly(settings: &HeartbeatSettings, shown: &ConfigView, freshness_ms: i64) {
    let mut ticks = tokio::time::interval_at(Instant::now() + settings.interval.min(FIRST_WAIT), settings.interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut was_ready, mut last_error) = (true, None);
    loop {
        ticks.tick().await;
        if let Some(reason) = health::loggable_reason(&state::look(shown).await, freshness_ms) {
            if std::mem::replace(&mut was_ready, false) {
                tracing::warn!(%reason, "the heartbeat is suspended because the relay is not ready");
            }
            continue;
        }
        let error = request(&settings.url).await.err();
        match &error {
            Some(text) if error != last_error => tracing::warn!(error = text, "the request to heartbeat_url failed"),
            None if last_error.is_some() || !was_ready => tracing::info!("the heartbeat has resumed"),
            _ => {}
        }
        (was_ready, last_error) = (true, error);
    }
}

/// Redirects are not followed, because they could lead the URL's secret elsewhere.
async fn request(url: &HeartbeatUrl) -> Result<(), String> {
    // Fails if the program has installed a provider already.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let builder = reqwest::Client::builder()
        .redirect(reqwest::redirect::Policy::none())
        .timeout(TIMEOUT)
        .user_agent(concat!("litepost/", env!("CARGO_PKG_VERSION")));
    // Building a client reads the system's certificates.
    let client = tokio::task::spawn_blocking(|| builder.build()).await.map_err(|error| error.to_string())?;
    let status = client.map_err(cause)?.get(url.expose()).send().await.map_err(cause)?.status();
    if status.is_success() { Ok(()) } else { Err(format!("the server answered {status}")) }
}

fn cause(error: reqwest::Error) -> String {
    let error = error.without_url();
    let chain = std::iter::successors(Some(&error as &dyn Error), |&error| error.source());
    chain.last().map(ToString::to_string).unwrap_or_default()
}
