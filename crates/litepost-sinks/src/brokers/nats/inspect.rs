//! Whether the stream accepts the events, and how it could lose them.
//!
//! Called by `litepost check --connect`. Invariant: nothing is created or published.

use async_nats::jetstream::stream::{Config, DiscardPolicy, RetentionPolicy, StorageType, Stream};
use litepost_core::Unavailable;

use super::Settings;
use super::connection::{self, ConnectedClient};
use super::stream::{self, StreamLookup};
use super::subjects::{overlap, wildcard};
use crate::inspect::InspectionFinding;

const UNCHECKED: &str =
    "make sure that it exists, and that its retention and limits keep events until they are consumed";
/// A client cannot tell a leaf node without a JetStream domain from a single server.
const ON_A_LEAF: &str = "if this server is a leaf node and the stream is on its hub, set connection.create_stream = false: \
    a second stream here would acknowledge events that the hub never receives";

pub(super) async fn findings(settings: &Settings, topics: &[String]) -> Result<Vec<InspectionFinding>, Unavailable> {
    let connected = connection::connect(settings).await?;
    let name = &settings.stream;
    let stream = match stream::find(settings, &connected).await? {
        StreamLookup::Stream(stream) => stream,
        StreamLookup::Missing => return Ok(vec![missing(settings, &connected)]),
        StreamLookup::Unknown(why) => {
            return Ok(vec![InspectionFinding::weaker(format!("the stream {name} was not checked: {why}"), UNCHECKED)]);
        }
    };
    let config = &stream.cached_info().config;
    let mut subjects = settings.subject.names(topics);
    if subjects.is_empty() {
        subjects.push(wildcard(&settings.subject));
    }
    let mut found = refusals(config, &subjects);
    found.extend(losses(config));
    if config.retention == RetentionPolicy::Interest {
        found.extend(interest(settings, &connected, &stream, &subjects).await?);
    }
    Ok(found)
}

fn missing(settings: &Settings, connected: &ConnectedClient) -> InspectionFinding {
    let name = &settings.stream;
    if let Some(domain) = connected.domain() {
        let message = format!(
            "the stream {name} was not checked: it is not in the JetStream domain {domain}, and create_stream creates no \
             stream in a domain"
        );
        return InspectionFinding::weaker(message, UNCHECKED);
    }
    if !settings.create_stream {
        let hint = "create it, or set connection.create_stream = true";
        return InspectionFinding::broken(format!("there is no stream {name}"), hint);
    }
    match stream::obstacle(settings, connected) {
        Some((why, hint)) => InspectionFinding::broken(format!("there is no stream {name}, and {why}"), hint),
        None => {
            InspectionFinding { hint: ON_A_LEAF.to_owned(), ..InspectionFinding::creates(format!("the stream {name}")) }
        }
    }
}

fn refusals(config: &Config, subjects: &[String]) -> Vec<InspectionFinding> {
    let (name, mut found) = (&config.name, Vec::new());
    if config.no_ack {
        let message = format!("the stream {name} has no_ack set, so events would never be acknowledged");
        found.push(InspectionFinding::broken(message, "disable no_ack on the stream"));
    }
    if config.sealed {
        let message = format!("the stream {name} is sealed: it accepts no messages");
        found.push(InspectionFinding::broken(message, "use another stream"));
    }
    for subject in subjects.iter().filter(|subject| !config.subjects.iter().any(|bound| overlap(subject, bound))) {
        let message = format!("the stream {name} is not bound to {subject}: its subjects are {:?}", config.subjects);
        found.push(InspectionFinding::broken(message, "add the subject to the stream, or change connection.subject"));
    }
    found
}

fn losses(config: &Config) -> Vec<InspectionFinding> {
    let (name, mut found) = (&config.name, Vec::new());
    if config.storage == StorageType::Memory {
        let message =
            format!("the stream {name} is stored in memory: restarting its servers loses acknowledged events");
        found.push(InspectionFinding::weaker(message, "use a stream with file storage"));
    }
    if config.discard == DiscardPolicy::Old && (config.max_messages > 0 || config.max_bytes > 0) {
        let message = format!("the stream {name} discards its oldest messages when it is full, even unconsumed ones");
        found.push(InspectionFinding::weaker(message, "set discard to new, so that events stay pending instead"));
    }
    if config.max_messages_per_subject > 0 && !config.discard_new_per_subject {
        let most = config.max_messages_per_subject;
        let message = format!("the stream {name} keeps only the last {most} messages of each subject");
        found.push(InspectionFinding::weaker(message, "remove max_msgs_per_subject, or set discard_new_per_subject"));
    }
    found
}

async fn interest(
    settings: &Settings,
    connected: &ConnectedClient,
    stream: &Stream,
    subjects: &[String],
) -> Result<Vec<InspectionFinding>, Unavailable> {
    let start = format!("the stream {} has interest retention", settings.stream);
    let Some(interests) = stream::interests(settings, connected, stream).await? else {
        let message = format!("{start}, and the user may not list its consumers: an event without one is lost");
        return Ok(vec![InspectionFinding::weaker(message, "allow the user to publish to $JS.API.CONSUMER.LIST.*")]);
    };
    let unwanted = subjects.iter().filter(|subject| !interests.iter().any(|one| overlap(subject, &one.filter)));
    let finding = |subject: &String| {
        let message = format!("{start} and no consumer for {subject}: those events stay pending");
        InspectionFinding::broken(message, "create a durable consumer")
    };
    Ok(unwanted.map(finding).collect())
}
