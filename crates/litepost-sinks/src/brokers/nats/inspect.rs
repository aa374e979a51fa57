//! Whether the stream accepts the events, and how it could lose them.
//!
//! Called by `litepost check --connect`. Invariant: nothing is created or published.

use async_nats::jetstream::stream::{Config, DiscardPolicy, PersistenceMode, RetentionPolicy, StorageType, Stream};
use litepost_core::Unavailable;

use super::Settings;
use super::connection::{self, ConnectedClient};
use super::stream::{self, StreamLookup};
use super::subjects::{subjects_overlap, wildcard_pattern};
use crate::inspect::InspectionFinding;

const UNCHECKED_HINT: &str =
    "make sure that it exists, and that its retention and limits keep events until they are consumed";
/// A client cannot tell a leaf node without a JetStream domain from a single server.
const LEAF_NODE_HINT: &str = "if this server is a leaf node and the stream is on its hub, set connection.create_stream = false: \
    a second stream here would acknowledge events that the hub never receives";

/// Connects, and checks that the stream would accept and keep the events of `topics`.
pub(super) async fn findings(settings: &Settings, topics: &[String]) -> Result<Vec<InspectionFinding>, Unavailable> {
    let connected = connection::connect(settings).await?;
    check_stream(settings, &connected, topics).await
}

async fn check_stream(
    settings: &Settings,
    connected: &ConnectedClient,
    topics: &[String],
) -> Result<Vec<InspectionFinding>, Unavailable> {
    let name = &settings.stream;
    let stream = match stream::find_stream(settings, connected).await? {
        StreamLookup::Stream(stream) => stream,
        StreamLookup::Missing => return Ok(vec![report_missing_stream(settings, connected)]),
        StreamLookup::Unknown(reason) => {
            return Ok(vec![InspectionFinding::weaker(
                format!("the stream {name} was not checked: {reason}"),
                UNCHECKED_HINT,
            )]);
        }
    };
    let config = &stream.cached_info().config;

    let mut subjects = settings.subject.names(topics);
    if subjects.is_empty() {
        // The subjects depend on the events, so check the pattern that covers all of them.
        subjects.push(wildcard_pattern(&settings.subject));
    }

    let mut findings = check_accepts_events(config, &subjects);
    findings.extend(check_keeps_events(config));
    if config.retention == RetentionPolicy::Interest {
        findings.extend(check_consumer_interest(settings, connected, &stream, &subjects).await?);
    }
    Ok(findings)
}

/// The finding for a stream that the server does not have: whether a relay would create it.
fn report_missing_stream(settings: &Settings, connected: &ConnectedClient) -> InspectionFinding {
    let name = &settings.stream;
    if let Some(domain) = connected.domain() {
        let message = format!(
            "the stream {name} was not checked: it is not in the JetStream domain {domain}, and create_stream creates no \
             stream in a domain"
        );
        return InspectionFinding::weaker(message, UNCHECKED_HINT);
    }

    if !settings.create_stream {
        let hint = "create it, or set connection.create_stream = true";
        return InspectionFinding::broken(format!("there is no stream {name}"), hint);
    }

    match stream::creation_obstacle(settings, connected) {
        Some((reason, hint)) => InspectionFinding::broken(format!("there is no stream {name}, and {reason}"), hint),
        None => InspectionFinding {
            hint: LEAF_NODE_HINT.into(),
            ..InspectionFinding::creates(format!("the stream {name}"))
        },
    }
}

/// Reports each reason why the stream would not accept or acknowledge messages on `subjects`.
fn check_accepts_events(config: &Config, subjects: &[String]) -> Vec<InspectionFinding> {
    let name = &config.name;
    let mut findings = Vec::new();

    if config.no_ack {
        let message = format!("the stream {name} has no_ack set, so events would never be acknowledged");
        findings.push(InspectionFinding::broken(message, "disable no_ack on the stream"));
    }
    if config.sealed {
        let message = format!("the stream {name} is sealed: it accepts no messages");
        findings.push(InspectionFinding::broken(message, "use another stream"));
    }

    let is_bound =
        |subject: &str| config.subjects.iter().any(|stream_subject| subjects_overlap(subject, stream_subject));
    for subject in subjects.iter().filter(|subject| !is_bound(subject)) {
        let message = format!("the stream {name} is not bound to {subject}: its subjects are {:?}", config.subjects);
        findings
            .push(InspectionFinding::broken(message, "add the subject to the stream, or change connection.subject"));
    }
    findings
}

