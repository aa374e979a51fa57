//! Sends a batch as requests of ten events and sorts what comes back, entry by entry.
//!
//! Made by `sqs` and `sns`, driven by the relay. Invariants: of a line one event is under way at a time, so
//! that an entry that fails is not overtaken by a later one of its request; an event is delivered only when the service has
//! answered for its entry.

use std::sync::Arc;

use aws_types::SdkConfig;
use futures_util::future::{BoxFuture, join_all};
use litepost_core::{EventRef, Ordering, Outcome, Rejection, Unavailable, UnavailableKind};
use tokio::sync::OnceCell;

use super::credentials::CredentialChain;
use super::errors::AwsFailure;
use super::keys::{ENTRIES_MAX, Settings, keeps_order};
use super::message::BatchEntry;
use crate::inspect::InspectionFinding;
use crate::shared::message::MessageEncoder;
use crate::shared::windows::SendWindows;
use crate::sink::{Batch, DeliveryPreview, Sink, SinkContext, SinkFactory};

/// The result of each entry of a request, in order.
pub(super) type EntryResults = Vec<Result<(), AwsFailure>>;

/// A service that takes entries in batches.
pub(super) trait BatchService: Send + Sync {
    /// Sends one request to the queue or topic `target`.
    fn send<'a>(
        &'a self,
        target: &'a str,
        entries: &'a [BatchEntry],
    ) -> BoxFuture<'a, Result<EntryResults, AwsFailure>>;

    /// Inspects the queue or topic `target` without changing it.
    fn look<'a>(&'a self, target: &'a str) -> BoxFuture<'a, Result<Vec<InspectionFinding>, AwsFailure>>;
}

/// Makes the connections of a destination: all share one client.
pub(super) struct Factory {
    settings: Arc<Settings>,
    make: fn(&SdkConfig) -> Box<dyn BatchService>,
    /// Made by the first connection, since that may read the profile files.
    client: OnceCell<Arc<ServiceClient>>,
}

/// The service, and the source of its credentials unless the configuration has an access key.
struct ServiceClient {
    service: Box<dyn BatchService>,
    chain: Option<CredentialChain>,
}

impl Factory {
    pub(super) fn new(settings: Settings, make: fn(&SdkConfig) -> Box<dyn BatchService>) -> Self {
        Self { settings: Arc::new(settings), make, client: OnceCell::new() }
    }

    /// The client, once it has credentials.
    async fn client(&self) -> Result<&Arc<ServiceClient>, Unavailable> {
        let make = || async {
            let (sdk, chain) = super::connection::sdk(&self.settings).await?;
            Ok::<_, Unavailable>(Arc::new(ServiceClient { service: (self.make)(&sdk), chain }))
        };
        let client = self.client.get_or_try_init(make).await?;
        if let Some(chain) = &client.chain {
            chain.check(self.settings.shown).await?;
        }
        Ok(client)
    }
}

impl SinkFactory for Factory {
    fn preview(&self, event: &EventRef, origin: &Arc<str>) -> Result<DeliveryPreview, Rejection> {
        self.settings.messages.preview(&self.settings.target, event, origin)
    }

    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async move {
            let client = Arc::clone(self.client().await?);
            Ok(Box::new(BatchSink::new(Arc::clone(&self.settings), client, context)) as Box<dyn Sink>)
        })
    }

    fn inspect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Vec<InspectionFinding>, Unavailable>> {
        Box::pin(async move {
            super::inspect::inspect_targets(&self.settings, &*self.client().await?.service, context).await
        })
    }
}

/// The answers of a request's `count` entries, from those that the service gave by the entries' places. One that it does not
/// speak of was not taken.
pub(super) fn by_place<'a>(
    count: usize,
    said: impl Iterator<Item = (&'a str, Result<(), AwsFailure>)>,
) -> EntryResults {
    let silent = || AwsFailure::unanswered(UnavailableKind::Server, "the response has no result for this message");
    let mut answers: EntryResults = (0..count).map(|_| Err(silent())).collect();
    for (id, answer) in said {
        if let Some(place) = id.parse::<usize>().ok().and_then(|at| answers.get_mut(at)) {
            *place = answer;
        }
    }
    answers
}

/// One connection: what is to be sent, and the client that all share.
struct BatchSink {
    settings: Arc<Settings>,
    client: Arc<ServiceClient>,
    mapping: MessageEncoder,
    ordering: Ordering,
    /// Follows an event's id in its deduplication id.
    destination: Arc<str>,
}

