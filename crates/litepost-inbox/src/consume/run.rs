//! The loop: one message at a time, in the order that loses nothing and repeats no effect.
//!
//! Called by [`Consumer::run`]. Invariant: `MessageSource::ack` follows a commit of this loop, or a claim that was answered
//! `Duplicate`; every other end of a message is a negative acknowledgement or a dead letter.

use std::collections::HashMap;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;

use super::attempt_failure::{
    AttemptFailure, classify_commit_error, classify_connect_error, classify_handler_error, classify_inbox_error,
    does_not_fit,
};
use super::attempts::AttemptsTable;
use super::database::Database;
use super::failure::{ConsumeError, HandlerError};
use super::message::Message;
use super::policy::FailurePolicy;
use super::source::MessageSource;
use super::trace::HandlerSpan;
use crate::claim::Claim;
use crate::ident::{LENGTH_MAX, MessageId, Scope};
use crate::inbox::Inbox;

/// How many failed messages are remembered, for brokers that do not count deliveries.
const FAILED_MAX: usize = 10_000;

/// So many attempts begin at a message that its broker has delivered more often than it may be tried.
const LAST_ATTEMPTS: u32 = 3;

/// A consumer's totals since it was created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct ConsumerSummary {
    /// Messages that were handled and committed.
    pub handled: u64,
    /// Messages that had been handled before.
    pub duplicates: u64,
    /// Transactions that were run again in place.
    pub retries: u64,
    /// Messages that went back to the broker.
    pub returned: u64,
    /// Messages that became dead letters.
    pub dead_letters: u64,
}

/// A consumer of one source into one database.
#[derive(Debug)]
pub struct Consumer<S, D> {
    inbox: Inbox,
    scope: Scope,
    source: S,
    database: D,
    policy: FailurePolicy,
    summary: ConsumerSummary,
    /// Failed attempts by message id.
    failed: HashMap<String, u32>,
    /// Where attempts are counted beyond this process.
    attempts: Option<AttemptsTable>,
}

/// The caller's request to stop. It can be polled again after it has completed.
struct StopSignal<'f, F> {
    asked: Pin<&'f mut F>,
    seen: bool,
}

impl<F: Future<Output = ()>> Future for StopSignal<'_, F> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.seen = self.seen || self.asked.as_mut().poll(context).is_ready();
        if self.seen { Poll::Ready(()) } else { Poll::Pending }
    }
}

enum MessageVerdict {
    Handled,
    Duplicate,
    Return(Duration),
    DeadLetter(String),
    Fatal(ConsumeError),
}

impl MessageVerdict {
    /// The verdict's name, and whether it is a success.
    fn span_status(&self) -> (&'static str, bool) {
        match self {
            Self::Handled => ("handled", true),
            Self::Duplicate => ("duplicate", true),
            Self::Return(_) => ("returned", false),
            Self::DeadLetter(_) => ("dead_letter", false),
            Self::Fatal(_) => ("failed", false),
        }
    }
}

impl<S: MessageSource, D: Database> Consumer<S, D> {
    /// A consumer with the default [`FailurePolicy`].
    pub fn new(inbox: Inbox, scope: Scope, source: S, database: D) -> Self {
        Self {
            inbox,
            scope,
            source,
            database,
            policy: FailurePolicy::default(),
            summary: ConsumerSummary::default(),
            failed: HashMap::new(),
            attempts: None,
        }
    }

    /// The same with attempts counted in a table of the database, for brokers that do not count deliveries. It costs a
    /// transaction for each failure, and for each message that may have been delivered before.
    #[must_use]
    pub fn attempts(mut self, attempts: AttemptsTable) -> Self {
        self.attempts = Some(attempts);
        self
    }

    /// The same with another policy.
    #[must_use]
    pub fn policy(mut self, policy: FailurePolicy) -> Self {
        self.policy = policy;
        self
    }

    /// What has been done so far.
    pub fn summary(&self) -> ConsumerSummary {
        self.summary
    }