/// Reports each setting with which the stream could lose acknowledged messages.
fn check_keeps_events(config: &Config) -> Vec<InspectionFinding> {
    let name = &config.name;
    let mut findings = Vec::new();

    if config.storage == StorageType::Memory {
        let message =
            format!("the stream {name} is stored in memory: restarting its servers loses acknowledged events");
        findings.push(InspectionFinding::weaker(message, "use a stream with file storage"));
    }
    if config.persist_mode == Some(PersistenceMode::Async) {
        let message = format!(
            "the stream {name} has persist_mode async: it acknowledges an event before it has written it, so a crash of \
             the server loses events, even with sync_interval: always"
        );
        findings.push(InspectionFinding::weaker(message, "use a stream with the default persist_mode"));
    }
    if config.discard == DiscardPolicy::Old && (config.max_messages > 0 || config.max_bytes > 0) {
        let message = format!("the stream {name} discards its oldest messages when it is full, even unconsumed ones");
        findings.push(InspectionFinding::weaker(message, "set discard to new, so that events stay pending instead"));
    }
    if config.max_messages_per_subject > 0 && !config.discard_new_per_subject {
        let max_messages = config.max_messages_per_subject;
        let message = format!("the stream {name} keeps only the last {max_messages} messages of each subject");
        findings
            .push(InspectionFinding::weaker(message, "remove max_msgs_per_subject, or set discard_new_per_subject"));
    }
    findings
}

/// Reports the `subjects` without a durable consumer, whose messages a stream with interest retention would discard.
async fn check_consumer_interest(
    settings: &Settings,
    connected: &ConnectedClient,
    stream: &Stream,
    subjects: &[String],
) -> Result<Vec<InspectionFinding>, Unavailable> {
    let message_prefix = format!("the stream {} has interest retention", settings.stream);
    let Some(consumer_filters) = stream::list_consumer_filters(settings, connected, stream).await? else {
        let message =
            format!("{message_prefix}, and the user may not list its consumers: an event without one is lost");
        return Ok(vec![InspectionFinding::weaker(message, "allow the user to publish to $JS.API.CONSUMER.LIST.*")]);
    };

    let unconsumed_subjects = subjects
        .iter()
        .filter(|subject| !consumer_filters.iter().any(|consumer| subjects_overlap(subject, &consumer.filter)));
    let to_finding = |subject: &String| {
        let message = format!("{message_prefix} and no consumer for {subject}: those events stay pending");
        InspectionFinding::broken(message, "create a durable consumer")
    };
    Ok(unconsumed_subjects.map(to_finding).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The server of the system tests is older than this setting. The JSON has the form that NATS 2.12 sends.
    #[test]
    fn a_stream_that_acknowledges_before_it_writes_is_weaker() {
        let findings = |more_fields: &str| {
            let json = format!(
                r#"{{"name": "S", "retention": "limits", "max_consumers": -1, "max_msgs": -1, "max_bytes": -1,
                "max_age": 0, "max_msgs_per_subject": -1, "discard": "old", "storage": "file", "num_replicas": 1
                {more_fields}}}"#
            );
            check_keeps_events(&serde_json::from_str(&json).unwrap())
        };

        assert_eq!(findings(""), []);
        assert_eq!(findings(r#", "persist_mode": "default", "allow_msg_ttl": true"#), []);
        let [finding] = &findings(r#", "persist_mode": "async""#)[..] else { panic!("one finding is expected") };
        assert!(finding.message.contains("persist_mode async"), "{finding:?}");
        assert_eq!(finding.kind, crate::inspect::FindingKind::Weaker);
    }
}
