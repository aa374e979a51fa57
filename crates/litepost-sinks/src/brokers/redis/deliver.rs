//! Adding a batch, and what the server's answers mean.
//!
//! Called by the lane loop. Invariant: delivered is what a script has added, or had added before.

use std::collections::HashMap;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use litepost_core::pipeline::DeliveryOrder;
use litepost_core::{AppliedEvents, EventRef, OrderingGroup, Outcome, Rejection, Seq, Unavailable, UnavailableKind};
use redis::{Cmd, Pipeline, RedisError, Value};

use super::acl::{ForbiddenStreams, find_forbidden_streams};
use super::connection::{self, RedisSession};
use super::{PAYLOAD, Settings};
use crate::clock;
use crate::shared::message::{BrokerMessage, CONTENT_ENCODING, MessageEncoder};
use crate::sink::{Batch, Sink, SinkContext};

/// Events that one run of the script adds: it holds the server up for everybody else.
pub(super) const RUN_EVENTS: usize = 250;
/// Bytes that one run of the script adds.
pub(super) const RUN_BYTES: usize = 4 << 20;
/// Fields and values of an entry: what Lua can pass on in one call.
const FIELDS_MAX: usize = 4_000;
/// The stream number that selects none of a script's keys.
const FORBIDDEN_STREAM_NUMBER: isize = -1;

/// One connection.
pub(super) struct RedisSink {
    settings: Arc<Settings>,
    session: RedisSession,
    mapping: MessageEncoder,
    context: SinkContext,
}

/// An encoded event and its stream.
pub(super) struct StreamEntry<'a> {
    /// Its place in the batch.
    pub(super) at: usize,
    pub(super) stream: String,
    pub(super) line: usize,
    /// Bytes of its largest value.
    pub(super) largest: usize,
    message: BrokerMessage<'a>,
}

impl<'a> StreamEntry<'a> {
    pub(super) fn new(
        settings: &Settings,
        mapping: &MessageEncoder,
        bulk_bytes: usize,
        event: &'a EventRef,
        at: usize,
        line: usize,
    ) -> Result<Self, Rejection> {
        let stream = settings.stream.render(event)?;
        let message = mapping.message(event)?;
        let headers = message.headers.iter().map(|(name, value)| name.len().max(value.len()));
        let len = headers.fold(message.body.len(), usize::max);
        if len > bulk_bytes {
            let text = format!("the body or a header has {len} bytes; the server accepts at most {bulk_bytes}");
            return Err(Rejection::never("too_large", text));
        }
        let entry = Self { at, stream, line, largest: len, message };
        if entry.words() > FIELDS_MAX {
            let many = entry.message.headers.len();
            return Err(Rejection::never("too_large", format!("too many headers: {many}")));
        }
        Ok(entry)
    }

    /// Fields and values: those of the headers, of the media type, of the coding and of the body.
    fn words(&self) -> usize {
        2 * (self.message.headers.len() + usize::from(self.message.content_encoding.is_some())) + 4
    }

    pub(super) fn bytes(&self) -> usize {
        let headers: usize = self.message.headers.iter().map(|(name, value)| name.len() + value.len()).sum();
        headers + self.message.body.len()
    }

    fn push(&self, command: &mut Cmd) {
        for (name, value) in &self.message.headers {
            command.arg(name.as_bytes()).arg(value.as_bytes());
        }
        if let Some(coding) = self.message.content_encoding {
            command.arg(CONTENT_ENCODING).arg(coding);
        }
        command.arg("content-type").arg(&*self.message.content_type).arg(PAYLOAD).arg(&self.message.body[..]);
    }
}

impl RedisSink {
    pub(super) fn new(
        settings: Arc<Settings>,
        session: RedisSession,
        mapping: MessageEncoder,
        context: &SinkContext,
    ) -> Self {
        Self { settings, session, mapping, context: context.clone() }
    }

    async fn add(&mut self, batch: &Batch) -> Vec<Outcome> {
        let mut outcomes = vec![Outcome::Deferred; batch.events.len()];
        let in_order = batch.order == DeliveryOrder::InOrder;
        let RedisSession { connection, claim, .. } = &mut self.session;
        if let Err(unavailable) =
            super::gaps::check_and_store_gaps(&self.settings, &self.context, connection, claim, batch).await
        {
            return vec![Outcome::Unavailable(unavailable.unsent()); outcomes.len()];
        }
        let mut entries = self.entries(batch, self.session.limit.max_bytes, &mut outcomes);
        let unproven = self.session.limit.unproven_sizes(entries.iter());
        match self.session.limit.find_smallest_refused(&self.settings, unproven).await {
            Ok(None) => {}
            Ok(Some(bytes)) => {
                outcomes.fill(Outcome::Deferred);
                entries = self.entries(batch, bytes - 1, &mut outcomes);
            }
            Err(unavailable) => {
                outcomes.fill(Outcome::Unavailable(unavailable.unsent()));
                return outcomes;
            }
        }
        if let Err(unavailable) = self.add_entries(batch, &entries, &mut outcomes).await {
            for entry in &entries {
                if outcomes[entry.at] == Outcome::Deferred {
                    outcomes[entry.at] = Outcome::Unavailable(unavailable.clone());
                }
            }
        } else if in_order {
            self.advance(batch, &outcomes);
        }
        outcomes
    }

