//! The results of one group commit.
//!
//! Invariant: every slot gets exactly one result, all at the same time, so that one call wakes every waiting thread. Waking each
//! separately would be most of a group's cost.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::{Condvar, Mutex};

use super::EnqueueResult;
use crate::enqueue_error::EnqueueError;

/// Holds the results of one transaction's events.
#[derive(Debug, Default)]
pub(super) struct ResultSlots {
    inner: Mutex<ResultSlotsState>,
    answered: Condvar,
}

#[derive(Debug, Default)]
struct ResultSlotsState {
    /// By seat; `None` for an answer that was fetched, or that there is none for.
    answers: Option<Vec<Option<EnqueueResult>>>,
    wakers: Vec<(usize, Waker)>,
    /// Threads that wait.
    waiting: usize,
}

impl ResultSlots {
    /// Leaves the answers, in the order of the seats. The first ones stand.
    pub(super) fn answer(&self, answers: Vec<EnqueueResult>) {
        let mut inner = self.inner.lock();
        if inner.answers.is_some() {
            return;
        }
        inner.answers = Some(answers.into_iter().map(Some).collect());
        let wakers = std::mem::take(&mut inner.wakers);
        let waiting = inner.waiting > 0;
        drop(inner);
        if waiting {
            self.answered.notify_all();
        }
        for (_, waker) in wakers {
            waker.wake();
        }
    }
}

impl ResultSlotsState {
    /// The answer, once there is one. A seat that was left without any will never get one.
    fn take(&mut self, seat: usize) -> Option<EnqueueResult> {
        let answers = self.answers.as_mut()?;
        answers.get_mut(seat).map_or(Some(Err(EnqueueError::WriterStopped)), Option::take)
    }
}

/// The result of a queued event. Await it, or block on [`PendingEnqueue::wait`].
#[derive(Debug)]
#[must_use = "check the result to know whether the event was committed"]
pub struct PendingEnqueue {
    seats: Arc<ResultSlots>,
    seat: usize,
}

impl PendingEnqueue {
    pub(super) fn new(seats: &Arc<ResultSlots>, seat: usize) -> Self {
        Self { seats: Arc::clone(seats), seat }
    }

    /// Blocks until the event is committed or refused.
    pub fn wait(self) -> EnqueueResult {
        let mut inner = self.seats.inner.lock();
        loop {
            if let Some(answer) = inner.take(self.seat) {
                return answer;
            }
            inner.waiting += 1;
            self.seats.answered.wait(&mut inner);
            inner.waiting -= 1;
        }
    }
}

impl Future for PendingEnqueue {
    type Output = EnqueueResult;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<EnqueueResult> {
        let mut inner = self.seats.inner.lock();
        if let Some(answer) = inner.take(self.seat) {
            return Poll::Ready(answer);
        }
        match inner.wakers.iter_mut().find(|(seat, _)| *seat == self.seat) {
            Some((_, known)) => known.clone_from(context.waker()),
            None => inner.wakers.push((self.seat, context.waker().clone())),
        }
        Poll::Pending
    }
}
