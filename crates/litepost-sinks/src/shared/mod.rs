//! What destinations of several kinds use: message formats, templates, payload handling and concurrency within a batch.

pub(crate) mod compress;
pub(crate) mod encode;
mod forward;
pub(crate) mod lines;
pub(crate) mod media_type;
#[allow(dead_code, reason = "parts are used only by brokers, each behind its feature")]
pub(crate) mod message;
pub(crate) mod payload;
#[allow(dead_code, reason = "parts are used only by brokers, each behind its feature")]
pub(crate) mod template;
#[cfg(any(feature = "amqp", feature = "aws", feature = "kafka"))]
pub(crate) mod windows;
