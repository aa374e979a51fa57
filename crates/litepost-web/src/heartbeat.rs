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
const DEFAULT_INTERVAL_MS: i64 = 30_000;
/// The longest wait for the first request. There is a wait so that a relay that crashes at each start sends none.
const MAX_FIRST_WAIT: Duration = Duration::from_secs(3);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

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
    pub fn spawn(config: ConfigView, freshness_ms: i64) -> Self {
        let (settings_sender, mut settings_receiver) = watch::channel(None);
        tokio::spawn(async move {
            loop {
                let settings: Option<HeartbeatSettings> = settings_receiver.borrow_and_update().clone();
                let sending = async {
                    match settings {
                        Some(settings) => send_heartbeats(&settings, &config, freshness_ms).await,
                        None => std::future::pending().await,
                    }
                };

                // New settings restart the schedule. An error means that the last `Heartbeat` was dropped.
                tokio::select! {
                    changed = settings_receiver.changed() => if changed.is_err() { return },
                    () = sending => {}
                }
            }
        });
        Self(settings_sender)
    }

    /// Applies the heartbeat keys of `[admin]`. Unchanged keys leave the schedule alone.
    pub fn configure(&self, admin: &config::AdminConfig) {
        let interval_ms = admin.heartbeat_interval_ms.unwrap_or(DEFAULT_INTERVAL_MS).max(1);
        let interval = Duration::from_millis(interval_ms.unsigned_abs());
        let settings = admin.heartbeat_url.clone().map(|url| HeartbeatSettings { url, interval });

        let Self(settings_sender) = self;
        settings_sender.send_if_modified(|current_settings| {
            let previous_settings = std::mem::replace(current_settings, settings);
            previous_settings != *current_settings
        });
    }
}

/// Sends a heartbeat at each interval while the relay is ready, and never returns. Logs each change between sending,
/// failing and not being ready.
async fn send_heartbeats(settings: &HeartbeatSettings, config: &ConfigView, freshness_ms: i64) {
    let first_tick_at = Instant::now() + settings.interval.min(MAX_FIRST_WAIT);
    let mut ticks = tokio::time::interval_at(first_tick_at, settings.interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let mut was_ready = true;
    let mut last_error = None;
    loop {
        ticks.tick().await;

        // `look` reads the status of each outbox that is awake. There is a reason only if the relay is not ready.
        if let Some(reason) = health::loggable_reason(&state::look(config).await, freshness_ms) {
            if was_ready {
                was_ready = false;
                tracing::warn!(%reason, "the heartbeat is suspended because the relay is not ready");
            }
            continue;
        }

        let error = send_heartbeat(&settings.url).await.err();
        match &error {
            Some(text) if error != last_error => tracing::warn!(error = text, "the request to heartbeat_url failed"),
            None if last_error.is_some() || !was_ready => tracing::info!("the heartbeat has resumed"),
            _ => {}
        }
        was_ready = true;
        last_error = error;
    }
}

/// Sends one GET request. Redirects are not followed, because they could leak the URL's secret.
async fn send_heartbeat(url: &HeartbeatUrl) -> Result<(), String> {
    // Fails if the program has installed a provider already.
    #[expect(deprecated, reason = "ring is litepost's only TLS provider")]
    let _ = rustls::crypto::ring::default_provider().install_default();

    let builder = reqwest::Client::builder()
        .redirect(reqwest::redirect::Policy::none())
        .timeout(REQUEST_TIMEOUT)
        .user_agent(concat!("litepost/", env!("CARGO_PKG_VERSION")));
    // Building a client reads the system's certificates.
    let client = tokio::task::spawn_blocking(|| builder.build()).await.map_err(|error| error.to_string())?;
    let client = client.map_err(describe_root_cause)?;

    let status = client.get(url.expose()).send().await.map_err(describe_root_cause)?.status();
    if status.is_success() { Ok(()) } else { Err(format!("the server answered {status}")) }
}

/// The message of the innermost error, without the URL, which is a secret.
fn describe_root_cause(error: reqwest::Error) -> String {
    let error = error.without_url();
    let chain = std::iter::successors(Some(&error as &dyn Error), |&error| error.source());
    chain.last().map_or_default(ToString::to_string)
}
