//! What a SQLite result code means to litepost: one classification for every error of the crate and its adapters.

/// The kinds of error that need different hints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SqliteErrorKind {
    Busy,
    /// The snapshot of a transaction that began with a read is out of date: only a new transaction helps.
    StaleSnapshot,
    DiskFull,
    /// What was written may be safe or not.
    NotSynced,
    Io,
    ReadOnly,
    Corrupt,
    NotADatabase,
    CannotOpen,
    TooBig,
    NoTable,
    Other,
}

impl SqliteErrorKind {
    /// Classifies an extended result code and its message.
    pub(crate) fn of(extended_code: i32, message: &str) -> Self {
        // https://sqlite.org/rescode.html; the low byte is the primary code.
        const BUSY_SNAPSHOT: i32 = 517;
        const IOERR_FSYNC: i32 = 1034;
        const IOERR_DIR_FSYNC: i32 = 1290;
        match (extended_code & 0xff, extended_code) {
            (5, BUSY_SNAPSHOT) => Self::StaleSnapshot,
            // SQLITE_BUSY, SQLITE_LOCKED (shared cache), SQLITE_PROTOCOL (the WAL's locks kept changing hands)
            (5 | 6 | 15, _) => Self::Busy,
            (13, _) => Self::DiskFull,
            (10, IOERR_FSYNC | IOERR_DIR_FSYNC) => Self::NotSynced,
            (10, _) => Self::Io,
            (8, _) => Self::ReadOnly,
            (11, _) => Self::Corrupt,
            (26, _) => Self::NotADatabase,
            (14, _) => Self::CannotOpen,
            (18, _) => Self::TooBig,
            (1, _) if message.contains("no such table") && message.contains("litepost_") => Self::NoTable,
            _ => Self::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extended_codes_keep_their_family() {
        assert_eq!(SqliteErrorKind::of(5, ""), SqliteErrorKind::Busy);
        assert_eq!(SqliteErrorKind::of(261, ""), SqliteErrorKind::Busy); // SQLITE_BUSY_RECOVERY
        assert_eq!(SqliteErrorKind::of(517, ""), SqliteErrorKind::StaleSnapshot);
        assert_eq!(SqliteErrorKind::of(778, ""), SqliteErrorKind::Io); // SQLITE_IOERR_WRITE
        assert_eq!(SqliteErrorKind::of(1034, ""), SqliteErrorKind::NotSynced); // SQLITE_IOERR_FSYNC
        assert_eq!(SqliteErrorKind::of(1032, ""), SqliteErrorKind::ReadOnly); // SQLITE_READONLY_DBMOVED
        assert_eq!(SqliteErrorKind::of(1, "no such table: main.litepost_outbox"), SqliteErrorKind::NoTable);
        assert_eq!(SqliteErrorKind::of(1, "no such table: orders"), SqliteErrorKind::Other);
    }
}
