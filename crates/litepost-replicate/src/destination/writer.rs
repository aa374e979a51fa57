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

/// What each queued row counts for, beside its encoded values.
const ROW_OVERHEAD_BYTES: usize = 64;

/// libSQL's code for a row above its `max_row_size`.
pub(super) const ROW_TOO_BIG_CODE: &str = "SQLITE_TOOBIG";

/// A failure, with the table and key of the row that caused it if that is known.
pub(super) struct WriteFailure {
    pub(super) fault: StepFault,
    pub(super) row: Option<Box<(String, String)>>,
}

impl From<StepFault> for WriteFailure {
    fn from(fault: StepFault) -> Self {
        Self { fault, row: None }
    }
}

type SendResult = (Box<dyn TargetSession>, Vec<TransactionStep>, Result<(), StepFault>);

pub(super) struct TargetWriter {
    server: ServerProfile,
    /// `None` while a part is being sent, and after a failure.
    session: Option<Box<dyn TargetSession>>,
    sender_thread: Option<JoinHandle<SendResult>>,
    queue: Vec<TransactionStep>,
    queued_bytes: usize,
    has_sent_part: bool,
    /// The statements that this transaction's rows depend on.
    setup_statements: Vec<String>,
}

impl TargetWriter {
    pub(super) fn new(session: Box<dyn TargetSession>) -> Self {
        let server = session.server().clone();
        Self {
            server,
            session: Some(session),
            sender_thread: None,
            queue: Vec::new(),
            queued_bytes: 0,
            has_sent_part: false,
            setup_statements: Vec::new(),
        }
    }

    /// The session, between transactions.
    pub(super) fn session(&mut self) -> Result<&mut dyn TargetSession, StepFault> {
        match &mut self.session {
            Some(session) if self.queue.is_empty() && !self.has_sent_part => Ok(session.as_mut()),
            _ => Err(unusable_session_fault()),
        }
    }

    /// Ends the connection, and with it the transaction.
    pub(super) fn close(&mut self) {
        self.session = None;
        // libSQL holds no lock for the next connection to wait on, so late staging would disturb that connection's.
        if let Some(thread) = self.sender_thread.take().filter(|_| self.server.is_libsql) {
            drop(thread.join());
        }
    }

    pub(super) fn push(&mut self, step: TransactionStep) {
        if let TransactionStep::Rows(batch) = &step {
            self.queued_bytes += batch.body.len() + ROW_OVERHEAD_BYTES * batch.rows.len();
        }
        self.queue.push(step);
    }

    /// Queues a statement that later rows depend on. It is also kept, to be repeated in the search for a rejected row.
    pub(super) fn push_setup(&mut self, sql: String) {
        self.setup_statements.push(sql.clone());
        self.push(TransactionStep::SlowSql(sql));
    }

    /// Adds a row to the last statement if that was made from the same template and has room.
    pub(super) fn push_row(
        &mut self,
        template: &Arc<StatementTemplate>,
        encoded_row: &str,
        display_key: String,
    ) -> Result<(), WriteFailure> {
        self.send_if_full()?;

        match self.queue.last_mut() {
            Some(TransactionStep::Rows(batch))
                if Arc::ptr_eq(&batch.template, template) && batch.has_room(encoded_row.len(), &self.server) =>
            {
                batch.push(encoded_row, display_key);
            }
            _ => {
                let mut batch = RowBatch::new(template);
                batch.push(encoded_row, display_key);
                self.queue.push(TransactionStep::Rows(batch));
            }
        }
        self.queued_bytes += encoded_row.len() + ROW_OVERHEAD_BYTES;
        Ok(())
    }

    /// Once enough is queued, sends it on another thread, which returns the session when it is done.
    pub(super) fn send_if_full(&mut self) -> Result<(), WriteFailure> {
        if self.queued_bytes < PART_BYTES {
            return Ok(());
        }

        let mut session = self.take_session()?;
        let steps = std::mem::take(&mut self.queue);
        self.queued_bytes = 0;
        self.has_sent_part = true;

        let thread = std::thread::Builder::new().name("litepost-target".into()).spawn(move || {
            let result = session.run_uncommitted(&steps);
            (session, steps, result)
        });
        self.sender_thread = Some(thread.map_err(|error| unavailable(UnavailableKind::Server, error.to_string()))?);
        Ok(())
    }

    /// Sends the remaining steps and commits. The transaction's first step locks the ledger's row. If it is still
    /// queued, `guard_if_unsent` replaces it, so that the row is updated only once; otherwise `guard_if_sent` is added.
    pub(super) fn commit(
        &mut self,
        guard_if_unsent: TransactionStep,
        guard_if_sent: TransactionStep,
    ) -> Result<(), WriteFailure> {
        match self.queue.first_mut() {
            Some(step) if !self.has_sent_part => *step = guard_if_unsent,
            _ => self.queue.push(guard_if_sent),
        }

        let mut session = self.take_session()?;
        let steps = std::mem::take(&mut self.queue);
        let result = session.run_and_commit(&steps);
        self.session = Some(self.check_send_result((session, steps, result))?);

        self.queued_bytes = 0;
        self.has_sent_part = false;
        self.setup_statements.clear();
        Ok(())
    }

