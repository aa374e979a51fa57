//! Holds selected dead letters in a private database, which SQLite moves to a temporary file when it grows.
//!
//! No index of the outbox has the order of the log, so selecting again for each chunk would be quadratic.

use std::collections::VecDeque;

use litepost_core::Seq;
use litepost_store::admin::SelectedDeadLetters;
use litepost_store::dead::DeadFilter;
use litepost_store::snapshot::DeadRead as _;
use rusqlite::Connection;

use crate::cached::CachedStatements as _;
use crate::error::{ErrorContext as _, StoreError};
use crate::snapshot::SqliteSnapshot;

const DOING: &str = "listing the selected dead letters in a temporary file";

/// Dead letters per read.
const PAGE_SIZE: u32 = 10_000;

/// Returns an iterator over the ids and positions of the dead letters that `filter` selects now, and their number.
pub(super) fn select_dead_letters(
    connection: &Connection,
    filter: &DeadFilter,
) -> Result<(SelectedDeadLetters, i64), StoreError> {
    // An empty name makes SQLite create a private temporary database.
    let temp_database = Connection::open("").doing(DOING)?;
    temp_database
        .execute_batch("BEGIN; CREATE TABLE selected (rank, dead_id, seq, PRIMARY KEY (rank, dead_id)) WITHOUT ROWID")
        .doing(DOING)?;

    // Pages are read in the order of ids. The temporary table sorts them by `rank`, which is the requested order.
    let fits_one_page = filter.limit <= PAGE_SIZE;
    let mut page_filter = if fits_one_page {
        filter.clone()
    } else {
        DeadFilter { limit: PAGE_SIZE, in_log_order: false, ..filter.clone() }
    };
    let mut letter_count = 0;
    loop {
        let letters = SqliteSnapshot::begin(connection)?.dead_letters(&page_filter)?;
        let mut insert = temp_database.prepare_cached("INSERT INTO selected VALUES (?1, ?2, ?3)").doing(DOING)?;
        for letter in &letters {
            let rank = if filter.in_log_order { letter.seq.0 } else { letter.dead_id };
            insert.execute([rank, letter.dead_id, letter.seq.0]).doing(DOING)?;
            page_filter.after = letter.dead_id;
            letter_count += 1;
        }
        if fits_one_page || letters.len() < PAGE_SIZE as usize {
            break;
        }
    }

    let before_first_key = (i64::MIN, 0);
    let pager = DeadLetterPager { temp_database, page: VecDeque::new(), last_key: before_first_key };
    Ok((Box::new(pager.take(filter.limit as usize)), letter_count.min(i64::from(filter.limit))))
}

struct DeadLetterPager {
    temp_database: Connection,
    /// Rank, id and position.
    page: VecDeque<(i64, i64, i64)>,
    /// The rank and id of the last dead letter returned.
    last_key: (i64, i64),
}

impl Iterator for DeadLetterPager {
    type Item = Result<(i64, Seq), StoreError>;

    /// The next dead letter's id and position. `rank` is the requested sort key: either of those two.
    fn next(&mut self) -> Option<Self::Item> {
        if self.page.is_empty() {
            let sql = "SELECT * FROM selected WHERE (rank, dead_id) > (?1, ?2) ORDER BY rank, dead_id LIMIT 1000";
            match self.temp_database.rows(DOING, sql, self.last_key, |row| row.try_into()) {
                Ok(page) => self.page = page.into(),
                Err(error) => return Some(Err(error)),
            }
        }

        let (rank, dead_id, seq) = self.page.pop_front()?;
        self.last_key = (rank, dead_id);
        Some(Ok((dead_id, Seq(seq))))
    }
}
