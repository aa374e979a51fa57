//! Holds selected dead letters in a private database, which SQLite moves to a temporary file when it grows.
//!
//! No index of the outbox has the order of the log, so selecting again for each chunk would be quadratic.

use std::collections::VecDeque;

use litepost_core::Seq;
use litepost_store::admin::SelectedDeadLetters;
use rusqlite::Connection;

use crate::cached::CachedStatements as _;
use crate::dead::{self, DeadFilter};
use crate::error::{ErrorContext as _, StoreError};

const DOING: &str = "listing the selected dead letters in a temporary file";

/// Dead letters per read.
const PAGE: u32 = 10_000;

pub(super) fn select(connection: &Connection, filter: &DeadFilter) -> Result<(SelectedDeadLetters, i64), StoreError> {
    let database = Connection::open("").doing(DOING)?;
    database
        .execute_batch("BEGIN; CREATE TABLE selected (rank, dead_id, seq, PRIMARY KEY (rank, dead_id)) WITHOUT ROWID")
        .doing(DOING)?;
    let one_page = filter.limit <= PAGE;
    let mut page =
        if one_page { filter.clone() } else { DeadFilter { limit: PAGE, in_log_order: false, ..filter.clone() } };
    let mut total = 0;
    loop {
        let letters = dead::list(connection, &page)?;
        let mut insert = database.prepare_cached("INSERT INTO selected VALUES (?1, ?2, ?3)").doing(DOING)?;
        for letter in &letters {
            let rank = if filter.in_log_order { letter.seq.0 } else { letter.dead_id };
            insert.execute([rank, letter.dead_id, letter.seq.0]).doing(DOING)?;
            page.after = letter.dead_id;
            total += 1;
        }
        if one_page || letters.len() < PAGE as usize {
            break;
        }
    }
    let selected = DeadLetterPager { database, page: VecDeque::new(), after: (i64::MIN, 0) };
    Ok((Box::new(selected.take(filter.limit as usize)), total.min(i64::from(filter.limit))))
}

struct DeadLetterPager {
    database: Connection,
    /// Rank, id and position.
    page: VecDeque<(i64, i64, i64)>,
    after: (i64, i64),
}

impl Iterator for DeadLetterPager {
    type Item = Result<(i64, Seq), StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.page.is_empty() {
            let sql = "SELECT * FROM selected WHERE (rank, dead_id) > (?1, ?2) ORDER BY rank, dead_id LIMIT 1000";
            match self.database.rows(DOING, sql, self.after, |row| row.try_into()) {
                Ok(page) => self.page = page.into(),
                Err(error) => return Some(Err(error)),
            }
        }
        let (rank, dead_id, seq) = self.page.pop_front()?;
        self.after = (rank, dead_id);
        Some(Ok((dead_id, Seq(seq))))
    }
}
