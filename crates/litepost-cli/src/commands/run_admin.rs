//! The admin listener of `litepost run`, its metrics and its heartbeat.
//!
//! Called before delivery starts, so that an address that cannot be had is told at once. Invariants: a flag goes before
//! `[admin]` of the configuration; a listener that ends later is logged and stops no delivery.

mod token;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use litepost_relay::config::{AdminAuth, Config, parse_duration};
use litepost_relay::relay::{RelayConfig, SourceConfig};
use litepost_store::health::DEFAULT_FRESHNESS_MS;
use litepost_web::{AdminListener, ConfigView, Heartbeat, MetricsRecorder, ServedOutbox, WebError};
use opentelemetry::metrics::Meter;
use tokio::task::JoinHandle;

use self::token::GeneratedToken;
use crate::failure::CommandError;

/// Where operators look.
#[derive(Debug, Args)]
pub(crate) struct AdminArgs {
    /// Serve the dashboard, API, /metrics, /live and /ready at this address, such as 127.0.0.1:8765; overrides
    /// admin.listen
    #[arg(long = "admin", value_name = "ADDRESS", env = "LITEPOST_ADMIN")]
    address: Option<SocketAddr>,
    /// File with the token that requests must carry; overrides LITEPOST_ADMIN_TOKEN and admin.token
    #[arg(long = "admin-token-file", value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Age of a pending event at which /ready fails, unless its destination sets one [default: admin.freshness, or 5m]
    #[arg(long, value_name = "TIME", value_parser = milliseconds)]
    freshness: Option<i64>,
}

impl AdminArgs {
    fn freshness_ms(&self, config: &Config) -> i64 {
        self.freshness.or(config.admin.freshness_ms).unwrap_or(DEFAULT_FRESHNESS_MS)
    }
}

fn milliseconds(text: &str) -> Result<i64, String> {
    parse_duration(text).filter(|ms| *ms > 0).ok_or_else(|| "expected a duration such as 30s, 5m or 1h30m".to_owned())
}

/// How often what the files say is measured for a collector; it asks in longer steps as a rule.
const MEASURE_EVERY: Duration = Duration::from_secs(2);

/// The listener, the metrics and the heartbeat. They end when this and its [`MonitoringHandle`] are dropped.
pub(crate) struct AdminTasks {
    tasks: Vec<JoinHandle<()>>,
    monitoring: MonitoringHandle,
}

impl AdminTasks {
    pub(crate) fn monitoring(&self) -> MonitoringHandle {
        self.monitoring.clone()
    }
}

/// The part of [`AdminTasks`] that follows a reload.
#[derive(Clone)]
pub(crate) struct MonitoringHandle {
    shown: ConfigView,
    heartbeat: Heartbeat,
}

impl MonitoringHandle {
    pub(crate) fn update(&self, relay: &RelayConfig, config: &Config) {
        self.shown.replace(sources(relay, config), &config.masked());
        self.heartbeat.configure(&config.admin);
    }
}

impl Drop for AdminTasks {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

/// Listens when asked to, and measures when somebody wants to know.
pub(crate) async fn start(
    asked: &AdminArgs,
    config: &Config,
    relay: &RelayConfig,
    meter: Option<Meter>,
) -> Result<AdminTasks, CommandError> {
    let address = asked.address.or(config.admin.listen);
    if address.is_none() && asked.token_file.is_some() {
        return Err(CommandError::user(
            "--admin-token-file requires an admin listener",
            "add --admin ADDRESS, or [admin] listen",
        ));
    }
    let shown = ConfigView::new(sources(relay, config), &config.masked());
    let monitoring = MonitoringHandle {
        heartbeat: Heartbeat::spawn(shown.clone(), asked.freshness_ms(config)),
        shown: shown.clone(),
    };
    monitoring.heartbeat.configure(&config.admin);
    if address.is_none() && meter.is_none() {
        return Ok(AdminTasks { tasks: Vec::new(), monitoring });
    }
    let collected = meter.is_some();
    let recorder = MetricsRecorder::install(meter).map_err(|error| {
        CommandError::unexpected(format!("metrics cannot be recorded: {error}"), "report this as a bug")
    })?;
    let mut tasks = vec![tokio::spawn(recorder.clone().upkeep())];
    if collected {
        tasks.push(tokio::spawn(measure(shown.clone())));
    }
    if let Some(address) = address {
        tasks.push(listen(address, asked, config, shown, recorder).await?);
    }
    Ok(AdminTasks { tasks, monitoring })
}

async fn measure(shown: ConfigView) {
    let mut every = tokio::time::interval(MEASURE_EVERY);
    loop {
        every.tick().await;
        litepost_web::measure(&shown).await;
    }
}

async fn listen(
    address: SocketAddr,
    asked: &AdminArgs,
    config: &Config,
    shown: ConfigView,
    recorder: MetricsRecorder,
) -> Result<JoinHandle<()>, CommandError> {
    let configured_token = token::configured(asked.token_file.as_deref(), config)?;
    let needs_token = token::auth(config)? == AdminAuth::Token && configured_token.is_none();
    let generated_token = (needs_token && address.ip().is_loopback()).then(GeneratedToken::load);

    let admin = litepost_web::AdminState {
        shown,
        token: generated_token.as_ref().map(GeneratedToken::to_access_token).transpose()?.or(configured_token),
        freshness_ms: asked.freshness_ms(config),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        recorder,
    };
    let mut listener = AdminListener::bind(address, admin).await?;
    if let Some(bytes) = config.admin.max_request_bytes {
        listener = listener.max_request_bytes(bytes);
    }
    if let Some(count) = config.admin.max_failed_logins {
        listener = listener.max_failed_logins(count);
    }
    tracing::info!(address = %listener.address(), "the dashboard is at http://{}", listener.address());
    if let Some(token) = generated_token {
        token.announce(listener.address());
    }

    Ok(tokio::spawn(async move {
        if let Err(error) = listener.serve(std::future::pending()).await {
            tracing::error!(%error, "the dashboard failed; delivery continues");
        }
    }))
}

/// The outbox files of a configuration, as they are shown.
pub(crate) fn sources(relay: &RelayConfig, config: &Config) -> Vec<ServedOutbox> {
    let files: HashMap<_, _> = config.files().into_iter().map(|file| (file.location, file.routes)).collect();
    let source = |source: &SourceConfig| {
        let routes = files.get(&source.outbox.location).into_iter().flatten();
        let own = routes.filter_map(|(to, policy)| Some((Arc::from(&*to.name), policy.freshness_ms?)));
        ServedOutbox { freshness_ms: own.collect(), ..ServedOutbox::of(source) }
    };
    relay.sources.iter().map(source).collect()
}

impl From<WebError> for CommandError {
    fn from(error: WebError) -> Self {
        Self::user(error.to_string(), error.hint())
    }
}