    /// Takes the session, after waiting for the part that is being sent.
    fn take_session(&mut self) -> Result<Box<dyn TargetSession>, WriteFailure> {
        match self.sender_thread.take() {
            Some(thread) => self.check_send_result(thread.join().map_err(|_| unusable_session_fault())?),
            None => Ok(self.session.take().ok_or_else(unusable_session_fault)?),
        }
    }

    /// Returns the session if the steps succeeded. Otherwise tries to find the row that the server rejected.
    fn check_send_result(
        &mut self,
        (mut session, steps, result): SendResult,
    ) -> Result<Box<dyn TargetSession>, WriteFailure> {
        let Err(fault) = result else { return Ok(session) };

        if matches!(fault, StepFault::GuardFailed) && session.rollback().is_ok() {
            // A fencing check found that another process has written the replica. The session is kept, so that the
            // caller can read the ledger to learn which.
            self.queue = Vec::new();
            self.has_sent_part = false;
            self.session = Some(session);
            return Err(fault.into());
        }

        let mut row = None;
        if let StepFault::Rejected { code, .. } = &fault
            && session.rollback().is_ok()
        {
            // libSQL has no transaction that spans requests, in which the statements could be tried.
            row = match code.as_str() {
                ROW_TOO_BIG_CODE => largest_row(&steps),
                _ if self.server.is_libsql => None,
                _ => self.find_rejected_row(session.as_mut(), &steps, code).ok().flatten(),
            };
            // The connection is dropped next, which has the same effect.
            let _ = session.rollback();
        }
        Err(WriteFailure { fault, row: row.map(Box::new) })
    }

    /// Repeats the statements in a transaction that is never committed, and bisects the one that fails with `code`.
    /// Returns the table and key of the first row that is rejected.
    fn find_rejected_row(
        &self,
        session: &mut dyn TargetSession,
        steps: &[TransactionStep],
        code: &str,
    ) -> Result<Option<(String, String)>, StepFault> {
        // The rollback has also undone the statements that the rows depend on, so those are repeated first.
        let sql_step = |sql: &str| [TransactionStep::Sql(sql.into())];
        session.run_uncommitted(
            &self.setup_statements.iter().cloned().map(TransactionStep::SlowSql).collect::<Vec<_>>(),
        )?;

        for step in steps {
            let TransactionStep::Rows(batch) = step else { continue };
            session.run_uncommitted(&sql_step("SAVEPOINT litepost"))?;
            match session.run_uncommitted(std::slice::from_ref(step)) {
                Ok(()) => continue,
                Err(StepFault::Rejected { code: repeated_code, .. })
                    if repeated_code == code && may_be_caused_by_row(code) => {}
                Err(_) => return Ok(None),
            }

            // The server accepts the first `accepted_count` rows, and rejects the first `rejected_count`.
            let mut accepted_count = 0;
            let mut rejected_count = batch.rows.len();
            while rejected_count - accepted_count > 1 {
                let middle = accepted_count.midpoint(rejected_count);
                session.run_uncommitted(&sql_step("ROLLBACK TO SAVEPOINT litepost"))?;
                match session.run_uncommitted(&[TransactionStep::Rows(batch.first_rows(middle))]) {
                    Ok(()) => accepted_count = middle,
                    Err(StepFault::Rejected { .. }) => rejected_count = middle,
                    Err(fault) => return Err(fault),
                }
            }
            let (_, display_key) = &batch.rows[accepted_count];
            return Ok(Some((batch.template.table.clone(), display_key.clone())));
        }
        Ok(None)
    }
}

impl Drop for TargetWriter {
    fn drop(&mut self) {
        self.close();
    }
}

/// The table and key of the row with the longest encoding.
fn largest_row(steps: &[TransactionStep]) -> Option<(String, String)> {
    let batches =
        steps.iter().filter_map(|step| if let TransactionStep::Rows(batch) = step { Some(batch) } else { None });
    let rows = batches.flat_map(|batch| batch.rows.iter().map(move |row| (&batch.template.table, row)));
    rows.max_by_key(|(_, (byte_range, _))| byte_range.len())
        .map(|(table, (_, display_key))| (table.clone(), display_key.clone()))
}

/// Whether a row's values can have caused the error `code`. Missing tables, columns and privileges are no row's fault.
fn may_be_caused_by_row(code: &str) -> bool {
    // PostgreSQL's unsupported feature, MySQL's missing or forbidden table or column, and SQLite's generic error.
    const STATEMENT_ERROR_CODES: [&str; 6] = ["0A000", "1146", "1054", "1142", "1143", "SQLITE_ERROR"];

    // SQLSTATE class 42.
    let is_syntax_or_access_error = code.len() == 5 && code.starts_with("42");
    !is_syntax_or_access_error && !STATEMENT_ERROR_CODES.contains(&code)
}

fn unusable_session_fault() -> StepFault {
    unavailable(UnavailableKind::Connect, "the connection to the target has failed or is in a transaction")
}
