//! Tells a lane which of its scheduled events are cancelled.
//!
//! Invariant: a scheduled event reaches the pipeline for delivery only through [`fetch`], after the store has made its
//! cancellation impossible. Polling only settles cancelled events before they are due, so it may be late or fail.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use litepost_core::{EventRef, Pipeline, Seq};

use crate::clock;
use crate::reader::{ReadError, ReaderHandle};
use crate::writer::WriterHandle;

/// Between two attempts to claim events that an open transaction may have cancelled.
const CLAIM_EVERY: Duration = Duration::from_millis(50);
/// Cancelled events per query.
const PAGE: u16 = 2_000;
/// The shortest pause after the last page.
const POLL_EVERY: Duration = Duration::from_secs(1);
/// A pause is this many times as long as the query before it, which bounds the cost of many stored cancellations.
const PAUSE_FACTOR: u32 = 100;
/// The longest pause. Polling also wakes the lane in time to load the events that are nearly due.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// Events that were read again, and the positions of those among them that are cancelled.
pub(super) type FetchedEvents = (Vec<EventRef>, Vec<Seq>);

/// Reads events of blocked keys, and claims the scheduled ones.
pub(super) async fn fetch(
    reader: ReaderHandle,
    writer: WriterHandle,
    destination: Arc<str>,
    seqs: Vec<Seq>,
) -> Result<FetchedEvents, ReadError> {
    let events = reader.fetch(seqs).await?;
    let scheduled: Arc<[Seq]> =
        events.iter().filter(|event| event.deliver_after.is_some()).map(|event| event.seq).collect();
    if scheduled.is_empty() {
        return Ok((events, Vec::new()));
    }
    loop {
        let (destination, scheduled) = (Arc::clone(&destination), Arc::clone(&scheduled));
        let claimed = writer.call(move |lanes| match lanes.claim_scheduled(&destination, &scheduled) {
            Err(error) if error.is_transient() => Ok(None),
            result => result,
        });
        if let Some(cancelled) = claimed.await? {
            return Ok((events, cancelled));
        }
        tokio::time::sleep(CLAIM_EVERY).await;
    }
}

/// Some cancelled events, and where and when to continue.
struct CancellationPage {
    seqs: Vec<Seq>,
    /// [`Seq::ZERO`] after the last page.
    next: Seq,
    pause: Duration,
}

/// Polls the list of cancelled events, a page at a time.
pub(super) struct CancellationPoller {
    reader: ReaderHandle,
    reading: BoxFuture<'static, CancellationPage>,
}

impl CancellationPoller {
    pub(super) fn new(reader: ReaderHandle) -> Self {
        Self { reading: read_later(reader.clone(), Seq::ZERO, POLL_EVERY).boxed(), reader }
    }

    /// Waits for the next page. Cancel safe.
    pub(super) async fn next_page(&mut self) -> Vec<Seq> {
        let CancellationPage { seqs, next, pause } = (&mut self.reading).await;
        self.reading = read_later(self.reader.clone(), next, pause).boxed();
        seqs
    }

    /// Reports every cancelled event to `pipeline` now.
    pub(super) async fn catch_up(&mut self, pipeline: &mut Pipeline) {
        let mut after = Seq::ZERO;
        while has_blocked(pipeline) {
            let page = read(&self.reader, after).await;
            pipeline.cancelled(&page.seqs, clock::now());
            if page.next == Seq::ZERO {
                break;
            }
            after = page.next;
        }
    }
}

/// Whether the lane may have scheduled events, in memory or in the store.
pub(super) fn has_blocked(pipeline: &Pipeline) -> bool {
    pipeline.blocked_lines() > 0 || pipeline.has_distant()
}

async fn read_later(reader: ReaderHandle, after: Seq, pause: Duration) -> CancellationPage {
    tokio::time::sleep(pause).await;
    read(&reader, after).await
}

async fn read(reader: &ReaderHandle, after: Seq) -> CancellationPage {
    let page = reader.query(move |log| {
        let began = clock::instant();
        Ok((log.cancelled_after(after, PAGE)?, clock::instant().duration_since(began)))
    });
    let (seqs, took) = page.await.unwrap_or_else(|error| {
        tracing::debug!(%error, "cannot read the cancelled events");
        Default::default()
    });
    let next = seqs.get(usize::from(PAGE) - 1).copied().unwrap_or(Seq::ZERO);
    let shortest = if next == Seq::ZERO { POLL_EVERY } else { Duration::ZERO };
    CancellationPage { seqs, next, pause: took.saturating_mul(PAUSE_FACTOR).clamp(shortest, PAUSE_MAX) }
}
