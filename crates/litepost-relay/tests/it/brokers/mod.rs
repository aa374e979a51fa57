//! The destinations of events that need no server. The brokers are in `system::brokers`.

mod file;
pub(crate) mod http;
mod http_deployments;
pub(crate) mod probe;
