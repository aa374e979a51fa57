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
use super::subjects::{subjects_overlap, wildcard_pattern};

pub(super) enum StreamLookup {
    Stream(Box<Stream>),
    /// The server's own JetStream does not have it.
    Missing,
    /// The API cannot be used, for this reason.
    Unknown(&'static str),
}

/// Looks up the configured stream.
pub(super) async fn find_stream(settings: &Settings, connected: &ConnectedClient) -> Result<StreamLookup, Unavailable> {
    // `ask` returns `None` if the user may not send the request.
    let error = match connected.ask(connected.context.get_stream(&settings.stream)).await {
        Some(Ok(stream)) => return Ok(StreamLookup::Stream(Box::new(stream))),
        Some(Err(error)) => error,
        None => return Ok(StreamLookup::Unknown("the user may not use the JetStream API")),
    };

    let disabled_codes = [ErrorCode::JETSTREAM_NOT_ENABLED, ErrorCode::JETSTREAM_NOT_ENABLED_FOR_ACCOUNT];
    match error.kind() {
        GetStreamErrorKind::JetStream(api_error) if api_error.error_code() == ErrorCode::STREAM_NOT_FOUND => {
            Ok(StreamLookup::Missing)
        }
        GetStreamErrorKind::JetStream(api_error) if !disabled_codes.contains(&api_error.error_code()) => {
            Err(unavailable(settings, UnavailableKind::Server, &error))
        }
        // The server has JetStream, but the request itself has failed.
        _ if connected.context.client().server_info().jetstream && error.kind() == GetStreamErrorKind::Request => {
            let cause = std::error::Error::source(&error).and_then(|cause| cause.downcast_ref::<RequestError>());
            let has_timed_out = cause.is_some_and(|cause| cause.kind() == RequestErrorKind::TimedOut);
            let kind = if has_timed_out { UnavailableKind::Timeout } else { UnavailableKind::Server };
            Err(unavailable(settings, kind, &error))
        }
        _ => Ok(StreamLookup::Unknown("JetStream is not enabled here")),
    }
}

/// Why `create_stream` does not create the missing stream, and what to do instead.
pub(super) fn creation_obstacle(settings: &Settings, connected: &ConnectedClient) -> Option<(String, &'static str)> {
    let subjects = wildcard_pattern(&settings.subject);
    if let Some(domain) = connected.domain() {
        let reason = format!("it may exist outside the JetStream domain {domain}, so create_stream does not create it");
        Some((reason, "if it exists nowhere, create it in the domain that should store it"))
    } else if subjects.starts_with("*.") {
        let reason =
            format!("create_stream cannot bind it to {subjects}, which also matches the server's own subjects");
        Some((
            reason,
            "begin connection.subject with fixed text and a dot, such as events.{topic}, or create the stream",
        ))
    } else {
        None
    }
}

/// What a connection knows about its stream.
pub(super) enum StreamStatus {
    /// It stores every message that it acknowledges, as far as the API shows.
    Stores { created: String, subjects: Vec<String> },
    /// It discards a message that no consumer is interested in, and acknowledges it.
    NeedsInterest { filters: Vec<ConsumerFilter>, subjects: Vec<String> },
    /// Only an acknowledgement can show that it exists. The text explains a missing one.
    Unseen(String),
}

impl StreamStatus {
    /// Whether the API shows that the stream takes `subject`. No other stream of its account and domain can then.
    pub(super) fn takes_subject(&self, subject: &str) -> bool {
        match self {
            Self::Stores { subjects, .. } | Self::NeedsInterest { subjects, .. } => {
                subjects.iter().any(|filter| subjects_overlap(subject, filter))
            }
            Self::Unseen(_) => false,
        }
    }

