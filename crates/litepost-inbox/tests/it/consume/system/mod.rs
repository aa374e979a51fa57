//! The loop on real brokers and databases.

mod databases;
pub(super) mod kafka;
pub(super) mod kafka_groups;
pub(super) mod nats;
mod nats_settings;
pub(super) mod rabbitmq;
pub(super) mod redis;
mod secrets;
mod trace;

use super::*;