    /// Consumes until `stop` is ready: a cancellation token's `cancelled()`, a signal.
    ///
    /// A message that is being handled then is handled to its end, committed and acknowledged; what was received in
    /// advance goes back to the broker. Dropping the future instead is like a crash: safe, and the broker waits for its
    /// own timeout.
    ///
    /// In `tokio::spawn` the handler is an `async fn` or an `async move` closure that owns what it uses: of one that
    /// borrows, the compiler cannot show that its future is `Send` (rust-lang/rust#100013). With SQLite the future is not
    /// `Send`, and blocks: give it a thread of its own.
    pub async fn run<H, E>(
        &mut self,
        stop: impl Future<Output = ()>,
        mut handler: H,
    ) -> Result<ConsumerSummary, ConsumeError>
    where
        H: for<'a, 't, 'm> AsyncFnMut(&'a mut D::Tx<'t>, &'m Message) -> Result<(), E>,
        E: Into<HandlerError>,
    {
        let mut stop = StopSignal { asked: pin!(stop), seen: false };
        let mut ended = self.check_inbox(&mut stop).await;
        let mut troubles = 0;
        while ended.is_ok() {
            let received = tokio::select! {
                biased;
                () = &mut stop => break,
                received = self.source.next() => received,
            };
            match received {
                Ok((message, token)) => {
                    troubles = 0;
                    ended = self.settle(&message, token, &mut handler, &mut stop).await;
                }
                Err(error) if error.is_permanent => ended = Err(ConsumeError::Subscription(error)),
                Err(error) => {
                    let pause = self.policy.pause_before(troubles);
                    tracing::warn!(%error, ?pause, "cannot receive from the broker; retrying");
                    troubles += 1;
                    tokio::select! { () = &mut stop => break, () = sleep(pause) => {} }
                }
            }
        }
        if let Err(error) = self.source.close().await {
            tracing::warn!(%error, "the source did not close cleanly; unacknowledged messages will be redelivered");
        }
        ended.map(|()| self.summary)
    }

    /// Waits until a claim succeeds, and rolls it back. Brokers count every delivery against a message, so nothing is received
    /// before that.
    async fn check_inbox(&mut self, stop: &mut StopSignal<'_, impl Future<Output = ()>>) -> Result<(), ConsumeError> {
        let mut retries = 0;
        loop {
            let error = match self.others_fit().await {
                Err(AttemptFailure::Fatal(error)) => return Err(error),
                Err(AttemptFailure::Retry(error) | AttemptFailure::Lost(error)) => error,
                _ => return Ok(()),
            };
            self.database.disconnect();
            let pause = self.policy.pause_before(retries);
            tracing::warn!(%error, ?pause, "cannot use the inbox yet; retrying");
            retries = retries.saturating_add(1);
            tokio::select! { () = &mut *stop => return Ok(()), () = sleep(pause) => {} }
        }
    }

    /// Handles one message and tells the broker.
    async fn settle<H, E>(
        &mut self,
        message: &Message,
        token: S::Token,
        handler: &mut H,
        stop: &mut StopSignal<'_, impl Future<Output = ()>>,
    ) -> Result<(), ConsumeError>
    where
        H: for<'a, 't, 'm> AsyncFnMut(&'a mut D::Tx<'t>, &'m Message) -> Result<(), E>,
        E: Into<HandlerError>,
    {
        let mut counted = None;
        let handling = HandlerSpan::of(&self.scope, message);
        let mut keep_alive = JoinSet::new();
        if let Some(task) = self.source.keep_alive(&token) {
            keep_alive.spawn(task);
        }
        let verdict = handling.around(self.process_message(message, handler, stop, &mut counted)).await;
        // Progress that followed a negative acknowledgement would replace its delay.
        keep_alive.shutdown().await;
        let (outcome, well) = verdict.span_status();
        handling.end(outcome, well);
        let id = message.id.as_deref().unwrap_or_default();
        let ends =
            matches!(verdict, MessageVerdict::Handled | MessageVerdict::Duplicate | MessageVerdict::DeadLetter(_));
        let mut fatal = None;
        let told = match verdict {
            MessageVerdict::Handled | MessageVerdict::Duplicate => {
                let count = if matches!(verdict, MessageVerdict::Handled) {
                    &mut self.summary.handled
                } else {
                    &mut self.summary.duplicates
                };
                *count += 1;
                self.source.ack(token).await
            }
            MessageVerdict::DeadLetter(reason) => {
                tracing::warn!(id, reason, channel = message.channel, "dead-lettering the message");
                let told = self.source.dead_letter(token, message, &reason).await;
                if told.is_ok() {
                    self.summary.dead_letters += 1;
                }
                told
            }
            MessageVerdict::Return(delay) => {
                self.summary.returned += 1;
                // A source may have to wait out the delay itself.
                tokio::select! { () = stop => Ok(()), told = self.source.nack(token, delay) => told }
            }
            MessageVerdict::Fatal(error) => {
                fatal = Some(error);
                self.source.nack(token, Duration::ZERO).await
            }
        };
        if ends && told.is_ok() && (self.failed.remove(id).is_some() || counted.is_some()) {
            self.forget(id).await;
        }
        if let Err(error) = told {
            tracing::warn!(id, %error, "cannot report the outcome to the broker; the message will be redelivered");
        }
        fatal.map_or(Ok(()), Err)
    }

    /// Runs the message's transaction until there is a verdict.
    async fn process_message<H, E>(
        &mut self,
        message: &Message,
        handler: &mut H,
        stop: &mut StopSignal<'_, impl Future<Output = ()>>,
        counted: &mut Option<u32>,
    ) -> MessageVerdict
    where
        H: for<'a, 't, 'm> AsyncFnMut(&'a mut D::Tx<'t>, &'m Message) -> Result<(), E>,
        E: Into<HandlerError>,
    {
        let id = match message.id.as_deref().map(MessageId::new) {
            Some(Ok(id)) => id,
            Some(Err(error)) => return MessageVerdict::DeadLetter(error.to_string()),
            None => return MessageVerdict::DeadLetter("the message has no id".into()),
        };
        let (mut retries, mut losses, mut in_hand, mut begun) = (0, 0, 0, None);
        loop {
            let pause = match self.counted_attempt(&id, message, counted, &mut begun, handler).await {
                Ok(Claim::First) => return MessageVerdict::Handled,
                Ok(Claim::Duplicate) => return MessageVerdict::Duplicate,
                Err(AttemptFailure::Reject(reason)) => return MessageVerdict::DeadLetter(reason),
                Err(AttemptFailure::Fatal(error)) => return MessageVerdict::Fatal(error),
                Err(AttemptFailure::Failed(reason)) => return self.handle_failure(&id, message, reason, counted).await,
                Err(AttemptFailure::Retry(error)) if retries >= self.policy.retries_max => {
                    return self.handle_failure(&id, message, error.to_string(), counted).await;
                }
                Err(AttemptFailure::Retry(error)) => {
                    tracing::debug!(%id, %error, "retrying the transaction");
                    retries += 1;
                    self.policy.pause_before(retries - 1)
                }
                Err(AttemptFailure::LostInHand(error)) if in_hand >= self.policy.retries_max => {
                    self.database.disconnect();
                    return self.handle_failure(&id, message, error.to_string(), counted).await;
                }
                Err(trouble @ (AttemptFailure::Lost(_) | AttemptFailure::LostInHand(_))) => {
                    in_hand += u32::from(matches!(trouble, AttemptFailure::LostInHand(_)));
                    let (AttemptFailure::Lost(error) | AttemptFailure::LostInHand(error)) = trouble else { continue };
                    self.database.disconnect();
                    losses += 1;
                    let pause = self.policy.pause_before(losses - 1);
                    tracing::warn!(%id, %error, ?pause, "the database is unreachable; reconnecting");
                    pause
                }
            };
            self.summary.retries += 1;
            tokio::select! {
                () = &mut *stop => return MessageVerdict::Return(Duration::ZERO),
                () = sleep(pause) => {}
            }
        }
    }

    async fn handle_failure(
        &mut self,
        id: &MessageId,
        message: &Message,
        reason: String,
        counted: &mut Option<u32>,
    ) -> MessageVerdict {
        if counted.is_none() {
            *counted = self.count(id).await.unwrap_or_else(|_| {
                tracing::warn!(%id, "cannot record the attempt in the database");
                None
            });
        }
        if self.failed.len() >= FAILED_MAX && !self.failed.contains_key(id.as_str()) {
            self.failed.clear();
        }
        let count = self.failed.entry(id.as_str().to_owned()).or_default();
        *count = count.saturating_add(1).max(message.attempt).max(counted.unwrap_or_default());
        if *count >= self.policy.attempts_max {
            return MessageVerdict::DeadLetter(reason);
        }
        let delay = self.policy.delay_after(*count);
        tracing::warn!(%id, attempt = *count, ?delay, reason, "the message failed and will be retried");
        MessageVerdict::Return(delay)
    }

    /// An attempt that is counted before it begins when its broker does not count and it may not be the first. A transaction that
    /// is run again, after a deadlock or a lost connection, is no other attempt.
    async fn counted_attempt<H, E>(
        &mut self,
        id: &MessageId,
        message: &Message,
        counted: &mut Option<u32>,
        begun: &mut Option<bool>,
        handler: &mut H,
    ) -> Result<Claim, AttemptFailure>
    where
        H: for<'a, 't, 'm> AsyncFnMut(&'a mut D::Tx<'t>, &'m Message) -> Result<(), E>,
        E: Into<HandlerError>,
    {
        if message.suspect && counted.is_none() {
            *counted = self.count(id).await?;
        }
        let mut given_up = counted.filter(|attempts| *attempts > self.policy.attempts_max);
        if given_up.is_none() && message.attempt > self.policy.attempts_max {
            if begun.is_none() {
                *begun = Some(self.begins(id).await?);
            }
            given_up = (*begun == Some(false)).then_some(message.attempt);
        }
        self.attempt(id, message, given_up, handler).await
    }

    /// Notes that an attempt begins at a message that was delivered too often; false when as many have begun as it is given.
    ///
    /// Brokers count what they deliver and not what is tried: a message that ends its consumer has those counted that were received
    /// in advance behind it. So it is tried a few times more, of which nothing can be lost: each has a marker of its own.
    async fn begins(&mut self, id: &MessageId) -> Result<bool, AttemptFailure> {
        for nth in 1..=LAST_ATTEMPTS {
            let scope: String = format!("attempt {nth} of {}", self.scope.as_str()).chars().take(LENGTH_MAX).collect();
            let scope = Scope::new(scope).map_err(|error| AttemptFailure::Reject(error.to_string()))?;
            self.database.connect().await.map_err(classify_connect_error)?;
            let claims = self.database.claims(&self.inbox).await.map_err(classify_inbox_error)?;
            let mut tx = self.database.begin().await.map_err(classify_inbox_error)?;
            match D::claim(&mut tx, &claims, &self.inbox, &scope, id).await {
                Ok(Claim::First) => {
                    D::commit(tx).await.map_err(classify_inbox_error)?;
                    return Ok(true);
                }
                Ok(Claim::Duplicate) => {}
                // The attempt itself says whose fault that is.
                Err(error) if does_not_fit(&error) => return Ok(true),
                Err(error) => return Err(classify_inbox_error(error)),
            }
            let _ = D::rollback(tx).await;
        }
        Ok(false)
    }

    /// Counts an attempt in the database, if it has a table for that.
    async fn count(&mut self, id: &MessageId) -> Result<Option<u32>, AttemptFailure> {
        let Some(attempts) = &self.attempts else { return Ok(None) };
        self.database.connect().await.map_err(classify_connect_error)?;
        let mut tx = self.database.begin().await.map_err(classify_inbox_error)?;
        let count = D::count(&mut tx, attempts, &self.scope, id).await.map_err(classify_inbox_error)?;
        D::commit(tx).await.map_err(classify_inbox_error)?;
        Ok(Some(count))
    }

    /// Forgets the attempts at a message that is done with. What cannot be forgotten now expires.
    async fn forget(&mut self, id: &str) {
        let (Some(attempts), Ok(id)) = (&self.attempts, MessageId::new(id)) else { return };
        let forgotten = async {
            let mut tx = self.database.begin().await?;
            D::forget(&mut tx, attempts, &self.scope, &id).await?;
            D::commit(tx).await
        };
        if let Err(error) = forgotten.await {
            tracing::debug!(%id, %error, "cannot delete the attempt records; they remain until they expire");
        }
    }

    /// An error when no other id can be claimed either: the scope or the table is at fault then, and every message would end as a dead
    /// letter.
    async fn others_fit(&mut self) -> Result<(), AttemptFailure> {
        let other = MessageId::new("0").map_err(|error| AttemptFailure::Reject(error.to_string()))?;
        self.database.connect().await.map_err(classify_connect_error)?;
        let claims = self.database.claims(&self.inbox).await.map_err(classify_inbox_error)?;
        let mut tx = self.database.begin().await.map_err(classify_inbox_error)?;
        let fits = D::claim(&mut tx, &claims, &self.inbox, &self.scope, &other).await;
        let _ = D::rollback(tx).await;
        fits.map(|_| ()).map_err(classify_inbox_error)
    }

    /// One transaction: begin, claim, handle, commit.
    async fn attempt<H, E>(
        &mut self,
        id: &MessageId,
        message: &Message,
        given_up: Option<u32>,
        handler: &mut H,
    ) -> Result<Claim, AttemptFailure>
    where
        H: for<'a, 't, 'm> AsyncFnMut(&'a mut D::Tx<'t>, &'m Message) -> Result<(), E>,
        E: Into<HandlerError>,
    {
        self.database.connect().await.map_err(classify_connect_error)?;
        let claims = self.database.claims(&self.inbox).await.map_err(classify_inbox_error)?;
        let mut tx = self.database.begin().await.map_err(classify_inbox_error)?;
        let claimed = D::claim(&mut tx, &claims, &self.inbox, &self.scope, id).await;
        if let Err(error) = &claimed
            && does_not_fit(error)
        {
            let why = format!("cannot claim the message id: {error}");
            let _ = D::rollback(tx).await;
            self.others_fit().await?;
            return Err(AttemptFailure::Reject(why));
        }
        if claimed.map_err(classify_inbox_error)? == Claim::Duplicate {
            // The marker is another transaction's, committed: what becomes of this one does not matter.
            let _ = D::rollback(tx).await;
            return Ok(Claim::Duplicate);
        }
        if let Some(number) = given_up {
            let _ = D::rollback(tx).await;
            return Err(AttemptFailure::Reject(format!("this is delivery {number}, and no earlier attempt finished")));
        }
        let handled = match handler(&mut tx, message).await {
            Ok(()) => match D::stands(&mut tx, &self.inbox, &self.scope, id).await {
                Ok(true) => return D::commit(tx).await.map(|()| Claim::First).map_err(classify_commit_error),
                Ok(false) => AttemptFailure::Failed(
                    "the database rolled back the transaction after an error that the handler ignored".into(),
                ),
                Err(error) => classify_commit_error(error),
            },
            Err(error) => classify_handler_error(error.into()),
        };
        // An error here says that the connection is gone; the next begin will find out.
        let _ = D::rollback(tx).await;
        Err(handled)
    }
}