    async fn add_entries(
        &mut self,
        batch: &Batch,
        entries: &[StreamEntry<'_>],
        outcomes: &mut [Outcome],
    ) -> Result<(), Unavailable> {
        let in_order = batch.order == DeliveryOrder::InOrder;
        // Out of order, a run must know which lines have failed in the one before it.
        let together = if in_order { usize::MAX } else { 1 };
        let mut failed: Vec<usize> = Vec::new();
        let mut forbidden_streams = ForbiddenStreams::new();
        for group in runs(entries).chunks(together) {
            let group: Vec<Vec<&StreamEntry<'_>>> =
                group.iter().map(|run| run.iter().filter(|entry| !failed.contains(&entry.line)).collect()).collect();
            let group: Vec<Vec<&StreamEntry<'_>>> = group.into_iter().filter(|run| !run.is_empty()).collect();
            let answers = match self.run(batch, &group, in_order, &forbidden_streams).await {
                Err(outage) if forbidden_streams.is_empty() => {
                    let RedisSession { connection, claim, .. } = &self.session;
                    forbidden_streams = find_forbidden_streams(connection, &claim.state, entries, outage).await?;
                    // The script recognises the events of the runs that were not refused.
                    self.run(batch, &group, in_order, &forbidden_streams).await?
                }
                answers => answers?,
            };
            for (entry, word) in group.iter().flatten().zip(&answers) {
                outcomes[entry.at] = outcome(&self.settings.shown, word);
                if outcomes[entry.at] != Outcome::Delivered {
                    failed.push(entry.line);
                }
            }
        }
        Ok(())
    }

    /// Every event that can be an entry. In order, the first that cannot ends the batch: the position
    /// must not pass it.
    fn entries<'a>(&self, batch: &'a Batch, bulk_bytes: usize, outcomes: &mut [Outcome]) -> Vec<StreamEntry<'a>> {
        let in_order = batch.order == DeliveryOrder::InOrder;
        let mut lines: HashMap<OrderingGroup, usize> = HashMap::new();
        let mut entries = Vec::with_capacity(batch.events.len());
        let mut refused: Vec<usize> = Vec::new();
        for (at, event) in batch.events.iter().enumerate() {
            let next = lines.len();
            // In order, the first failure ends the batch, whatever its line.
            let line = if in_order {
                0
            } else {
                *lines.entry(OrderingGroup::of(event, self.context.ordering)).or_insert(next)
            };
            if refused.contains(&line) {
                continue;
            }
            if self.session.claim.former.added(event, batch.order) {
                outcomes[at] = Outcome::Delivered;
                continue;
            }
            match StreamEntry::new(&self.settings, &self.mapping, bulk_bytes, event, at, line) {
                Ok(entry) => entries.push(entry),
                Err(rejection) => {
                    outcomes[at] = Outcome::Rejected(rejection);
                    if in_order {
                        break;
                    }
                    refused.push(line);
                }
            }
        }
        entries
    }

    /// Sends these runs in one go and answers one word per event.
    async fn run(
        &mut self,
        batch: &Batch,
        runs: &[Vec<&StreamEntry<'_>>],
        in_order: bool,
        forbidden_streams: &ForbiddenStreams<'_>,
    ) -> Result<Vec<String>, Unavailable> {
        let mut pipeline = Pipeline::with_capacity(runs.len() + 1);
        let mut reached = self.session.claim.reached;
        for run in runs {
            pipeline.add_command(self.command(batch, run, in_order, reached, forbidden_streams));
            if let Some(last) = run.last() {
                reached = batch.events[last.at].seq.0;
            }
        }
        connection::push_wait(&self.settings, &mut pipeline);
        let failed = |e: RedisError| connection::unavailable(&self.settings.shown, &e);
        let asking = pipeline.ignore_errors().query_async(&mut self.session.connection);
        let mut replies: Vec<Value> = asking.await.map_err(failed)?;
        let waited = connection::take_wait(&self.settings, &mut replies);
        let mut words = Vec::with_capacity(batch.events.len());
        for reply in replies {
            let answer = reply.extract_error().map_err(failed)?;
            let answer: Vec<String> = redis::from_redis_value(answer).map_err(|e| failed(e.into()))?;
            if let [word, token] = &answer[..]
                && word == "FENCED"
            {
                return Err(connection::fenced(&self.context, token));
            }
            words.extend(answer);
        }
        waited.map(|()| words)
    }

    fn command(
        &self,
        batch: &Batch,
        run: &[&StreamEntry<'_>],
        in_order: bool,
        reached: i64,
        forbidden_streams: &ForbiddenStreams<'_>,
    ) -> Cmd {
        let mut command = redis::cmd("EVALSHA");
        command.arg(&self.session.script);
        push_script(&mut command, &self.session.claim.state, batch, run, forbidden_streams, |command| {
            command.arg(self.context.token).arg(clock::wall().0).arg(u8::from(in_order));
            command.arg(if in_order { reached } else { 0 });
            push_limits(command, &self.settings);
        });
        command
    }

    /// Notes how far the server has confirmed.
    fn advance(&mut self, batch: &Batch, outcomes: &[Outcome]) {
        let delivered = outcomes.iter().take_while(|outcome| **outcome == Outcome::Delivered).count();
        // What an earlier split has added is not in this lane's state.
        let ours = |event: &&EventRef| !self.session.claim.former.added(event, batch.order);
        let Some(last) = batch.events[..delivered].iter().rev().find(ours).map(|event| event.seq.0) else { return };
        self.session.claim.reached = self.session.claim.reached.max(last);
    }
}

/// Appends the keys of deliver.lua or slot.lua, the arguments that `head` writes, and the events.
pub(super) fn push_script(
    command: &mut Cmd,
    state: &str,
    batch: &Batch,
    run: &[&StreamEntry<'_>],
    forbidden_streams: &ForbiddenStreams<'_>,
    head: impl FnOnce(&mut Cmd),
) {
    let mut streams: Vec<&str> = Vec::new();
    let numbers: Vec<isize> = run
        .iter()
        .map(|entry| {
            if forbidden_streams.contains(&*entry.stream) {
                return FORBIDDEN_STREAM_NUMBER;
            }
            let known = streams.iter().position(|stream| *stream == entry.stream);
            let index = known.unwrap_or_else(|| {
                streams.push(&entry.stream);
                streams.len() - 1
            });
            index.cast_signed() + 1
        })
        .collect();
    command.arg(1 + streams.len()).arg(state).arg(&streams);
    head(command);
    for (entry, number) in run.iter().zip(numbers) {
        let event = &batch.events[entry.at];
        command.arg(event.seq.0).arg(&*event.id).arg(entry.line).arg(number).arg(entry.words());
        entry.push(command);
    }
}

/// Appends the two arguments of append.lua.
pub(super) fn push_limits(command: &mut Cmd, settings: &Settings) {
    command.arg(settings.max_len.map_or_else(String::new, |most| most.to_string()));
    command.arg(u8::from(!settings.create_stream));
}

/// What a script's word for an event means.
pub(super) fn outcome(shown: &str, word: &str) -> Outcome {
    match word {
        "ok" => Outcome::Delivered,
        "-" => Outcome::Deferred,
        "none" => Outcome::Rejected(Rejection::hold(
            "no_stream",
            "the stream does not exist; create it, or set create_stream = true",
        )),
        text if text.contains("WRONGTYPE") => Outcome::Rejected(Rejection::hold("WRONGTYPE", text)),
        "forbidden" => Outcome::Rejected(Rejection::hold(
            "NOPERM",
            "the user's ACL forbids the stream; allow reading and writing its key",
        )),
        text => {
            let kind = if text.contains("NOPERM") { UnavailableKind::Denied } else { UnavailableKind::Server };
            Outcome::Unavailable(Unavailable::new(kind, format!("{shown}: {text}")))
        }
    }
}

/// Cuts a batch into pieces that the server works off without holding others up for long.
fn runs<'a, 'e>(entries: &'a [StreamEntry<'e>]) -> Vec<&'a [StreamEntry<'e>]> {
    let mut runs = Vec::new();
    let (mut from, mut bytes) = (0, 0);
    for (at, entry) in entries.iter().enumerate() {
        let size = entry.bytes();
        if at > from && (at - from >= RUN_EVENTS || bytes + size > RUN_BYTES) {
            runs.push(&entries[from..at]);
            (from, bytes) = (at, 0);
        }
        bytes += size;
    }
    if from < entries.len() {
        runs.push(&entries[from..]);
    }
    runs
}

impl Sink for RedisSink {
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(self.add(batch))
    }

    fn confirmed(&self) -> Option<Seq> {
        Some(Seq(self.session.claim.reached))
    }

    fn applied(&self) -> Option<AppliedEvents> {
        Some(self.session.claim.applied())
    }
}
