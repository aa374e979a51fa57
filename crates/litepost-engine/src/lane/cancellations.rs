//! Tells a lane which of its scheduled events are cancelled.
//!
//! Invariant: a scheduled event reaches the pipeline for delivery only through [`fetch_and_claim`], after the store has
//! made its cancellation impossible. Polling only settles cancelled events before they are due, so it may be late or
//! fail.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use litepost_core::{EventRef, Pipeline, Seq};

use crate::reader::ReaderHandle;
use crate::writer::WriterHandle;
use crate::{OutboxError, clock};

/// Between two attempts to claim events that an open transaction may have cancelled.
const CLAIM_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Cancelled events per query.
const PAGE_SIZE: u16 = 2_000;
/// The shortest pause after the last page.
const POLL_EVERY: Duration = Duration::from_secs(1);
/// A pause is this many times as long as the query before it, which bounds the cost of many stored cancellations.
const PAUSE_FACTOR: u32 = 100;
/// The longest pause. Polling also wakes the lane in time to load the events that are nearly due.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// Events that were read again, and the positions of those among them that are cancelled.
pub(super) type FetchedEvents = (Vec<EventRef>, Vec<Seq>);

/// Reads events of blocked keys, and claims the scheduled ones so that they can no longer be cancelled. Returns the
/// events, and the positions of those that were cancelled before the claim.
pub(super) async fn fetch_and_claim(
    reader: ReaderHandle,
    writer: WriterHandle,
    destination: Arc<str>,
    seqs: Vec<Seq>,
) -> Result<FetchedEvents, OutboxError> {
    let events = reader.fetch(seqs).await?;
    let scheduled_seqs: Arc<[Seq]> =
        events.iter().filter(|event| event.deliver_after.is_some()).map(|event| event.seq).collect();
    if scheduled_seqs.is_empty() {
        return Ok((events, Vec::new()));
    }

    loop {
        let destination = Arc::clone(&destination);
        let scheduled_seqs = Arc::clone(&scheduled_seqs);
        let claim = writer.call(move |store| match store.claim_scheduled(&destination, &scheduled_seqs) {
            Err(error) if error.is_transient() => Ok(None),
            result => result,
        });
        if let Some(cancelled_seqs) = claim.await? {
            return Ok((events, cancelled_seqs));
        }

        // The error was transient, or a transaction that may have cancelled one of the events is still open.
        tokio::time::sleep(CLAIM_RETRY_DELAY).await;
    }
}

/// Some cancelled events, and where and when to continue.
struct CancellationPage {
    seqs: Vec<Seq>,
    /// [`Seq::ZERO`] after the last page.
    next_cursor: Seq,
    pause: Duration,
}

/// Polls the list of cancelled events, a page at a time.
pub(super) struct CancellationPoller {
    reader: ReaderHandle,
    pending_page: BoxFuture<'static, CancellationPage>,
}

impl CancellationPoller {
    pub(super) fn new(reader: ReaderHandle) -> Self {
        Self { pending_page: read_page_later(reader.clone(), Seq::ZERO, POLL_EVERY).boxed(), reader }
    }

    /// Waits for the next page. Cancel safe.
    pub(super) async fn next_page(&mut self) -> Vec<Seq> {
        let CancellationPage { seqs, next_cursor, pause } = (&mut self.pending_page).await;
        self.pending_page = read_page_later(self.reader.clone(), next_cursor, pause).boxed();
        seqs
    }

    /// Reports every cancelled event to `pipeline` now.
    pub(super) async fn catch_up(&mut self, pipeline: &mut Pipeline) {
        let mut cursor = Seq::ZERO;
        while may_have_scheduled_events(pipeline) {
            let page = read_page(&self.reader, cursor).await;
            pipeline.cancelled(&page.seqs, clock::now());

            let is_last_page = page.next_cursor == Seq::ZERO;
            if is_last_page {
                break;
            }
            cursor = page.next_cursor;
        }
    }
}

/// Whether the lane may have scheduled events, in memory or in the store.
pub(super) fn may_have_scheduled_events(pipeline: &Pipeline) -> bool {
    pipeline.blocked_lines() > 0 || pipeline.has_distant()
}

async fn read_page_later(reader: ReaderHandle, cursor: Seq, pause: Duration) -> CancellationPage {
    tokio::time::sleep(pause).await;
    read_page(&reader, cursor).await
}

/// Reads one page of cancelled events. A failed query counts as an empty last page.
async fn read_page(reader: &ReaderHandle, cursor: Seq) -> CancellationPage {
    let timed_query = reader.query(move |log| {
        let began_at = clock::instant();
        let seqs = log.cancelled_after(cursor, PAGE_SIZE)?;
        Ok((seqs, clock::instant().duration_since(began_at)))
    });
    let (seqs, query_time) = timed_query.await.unwrap_or_else(|error| {
        tracing::debug!(?error, "cannot read the cancelled events");
        Default::default()
    });

    // After a page that is not full, polling starts again from the beginning.
    let next_cursor = seqs.get(usize::from(PAGE_SIZE) - 1).copied().unwrap_or(Seq::ZERO);
    let min_pause = if next_cursor == Seq::ZERO { POLL_EVERY } else { Duration::ZERO };
    let pause = query_time.saturating_mul(PAUSE_FACTOR).clamp(min_pause, PAUSE_MAX);
    CancellationPage { seqs, next_cursor, pause }
}
