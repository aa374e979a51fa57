//! The tests of the system tier, which need servers, root or other programs.

mod bench;
mod bulk;
mod escaping;
#[cfg(feature = "failpoints")]
mod failpoints;
#[cfg(target_os = "linux")]
pub(crate) mod full_disk;
mod hosted;
mod hostile_config;
mod limits;
mod litestream;
mod load;
#[cfg(feature = "failpoints")]
mod logrotate;
mod many_hands;
mod mounted;
mod pooler;
mod portable;
mod secrets_admin;
mod torture;
