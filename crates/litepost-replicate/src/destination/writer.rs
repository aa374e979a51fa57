//! Sends a transaction's statements to the target.
//!
//! A small transaction is sent at its commit. A large one is sent in parts, each on another thread while the caller
//! prepares the next. Invariant: after a failure nothing more is sent.

use std::sync::Arc;
use std::thread::JoinHandle;

use litepost_core::UnavailableKind;

use super::batch::{RowBatch, StatementTemplate};
use super::dialect::ServerProfile;
use super::session::{StepFault, TargetSession, TransactionStep, unavailable};

/// The number of queued bytes at which they are sent.
const PART_BYTES: usize = 2 << 20;

/// libSQL's code for a row above its `max_row_size`.
pub(super) const TOO_BIG: &str = "SQLITE_TOOBIG";

/// A failure, with the table and key of the row that caused it if that is known.
pub(super) struct WriteFailure {
    pub(super) fault: StepFault,
    pub(super) row: Option<(String, String)>,
}

impl From<StepFault> for WriteFailure {
    fn from(fault: StepFault) -> Self {
        Self { fault, row: None }
    }
}

type SendResult = (Box<dyn TargetSession>, Vec<TransactionStep>, Result<(), StepFault>);

pub(super) struct TargetWriter {
    engine: ServerProfile,
    /// `None` while a part is being sent, and after a failure.
    session: Option<Box<dyn TargetSession>>,
    sending: Option<JoinHandle<SendResult>>,
    queue: Vec<TransactionStep>,
    queued_bytes: usize,
    has_sent: bool,
    /// The statements that this transaction's rows depend on.
    setup: Vec<String>,
}

impl TargetWriter {
    pub(super) fn new(session: Box<dyn TargetSession>) -> Self {
        let engine = session.engine().clone();
        Self {
            engine,
            session: Some(session),
            sending: None,
            queue: Vec::new(),
            queued_bytes: 0,
            has_sent: false,
            setup: Vec::new(),
        }
    }

    /// The session, between transactions.
    pub(super) fn session(&mut self) -> Result<&mut dyn TargetSession, StepFault> {
        match &mut self.session {
            Some(session) if self.queue.is_empty() && !self.has_sent => Ok(session.as_mut()),
            _ => Err(unusable()),
        }
    }

    /// Ends the connection, and with it the transaction.
    pub(super) fn close(&mut self) {
        self.session = None;
        // libSQL holds no lock for the next connection to wait on, so late staging would disturb that connection's.
        if let Some(thread) = self.sending.take().filter(|_| self.engine.is_libsql) {
            drop(thread.join());
        }
    }

    pub(super) fn push(&mut self, step: TransactionStep) {
        if let TransactionStep::Rows(batch) = &step {
            self.queued_bytes += batch.body.len() + 64 * batch.rows.len();
        }
        self.queue.push(step);
    }

    pub(super) fn push_setup(&mut self, sql: String) {
        self.setup.push(sql.clone());
        self.push(TransactionStep::Slow(sql));
    }

    /// Adds a row to the last statement if that was made from the same template and has room.
    pub(super) fn push_row(
        &mut self,
        template: &Arc<StatementTemplate>,
        encoded: &str,
        key: String,
    ) -> Result<(), WriteFailure> {
        self.send_if_full()?;
        match self.queue.last_mut() {
            Some(TransactionStep::Rows(batch))
                if Arc::ptr_eq(&batch.template, template) && batch.has_room(encoded.len(), &self.engine) =>
            {
                batch.push(encoded, key);
            }
            _ => {
                let mut batch = RowBatch::new(template);
                batch.push(encoded, key);
                self.queue.push(TransactionStep::Rows(batch));
            }
        }
        self.queued_bytes += encoded.len() + 64;
        Ok(())
    }

    pub(super) fn send_if_full(&mut self) -> Result<(), WriteFailure> {
        if self.queued_bytes < PART_BYTES {
            return Ok(());
        }
        let mut session = self.wait()?;
        let steps = std::mem::take(&mut self.queue);
        (self.queued_bytes, self.has_sent) = (0, true);
        let thread = std::thread::Builder::new().name("litepost-target".into()).spawn(move || {
            let result = session.run(&steps, false);
            (session, steps, result)
        });
        self.sending = Some(thread.map_err(|error| unavailable(UnavailableKind::Server, error.to_string()))?);
        Ok(())
    }

