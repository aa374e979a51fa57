//! The command line as people and scripts use it: the real binary, real files, exact messages and exit codes.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod admin;
mod admin_config;
mod aside;
mod backup;
mod check_connect;
mod check_predicts;
mod crash;
mod daemon;
mod decrypt;
mod deployment;
mod doctor;
mod edits;
mod enqueue;
mod events_table;
mod exec;
mod expressions;
mod folder;
mod health;
mod heartbeat;
mod held;
mod hostile;
#[cfg(feature = "failpoints")]
mod idle;
mod import_forwarding;
mod import_table;
mod in_order;
mod inbox;
#[path = "../incidents/mod.rs"]
mod incidents;
mod init;
mod input;
mod log_story;
mod logging;
mod masking;
mod migrate;
mod operate;
mod patterns;
mod readme_configs;
mod receiver;
mod recovery;
mod release;
mod reload;
mod reload_discovery;
mod rename;
mod repair;
mod retry;
mod rotation;
mod run;
mod schema;
mod servers;
mod sqloutbox;
mod status;
mod support;
mod surface;
mod system;
mod systemd;
mod tail;
mod top;
mod turns;
mod two_relays;
mod variables;
mod verify;
mod watch;
mod webhook;
