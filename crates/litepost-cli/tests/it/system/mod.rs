//! The tests of the system tier, which need servers, root or other programs.

mod bad_rows;
mod bench;
mod broken_configs;
mod bulk;
mod compose;
mod escaping;
#[cfg(feature = "failpoints")]
mod failpoints;
#[cfg(target_os = "linux")]
pub(crate) mod full_disk;
mod generated;
mod handover;
mod hosted;
mod hostile_config;
mod limits;
mod litestream;
mod load;
#[cfg(feature = "failpoints")]
mod logrotate;
pub(crate) mod lost_data;
mod lost_positions;
mod lost_retries;
mod many_hands;
mod mounted;
pub(crate) mod moved;
mod options;
mod pooler;
mod portable;
mod refusals;
mod rollouts;
pub(crate) mod secrets;
mod secrets_admin;
mod sqloutbox_codes;
mod sqloutbox_receipts;
pub(crate) mod sqloutbox_surface;
mod stale_handlers;
#[cfg(feature = "otlp")]
mod telemetry;
mod tls;
mod torture;
mod wire;
