//! What the log held in a range of positions, in 128 bits.
//!
//! Written into receipts by the store, recomputed by verify and by `where`. Invariant: every column counts, each with
//! its type and length, so that no two rows hash alike. The digest of a range is the sum of its rows' hashes: a range can
//! grow row by row, and several destinations share the hashing of a row. It finds damage; it is no signature.

pub(crate) use litepost_store::digest::RangeDigest;
use rusqlite::Connection;
use rusqlite::types::ValueRef;
use sha2::{Digest as _, Sha256};

/// The columns that every event has, in the order in which they are hashed, and whether it has any other.
const ROWS: &str = "SELECT seq, id, topic, key, type, payload, created_at, \
    coalesce(headers, version, dedup_key, source, deliver_after, expires_at, only_for) IS NOT NULL \
    FROM main.litepost_outbox WHERE seq BETWEEN ?1 AND ?2 ORDER BY seq";
/// The others, and how many of them stand before `created_at`.
const OTHERS: &str = "SELECT headers, version, dedup_key, source, deliver_after, expires_at, only_for \
    FROM main.litepost_outbox WHERE seq = ?1";
const OTHERS_BEFORE: usize = 4;
const OTHERS_COUNT: usize = 7;
/// What is shorter is gathered before it is hashed: each piece by itself costs more than to copy it.
const GATHERED_BYTES: usize = 4_096;

/// Calls `each` with the position and hash of every row from `first` to `last`.
pub(crate) fn rows(
    connection: &Connection,
    first: i64,
    last: i64,
    mut each: impl FnMut(i64, u128),
) -> rusqlite::Result<()> {
    let (mut statement, mut others) = (connection.prepare_cached(ROWS)?, connection.prepare_cached(OTHERS)?);
    let mut rows = statement.query([first, last])?;
    let mut hasher = RowHasher::default();
    while let Some(row) = rows.next()? {
        let seq = row.get(0)?;
        for column in 0..6 {
            hasher.add(row.get_ref(column)?);
        }
        if row.get(7)? {
            others.query_row([seq], |other| {
                (0..OTHERS_BEFORE).try_for_each(|column| other.get_ref(column).map(|value| hasher.add(value)))?;
                hasher.add(row.get_ref(6)?);
                (OTHERS_BEFORE..OTHERS_COUNT)
                    .try_for_each(|column| other.get_ref(column).map(|value| hasher.add(value)))
            })?;
        } else {
            (0..OTHERS_BEFORE).for_each(|_| hasher.add(ValueRef::Null));
            hasher.add(row.get_ref(6)?);
            (OTHERS_BEFORE..OTHERS_COUNT).for_each(|_| hasher.add(ValueRef::Null));
        }
        each(seq, hasher.finish());
    }
    Ok(())
}

/// Hashes the columns of one row after the other.
#[derive(Default)]
struct RowHasher {
    sha: Sha256,
    gathered: Vec<u8>,
}

impl RowHasher {
    fn add(&mut self, value: ValueRef<'_>) {
        match value {
            ValueRef::Null => self.gathered.push(0),
            ValueRef::Integer(number) => {
                self.gathered.push(1);
                self.gathered.extend_from_slice(&number.to_be_bytes());
            }
            ValueRef::Real(number) => {
                self.gathered.push(2);
                self.gathered.extend_from_slice(&number.to_bits().to_be_bytes());
            }
            ValueRef::Text(bytes) => self.sized(3, bytes),
            ValueRef::Blob(bytes) => self.sized(4, bytes),
        }
    }

    fn sized(&mut self, kind: u8, bytes: &[u8]) {
        self.gathered.push(kind);
        self.gathered.extend_from_slice(&(bytes.len() as u64).to_be_bytes());
        if bytes.len() < GATHERED_BYTES {
            self.gathered.extend_from_slice(bytes);
        } else {
            self.sha.update(&self.gathered);
            self.gathered.clear();
            self.sha.update(bytes);
        }
    }

    /// The row's hash; the next row begins anew.
    fn finish(&mut self) -> u128 {
        self.sha.update(&self.gathered);
        self.gathered.clear();
        let hash: [u8; 32] = self.sha.finalize_reset().into();
        hash.iter().take(16).fold(0, |number, &byte| number << 8 | u128::from(byte))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What receipts hold must not change with how it is computed: these were made with another program.
    #[test]
    fn a_row_is_hashed_column_by_column_in_the_order_of_the_table() {
        let outbox = Connection::open_in_memory().unwrap();
        outbox
            .execute_batch(
                "CREATE TABLE litepost_outbox (seq INTEGER PRIMARY KEY, id, topic, key, type, payload, headers, version, dedup_key, \
                   source, created_at, deliver_after, expires_at, only_for);
                 INSERT INTO litepost_outbox VALUES
                   (1, 'a', 'orders', NULL, '', x'00ff', NULL, NULL, NULL, NULL, 1700000000000, NULL, NULL, NULL),
                   (2, 'b', 'orders', 'k', 'T', printf('%.*c', 5000, 'x'), '{}', 7, 'd', 's', 2, 3, 4, 'shop.audit'),
                   (3, 'c', 'orders', NULL, '', 'p', NULL, NULL, NULL, NULL, 5, 6, NULL, NULL);",
            )
            .unwrap();
        let mut found = Vec::new();
        rows(&outbox, 1, 3, |seq, hash| found.push((seq, format!("{hash:032x}")))).unwrap();
        let expected = [
            (1, "d811c463c8476a2d473e92edae5838c3"),
            (2, "0ced7167c2e821f27c911d909e8276f1"),
            (3, "b4d849aa599949463a4ba6e8994cf7b3"),
        ];
        assert_eq!(found, expected.map(|(seq, hash)| (seq, hash.to_owned())));
    }
}
