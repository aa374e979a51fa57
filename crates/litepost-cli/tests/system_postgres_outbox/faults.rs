//! Faults of producers, relays and servers. The destinations must match the application's own tables afterwards.

mod bank;
mod failover;
pub(crate) mod producers;
mod relays;
mod server;
#[cfg(all(feature = "torture", target_os = "linux"))]
mod torture;
mod transactions;

/// The number in an environment variable.
fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}
