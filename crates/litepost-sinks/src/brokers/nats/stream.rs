//! Finds and creates the stream through JetStream's API.
//!
//! The API is optional: a user may lack the permission, and a leaf node does not show its hub's streams. The acknowledgement of
//! a message names its stream in any case. Invariant: no stream is created that could take another one's messages.

use async_nats::jetstream::ErrorCode;
use async_nats::jetstream::context::{GetStreamErrorKind, RequestError, RequestErrorKind};
use async_nats::jetstream::stream::{Config, RetentionPolicy, Stream};
use futures_util::TryStreamExt as _;
use litepost_core::{Unavailable, UnavailableKind};

use super::Settings;
use super::connection::{ConnectedClient, unavailable};
use super::subjects::wildcard;

pub(super) enum StreamLookup {
    Stream(Box<Stream>),
    /// The server's own JetStream does not have it.
    Missing,
    /// The API cannot be used, for this reason.
    Unknown(&'static str),
}

pub(super) async fn find(settings: &Settings, connected: &ConnectedClient) -> Result<StreamLookup, Unavailable> {
    let error = match connected.ask(connected.context.get_stream(&settings.stream)).await {
        Some(Ok(stream)) => return Ok(StreamLookup::Stream(Box::new(stream))),
        Some(Err(error)) => error,
        None => return Ok(StreamLookup::Unknown("the user may not use the JetStream API")),
    };
    let disabled = [ErrorCode::JETSTREAM_NOT_ENABLED, ErrorCode::JETSTREAM_NOT_ENABLED_FOR_ACCOUNT];
    match error.kind() {
        GetStreamErrorKind::JetStream(answer) if answer.error_code() == ErrorCode::STREAM_NOT_FOUND => {
            Ok(StreamLookup::Missing)
        }
        GetStreamErrorKind::JetStream(answer) if !disabled.contains(&answer.error_code()) => {
            Err(unavailable(settings, UnavailableKind::Server, &error))
        }
        _ if connected.context.client().server_info().jetstream && error.kind() == GetStreamErrorKind::Request => {
            let cause = std::error::Error::source(&error).and_then(|cause| cause.downcast_ref::<RequestError>());
            let is_late = cause.is_some_and(|cause| cause.kind() == RequestErrorKind::TimedOut);
            Err(unavailable(settings, if is_late { UnavailableKind::Timeout } else { UnavailableKind::Server }, &error))
        }
        _ => Ok(StreamLookup::Unknown("JetStream is not enabled here")),
    }
}

/// Why `create_stream` does not create the missing stream, and what to do instead.
pub(super) fn obstacle(settings: &Settings, connected: &ConnectedClient) -> Option<(String, &'static str)> {
    let subjects = wildcard(&settings.subject);
    if let Some(domain) = connected.domain() {
        let why = format!("it may exist outside the JetStream domain {domain}, so create_stream does not create it");
        Some((why, "if it exists nowhere, create it in the domain that should store it"))
    } else if subjects.starts_with("*.") {
        let why = format!("create_stream cannot bind it to {subjects}, which also matches the server's own subjects");
        Some((why, "begin connection.subject with fixed text and a dot, such as events.{topic}, or create the stream"))
    } else {
        None
    }
}

/// What a connection knows about its stream.
pub(super) enum StreamStatus {
    /// It stores every message that it acknowledges, as far as the API shows.
    Stores { created: String },
    /// It discards a message that no consumer is interested in, and acknowledges it.
    NeedsInterest(Vec<ConsumerFilter>),
    /// Only an acknowledgement can show that it exists. The text explains a missing one.
    Unseen(String),
}

impl StreamStatus {
    /// Whether the stream has kept the messages that it acknowledged since `earlier`.
    pub(super) fn continues(&self, earlier: &Self) -> bool {
        match (self, earlier) {
            (Self::Stores { created }, Self::Stores { created: before }) => created == before,
            (Self::NeedsInterest(now), Self::NeedsInterest(before)) => before.iter().all(|one| now.contains(one)),
            (Self::Unseen(_), Self::Unseen(_)) => true,
            _ => false,
        }
    }
}

/// A subject filter of a durable consumer.
#[derive(PartialEq, Eq)]
pub(super) struct ConsumerFilter {
    pub(super) filter: String,
    /// When the consumer was created.
    created: String,
}

impl ConsumerFilter {
    /// Distinguishes the consumer from its successors. It omits the fraction of a second, which a server's restart can change.
    pub(super) fn mark(&self) -> String {
        self.created.chars().take_while(|c| *c != '.').filter(char::is_ascii_digit).collect()
    }
}

/// Finds the stream, and creates it if that is wanted and safe.
pub(super) async fn prepare(settings: &Settings, connected: &ConnectedClient) -> Result<StreamStatus, Unavailable> {
    let name = &settings.stream;
    let stores = |stream: &Stream| StreamStatus::Stores { created: stream.cached_info().created.to_string() };
    Ok(match find(settings, connected).await? {
        StreamLookup::Stream(stream) if stream.cached_info().config.retention == RetentionPolicy::Interest => {
            interests(settings, connected, &stream).await?.map_or_else(|| stores(&stream), StreamStatus::NeedsInterest)
        }
        StreamLookup::Stream(stream) => stores(&stream),
        StreamLookup::Unknown(why) => {
            connected.stop_asking();
            StreamStatus::Unseen(format!("the stream {name:?} does not answer, and {why}"))
        }
        StreamLookup::Missing if !settings.create_stream => {
            StreamStatus::Unseen(format!("there is no stream {name:?}; create it, or set create_stream = true"))
        }
        StreamLookup::Missing => {
            if let Some((why, hint)) = obstacle(settings, connected) {
                return Ok(StreamStatus::Unseen(format!("the stream {name:?} does not answer; {why}; {hint}")));
            }
            let config =
                Config { name: name.clone(), subjects: vec![wildcard(&settings.subject)], ..Config::default() };
            let created = connected.ask(connected.context.get_or_create_stream(config)).await.ok_or_else(|| {
                let message = format!("{}: the user may not create the stream {name:?}", settings.shown);
                Unavailable::new(UnavailableKind::Denied, message)
            })?;
            stores(&created.map_err(|error| unavailable(settings, UnavailableKind::Server, &error))?)
        }
    })
}

/// The interests of the stream's durable consumers, oldest first; an ephemeral one takes its unread messages with it. `None` if
/// the user may not list them.
pub(super) async fn interests(
    settings: &Settings,
    connected: &ConnectedClient,
    stream: &Stream,
) -> Result<Option<Vec<ConsumerFilter>>, Unavailable> {
    let Some(listed) = connected.ask(stream.consumers().try_collect::<Vec<_>>()).await else { return Ok(None) };
    let mut listed = listed.map_err(|error| unavailable(settings, UnavailableKind::Server, &error))?;
    listed.sort_by_key(|consumer| consumer.created);
    let mut interests = Vec::new();
    for consumer in listed.into_iter().filter(|consumer| consumer.config.durable_name.is_some()) {
        let (one, mut filters) = (consumer.config.filter_subject, consumer.config.filter_subjects);
        if filters.is_empty() {
            filters.push(if one.is_empty() { ">".to_owned() } else { one });
        }
        let created = consumer.created.to_string();
        interests.extend(filters.into_iter().map(|filter| ConsumerFilter { filter, created: created.clone() }));
    }
    Ok(Some(interests))
}