    /// Whether the stream has kept the messages that it acknowledged since `earlier`.
    pub(super) fn continues(&self, earlier: &Self) -> bool {
        match (self, earlier) {
            // A stream that was deleted and recreated has another creation time.
            (Self::Stores { created, .. }, Self::Stores { created: earlier_created, .. }) => created == earlier_created,
            // This stream keeps messages only for its consumers, so all of those must still exist.
            (Self::NeedsInterest { filters, .. }, Self::NeedsInterest { filters: earlier_filters, .. }) => {
                earlier_filters.iter().all(|filter| filters.contains(filter))
            }
            // The API showed the stream neither time, so there is nothing to compare.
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
    pub(super) fn creation_stamp(&self) -> String {
        self.created.chars().take_while(|c| *c != '.').filter(char::is_ascii_digit).collect()
    }
}

/// Finds the stream, and creates it if that is wanted and safe. `Unseen` means that the API does not show it; its text
/// is reported if a message is then not acknowledged.
pub(super) async fn prepare_stream(
    settings: &Settings,
    connected: &ConnectedClient,
) -> Result<StreamStatus, Unavailable> {
    let name = &settings.stream;
    let subjects_of = |stream: &Stream| stream.cached_info().config.subjects.clone();
    let storing_status = |stream: &Stream| StreamStatus::Stores {
        created: stream.cached_info().created.to_string(),
        subjects: subjects_of(stream),
    };

    Ok(match find_stream(settings, connected).await? {
        StreamLookup::Stream(stream) if stream.cached_info().config.retention == RetentionPolicy::Interest => {
            // Such a stream acknowledges and discards a message that matches no consumer's filter.
            match list_consumer_filters(settings, connected, &stream).await? {
                Some(filters) => StreamStatus::NeedsInterest { filters, subjects: subjects_of(&stream) },
                None => storing_status(&stream),
            }
        }
        StreamLookup::Stream(stream) => storing_status(&stream),
        StreamLookup::Unknown(reason) => {
            // Send no more API requests: the server logs each denied one, and an unanswered one delays delivery.
            connected.stop_asking();
            StreamStatus::Unseen(format!("the stream {name:?} does not answer, and {reason}"))
        }
        StreamLookup::Missing if !settings.create_stream => {
            StreamStatus::Unseen(format!("there is no stream {name:?}; create it, or set create_stream = true"))
        }
        StreamLookup::Missing => {
            if let Some((reason, hint)) = creation_obstacle(settings, connected) {
                return Ok(StreamStatus::Unseen(format!("the stream {name:?} does not answer; {reason}; {hint}")));
            }

            let config =
                Config { name: name.clone(), subjects: vec![wildcard_pattern(&settings.subject)], ..Config::default() };
            // `ask` returns `None` if the user may not send the request.
            let creation_result =
                connected.ask(connected.context.get_or_create_stream(config)).await.ok_or_else(|| {
                    let message = format!("{}: the user may not create the stream {name:?}", settings.shown);
                    Unavailable::new(UnavailableKind::Denied, message)
                })?;
            let stream = creation_result.map_err(|error| unavailable(settings, UnavailableKind::Server, &error))?;
            storing_status(&stream)
        }
    })
}

/// The subject filters of the stream's durable consumers, oldest first; `None` if the user may not list them.
/// Ephemeral consumers are left out, because their unread messages are deleted with them.
pub(super) async fn list_consumer_filters(
    settings: &Settings,
    connected: &ConnectedClient,
    stream: &Stream,
) -> Result<Option<Vec<ConsumerFilter>>, Unavailable> {
    let Some(consumers) = connected.ask(stream.consumers().try_collect::<Vec<_>>()).await else { return Ok(None) };
    let mut consumers = consumers.map_err(|error| unavailable(settings, UnavailableKind::Server, &error))?;
    consumers.sort_by_key(|consumer| consumer.created);

    let mut consumer_filters = Vec::new();
    for consumer in consumers.into_iter().filter(|consumer| consumer.config.durable_name.is_some()) {
        // A consumer has a list of filters or a single one. With neither it takes every subject, which is `>`.
        let single_filter = consumer.config.filter_subject;
        let mut filters = consumer.config.filter_subjects;
        if filters.is_empty() {
            filters.push(if single_filter.is_empty() { ">".to_owned() } else { single_filter });
        }

        let created = consumer.created.to_string();
        consumer_filters.extend(filters.into_iter().map(|filter| ConsumerFilter { filter, created: created.clone() }));
    }
    Ok(Some(consumer_filters))
}