/// A request's address, its entries, and their events' indexes in the batch.
struct BatchRequest {
    target: String,
    places: Vec<usize>,
    entries: Vec<BatchEntry>,
    bytes: usize,
}

impl BatchSink {
    fn new(settings: Arc<Settings>, client: Arc<ServiceClient>, context: &SinkContext) -> Self {
        let mapping = settings.messages.mapping(&context.origin);
        let (ordering, destination) = (context.ordering, crate::shared::message::sender(context).into());
        Self { settings, client, mapping, ordering, destination }
    }

    async fn all(&self, batch: &Batch) -> Vec<Outcome> {
        let mut lines = SendWindows::new(&batch.events, self.ordering, 1);
        loop {
            let window = lines.next(self.settings.parallel * ENTRIES_MAX, batch);
            if window.is_empty() {
                return lines.outcomes();
            }
            let mut requests = self.requests(batch, &window, &mut lines);
            let mut outage = None;
            while !requests.is_empty() {
                requests = self.send(requests, &mut lines, &mut outage).await;
            }
            if let Some(trouble) = outage {
                if let (UnavailableKind::Denied, Some(chain)) = (trouble.kind, &self.client.chain) {
                    chain.forget().await;
                }
                for at in lines.window(usize::MAX) {
                    lines.settle(at, Outcome::Unavailable(Unavailable::clone(&trouble)));
                }
                return lines.outcomes();
            }
        }
    }

    /// The requests for a window, no more than may be in flight; events that cannot be entries have their outcome at once.
    fn requests(&self, batch: &Batch, window: &[usize], lines: &mut SendWindows) -> Vec<BatchRequest> {
        let mut requests: Vec<BatchRequest> = Vec::new();
        for &at in window {
            let event = &batch.events[at];
            let made = self.settings.target.render(event).and_then(|target| {
                let fifo = keeps_order(&target).then_some(&*self.destination);
                Ok((BatchEntry::new(&self.mapping, event, fifo, self.ordering)?, target))
            });
            let (entry, target) = match made {
                Ok(made) => made,
                Err(rejection) => {
                    lines.settle(at, Outcome::Rejected(rejection));
                    continue;
                }
            };
            let bytes = entry.bytes();
            let room = |request: &&mut BatchRequest| {
                request.target == target
                    && request.entries.len() < ENTRIES_MAX
                    && request.bytes + bytes <= self.settings.request_bytes_max
            };
            if let Some(request) = requests.iter_mut().rev().find(room) {
                request.places.push(at);
                request.entries.push(entry);
                request.bytes += bytes;
            } else if requests.len() < self.settings.parallel {
                requests.push(BatchRequest { target, places: vec![at], entries: vec![entry], bytes });
            }
        }
        requests
    }

    /// Sends these at once; answers those whose events have to be sent one by one, to know whose fault it is.
    async fn send(
        &self,
        requests: Vec<BatchRequest>,
        lines: &mut SendWindows,
        outage: &mut Option<Unavailable>,
    ) -> Vec<BatchRequest> {
        let answers = join_all(requests.iter().map(|r| self.client.service.send(&r.target, &r.entries))).await;
        let mut again = Vec::new();
        for (request, answer) in requests.into_iter().zip(answers) {
            let answers = match answer {
                Ok(answers) => answers,
                Err(failure) if request.places.len() > 1 && failure.is_of_an_event() => {
                    let BatchRequest { target, places, entries, .. } = request;
                    again.extend(places.into_iter().zip(entries).map(|(at, entry)| {
                        let bytes = entry.bytes();
                        BatchRequest { target: target.clone(), places: vec![at], entries: vec![entry], bytes }
                    }));
                    continue;
                }
                Err(failure) => vec![Err(failure); request.places.len()],
            };
            for (at, answer) in request.places.into_iter().zip(answers) {
                let outcome =
                    answer.map_or_else(|failure| failure.outcome(self.settings.shown), |()| Outcome::Delivered);
                if let Outcome::Unavailable(trouble) = &outcome {
                    outage.get_or_insert_with(|| trouble.clone());
                }
                lines.settle(at, outcome);
            }
        }
        again
    }
}

impl Sink for BatchSink {
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(self.all(batch))
    }
}
