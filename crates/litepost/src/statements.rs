//! Statements that replication shares with the store.

/// Reads the setting `?1`.
pub const READ_SETTING: &str = "SELECT value FROM main.litepost_meta WHERE name = ?1";
/// Sets the setting `?1` to `?2`.
pub const SAVE_SETTING: &str = "INSERT OR REPLACE INTO main.litepost_meta (name, value) VALUES (?1, ?2)";
/// Deletes the setting `?1`.
pub const DELETE_SETTING: &str = "DELETE FROM main.litepost_meta WHERE name = ?1";
/// Lists the settings whose names begin with `?1`, which ends with a colon: the rest of each name, and its value.
pub const LIST_SETTINGS: &str = "SELECT substr(name, length(?1) + 1), value FROM main.litepost_meta \
    WHERE name > ?1 AND name < rtrim(?1, ':') || ';' ORDER BY name";
/// Reads the id of the event at position `?1`.
pub const READ_EVENT_ID: &str = "SELECT id FROM main.litepost_outbox WHERE seq = ?1";
