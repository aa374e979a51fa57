//! Checks that a relay could add to the streams, and how durably the server stores them.
//!
//! Called by `litepost check --connect`. Invariant: nothing is written.

use std::collections::HashMap;

use litepost_core::Unavailable;
use redis::aio::{ConnectionLike, MultiplexedConnection};
use redis::{RedisError, Value, cmd};

use super::topology::{self, ConnectedServer};
use super::{Settings, connection};
use crate::inspect::InspectionFinding;
use crate::sink::SinkContext;

/// Returns 0 when the user may not add to the stream. Redis 7 refuses to start a script with this first line wherever a write
/// would fail: on a replica, when memory is full, after a failed save. Older servers cannot compile it.
const CHECK_WRITABLE_SCRIPT: &str =
    "#!lua\nreturn redis.acl_check_cmd('XADD', KEYS[1], '*', 'field', 'value') and 1 or 0";

/// Connects, and checks the keys, the replicas and the server's durability.
pub(super) async fn inspect(settings: &Settings, context: &SinkContext) -> Result<Vec<InspectionFinding>, Unavailable> {
    let ConnectedServer { mut server, cluster } = topology::connect(settings).await?;

    let mut findings = if let Some(mut cluster) = cluster {
        let mut findings = vec![InspectionFinding::found("a Redis Cluster")];
        findings.extend(check_keys(settings, context, &mut cluster).await?);
        findings
    } else {
        if topology::query_role(&mut server).await.as_deref() == Some("slave") {
            let message = format!("{} is a replica: it accepts no entries", settings.shown);
            return Ok(vec![InspectionFinding::broken(message, "use the address of the primary")]);
        }

        let mut findings = check_keys(settings, context, &mut server).await?;
        findings.extend(check_replicas(settings, &mut server).await);
        findings
    };

    findings.extend(check_durability(&settings.shown, &mut server).await);
    if settings.max_len.is_some() {
        let message = "max_len trims the oldest entries, even those that no consumer has read";
        findings
            .push(InspectionFinding::weaker(message, "set it above the largest backlog, or trim the stream yourself"));
    }
    Ok(findings)
}

/// Checks the lane's state, and the streams whose names are known without an event.
async fn check_keys(
    settings: &Settings,
    context: &SinkContext,
    connection: &mut (impl ConnectionLike + Send),
) -> Result<Vec<InspectionFinding>, Unavailable> {
    // `compare` fails if the lane's state shows lost data or a copied outbox.
    let state_key = connection::compare(settings, context, connection).await?;
    // Only the error matters here: the server accepts no writes, or the user may not run a script on this key.
    is_writable(settings, &state_key, connection).await?;

    let mut findings = Vec::new();
    for stream in settings.stream.names(&context.topics) {
        if !is_writable(settings, &stream, connection).await? {
            let message = format!("the user may not add to the stream {stream}");
            findings.push(InspectionFinding::broken(message, "allow XADD on it in the user's ACL"));
        }

        match cmd("TYPE").arg(&stream).query_async::<String>(connection).await.as_deref() {
            Ok("none") if !settings.create_stream => {
                let message = format!("there is no stream {stream}: its events stay pending until it exists");
                findings.push(InspectionFinding::broken(message, "create it, or set connection.create_stream = true"));
            }
            Ok("none" | "stream") | Err(_) => {}
            Ok(key_type) => {
                let message = format!("the key {stream} is a {key_type}, not a stream");
                findings.push(InspectionFinding::broken(message, "remove the key, or change connection.stream"));
            }
        }
    }
    Ok(findings)
}

/// Whether the user's ACL allows adding to `key`. Fails if the server accepts no writes, or denies the script or the key.
async fn is_writable(
    settings: &Settings,
    key: &str,
    connection: &mut (impl ConnectionLike + Send),
) -> Result<bool, Unavailable> {
    let answer: Result<bool, RedisError> =
        cmd("EVAL").arg(CHECK_WRITABLE_SCRIPT).arg(1).arg(key).query_async(connection).await;
    answer.or_else(|error| match error.code() {
        // Servers before Redis 7 cannot compile the script.
        Some("ERR") => Ok(true),
        _ => Err(connection::unavailable(&format!("{}: {key}", settings.shown), &error)),
    })
}

/// A batch is never confirmed while fewer replicas are connected than `replicas` asks for.
async fn check_replicas(settings: &Settings, server: &mut MultiplexedConnection) -> Option<InspectionFinding> {
    let (_role, _offset, replicas): (Value, Value, Vec<Value>) = cmd("ROLE").query_async(server).await.ok()?;
    let connected_count = replicas.len();
    let required_count = settings.replicas as usize;

    let message = format!("{} has {connected_count} replicas, but replicas = {required_count}", settings.shown);
    (connected_count < required_count)
        .then(|| InspectionFinding::broken(message, "start the replicas, or lower connection.replicas"))
}

/// Reports the persistence and eviction settings with which the server could lose acknowledged events.
async fn check_durability(display_url: &str, server: &mut MultiplexedConnection) -> Vec<InspectionFinding> {
    let mut findings = Vec::new();
    let append_only = read_setting(server, "appendonly").await;
    if append_only.is_none() {
        findings.push(InspectionFinding::found(format!(
            "persistence and eviction were not checked: {display_url} refuses CONFIG GET"
        )));
    } else if append_only.as_deref() == Some("no") {
        let message = format!(
            "{display_url} runs with appendonly no: a restart loses events acknowledged since the last snapshot"
        );
        findings.push(InspectionFinding::weaker(message, "set appendonly yes and appendfsync always"));
    } else if let Some(fsync_policy) =
        read_setting(server, "appendfsync").await.filter(|fsync_policy| fsync_policy != "always")
    {
        let message = format!(
            "{display_url} runs with appendfsync {fsync_policy}: a power cut may lose recently acknowledged events"
        );
        findings.push(InspectionFinding::weaker(message, "set appendfsync always"));
    }

    if let Some(policy) = read_setting(server, "maxmemory-policy").await.filter(|policy| policy.starts_with("allkeys"))
    {
        let message = format!("{display_url} runs with maxmemory-policy {policy}: whole streams may be evicted");
        findings.push(InspectionFinding::weaker(message, "set maxmemory-policy noeviction"));
    }
    findings
}

/// A setting of the server, when it allows `CONFIG GET`.
async fn read_setting(server: &mut MultiplexedConnection, name: &str) -> Option<String> {
    let answer = cmd("CONFIG").arg("GET").arg(name).query_async::<HashMap<String, String>>(server).await;
    answer.ok()?.into_values().next()
}
