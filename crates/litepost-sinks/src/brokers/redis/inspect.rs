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
const WRITABLE: &str = "#!lua\nreturn redis.acl_check_cmd('XADD', KEYS[1], '*', 'field', 'value') and 1 or 0";

pub(super) async fn inspect(settings: &Settings, context: &SinkContext) -> Result<Vec<InspectionFinding>, Unavailable> {
    let ConnectedServer { mut server, cluster } = topology::connect(settings).await?;
    let mut found = if let Some(mut cluster) = cluster {
        let mut found = vec![InspectionFinding::found("a Redis Cluster")];
        found.extend(keys(settings, context, &mut cluster).await?);
        found
    } else {
        if topology::role(&mut server).await.as_deref() == Some("slave") {
            let message = format!("{} is a replica: it accepts no entries", settings.shown);
            return Ok(vec![InspectionFinding::broken(message, "use the address of the primary")]);
        }
        let mut found = keys(settings, context, &mut server).await?;
        found.extend(replicas(settings, &mut server).await);
        found
    };
    found.extend(durability(&settings.shown, &mut server).await);
    if settings.max_len.is_some() {
        let message = "max_len trims the oldest entries, even those that no consumer has read";
        found.push(InspectionFinding::weaker(message, "set it above the largest backlog, or trim the stream yourself"));
    }
    Ok(found)
}

/// The lane's state and the streams whose names are known without an event.
async fn keys(
    settings: &Settings,
    context: &SinkContext,
    connection: &mut (impl ConnectionLike + Send),
) -> Result<Vec<InspectionFinding>, Unavailable> {
    let state = connection::compare(settings, context, connection).await?;
    is_writable(settings, &state, connection).await?;
    let mut found = Vec::new();
    for stream in settings.stream.names(&context.topics) {
        if !is_writable(settings, &stream, connection).await? {
            let message = format!("the user may not add to the stream {stream}");
            found.push(InspectionFinding::broken(message, "allow XADD on it in the user's ACL"));
        }
        match cmd("TYPE").arg(&stream).query_async::<String>(connection).await.as_deref() {
            Ok("none") if !settings.create_stream => {
                let message = format!("there is no stream {stream}: its events stay pending until it exists");
                found.push(InspectionFinding::broken(message, "create it, or set connection.create_stream = true"));
            }
            Ok("none" | "stream") | Err(_) => {}
            Ok(kind) => {
                let message = format!("the key {stream} is a {kind}, not a stream");
                found.push(InspectionFinding::broken(message, "remove the key, or change connection.stream"));
            }
        }
    }
    Ok(found)
}

async fn is_writable(
    settings: &Settings,
    key: &str,
    connection: &mut (impl ConnectionLike + Send),
) -> Result<bool, Unavailable> {
    let answer: Result<bool, RedisError> = cmd("EVAL").arg(WRITABLE).arg(1).arg(key).query_async(connection).await;
    answer.or_else(|error| match error.code() {
        Some("ERR") => Ok(true),
        _ => Err(connection::unavailable(&format!("{}: {key}", settings.shown), &error)),
    })
}

/// A batch is never confirmed while fewer replicas are connected than `replicas` asks for.
async fn replicas(settings: &Settings, server: &mut MultiplexedConnection) -> Option<InspectionFinding> {
    let (_, _, connected): (Value, Value, Vec<Value>) = cmd("ROLE").query_async(server).await.ok()?;
    let (have, wanted) = (connected.len(), settings.replicas as usize);
    let message = format!("{} has {have} replicas, but replicas = {wanted}", settings.shown);
    (have < wanted).then(|| InspectionFinding::broken(message, "start the replicas, or lower connection.replicas"))
}

async fn durability(shown: &str, server: &mut MultiplexedConnection) -> Vec<InspectionFinding> {
    let mut found = Vec::new();
    let append_only = setting(server, "appendonly").await;
    if append_only.is_none() {
        found.push(InspectionFinding::found(format!(
            "persistence and eviction were not checked: {shown} refuses CONFIG GET"
        )));
    } else if append_only.as_deref() == Some("no") {
        let message =
            format!("{shown} runs with appendonly no: a restart loses events acknowledged since the last snapshot");
        found.push(InspectionFinding::weaker(message, "set appendonly yes and appendfsync always"));
    } else if let Some(when) = setting(server, "appendfsync").await.filter(|when| when != "always") {
        let message =
            format!("{shown} runs with appendfsync {when}: a power cut may lose recently acknowledged events");
        found.push(InspectionFinding::weaker(message, "set appendfsync always"));
    }
    if let Some(policy) = setting(server, "maxmemory-policy").await.filter(|p| p.starts_with("allkeys")) {
        let message = format!("{shown} runs with maxmemory-policy {policy}: whole streams may be evicted");
        found.push(InspectionFinding::weaker(message, "set maxmemory-policy noeviction"));
    }
    found
}

/// A setting of the server, when it allows `CONFIG GET`.
async fn setting(server: &mut MultiplexedConnection, name: &str) -> Option<String> {
    let answer = cmd("CONFIG").arg("GET").arg(name).query_async::<HashMap<String, String>>(server).await;
    answer.ok()?.into_values().next()
}