    /// Commits. If nothing has been sent yet, `first` replaces the transaction's first step; otherwise `last` is added.
    pub(super) fn commit(&mut self, first: TransactionStep, last: TransactionStep) -> Result<(), WriteFailure> {
        match self.queue.first_mut() {
            Some(step) if !self.has_sent => *step = first,
            _ => self.queue.push(last),
        }
        let mut session = self.wait()?;
        let steps = std::mem::take(&mut self.queue);
        let result = session.run(&steps, true);
        self.session = Some(self.check((session, steps, result))?);
        (self.queued_bytes, self.has_sent) = (0, false);
        self.setup.clear();
        Ok(())
    }

    fn wait(&mut self) -> Result<Box<dyn TargetSession>, WriteFailure> {
        match self.sending.take() {
            Some(thread) => self.check(thread.join().map_err(|_| unusable())?),
            None => Ok(self.session.take().ok_or_else(unusable)?),
        }
    }

    fn check(&mut self, (mut session, steps, result): SendResult) -> Result<Box<dyn TargetSession>, WriteFailure> {
        let Err(fault) = result else { return Ok(session) };
        if matches!(fault, StepFault::Moved) && session.rollback().is_ok() {
            // The caller reads the ledger to learn who has moved it.
            (self.queue, self.has_sent, self.session) = (Vec::new(), false, Some(session));
            return Err(fault.into());
        }
        let mut row = None;
        if let StepFault::Rejected { code, .. } = &fault
            && session.rollback().is_ok()
        {
            // libSQL has no transaction that spans requests, in which the statements could be tried.
            row = match code.as_str() {
                TOO_BIG => largest_row(&steps),
                _ if self.engine.is_libsql => None,
                _ => self.find_row(session.as_mut(), &steps, code).ok().flatten(),
            };
            // The connection is dropped next, which has the same effect.
            let _ = session.rollback();
        }
        Err(WriteFailure { fault, row })
    }

    /// Repeats the statements in a transaction that is never committed, and bisects the one that fails with `code`.
    fn find_row(
        &self,
        session: &mut dyn TargetSession,
        steps: &[TransactionStep],
        code: &str,
    ) -> Result<Option<(String, String)>, StepFault> {
        let sql = |sql: &str| [TransactionStep::Sql(sql.into())];
        session.run(&self.setup.iter().cloned().map(TransactionStep::Slow).collect::<Vec<_>>(), false)?;
        for step in steps {
            let TransactionStep::Rows(batch) = step else { continue };
            session.run(&sql("SAVEPOINT litepost"), false)?;
            match session.run(std::slice::from_ref(step), false) {
                Ok(()) => continue,
                Err(StepFault::Rejected { code: again, .. }) if again == code && is_about_values(code) => {}
                Err(_) => return Ok(None),
            }
            let (mut good, mut bad) = (0, batch.rows.len());
            while bad - good > 1 {
                let middle = good.midpoint(bad);
                session.run(&sql("ROLLBACK TO SAVEPOINT litepost"), false)?;
                match session.run(&[TransactionStep::Rows(batch.first(middle))], false) {
                    Ok(()) => good = middle,
                    Err(StepFault::Rejected { .. }) => bad = middle,
                    Err(fault) => return Err(fault),
                }
            }
            return Ok(Some((batch.template.table.clone(), batch.rows[good].1.clone())));
        }
        Ok(None)
    }
}

impl Drop for TargetWriter {
    fn drop(&mut self) {
        self.close();
    }
}

fn largest_row(steps: &[TransactionStep]) -> Option<(String, String)> {
    let batches =
        steps.iter().filter_map(|step| if let TransactionStep::Rows(batch) = step { Some(batch) } else { None });
    let rows = batches.flat_map(|batch| batch.rows.iter().map(move |row| (&batch.template.table, row)));
    rows.max_by_key(|(_, (place, _))| place.len()).map(|(table, (_, key))| (table.clone(), key.clone()))
}

/// Missing tables, columns and privileges are no row's fault.
fn is_about_values(code: &str) -> bool {
    let is_access = code.len() == 5 && code.starts_with("42");
    !is_access && !["0A000", "1146", "1054", "1142", "1143", "SQLITE_ERROR"].contains(&code)
}

fn unusable() -> StepFault {
    unavailable(UnavailableKind::Connect, "the connection to the target has failed or is in a transaction")
}
