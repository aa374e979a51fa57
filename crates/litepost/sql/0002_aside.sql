-- Migration 2: storage for events that wait long, and guards that need neither a view nor a JSON function.
--
-- The log is not rewritten: this adds empty tables and replaces two triggers.

-- Events that pruning took out of the log although they are still needed: they wait in a blocked line (scheduled, retried,
-- held, paused), or no destination takes them. Rows keep their `seq`. The setting `aside_upto` is the position up to which
-- every needed event is stored here and not in the log.
CREATE TABLE litepost_aside (
  seq           INTEGER PRIMARY KEY,
  id            TEXT NOT NULL,
  topic         TEXT NOT NULL,
  key           TEXT,
  type          TEXT NOT NULL,
  payload       ANY NOT NULL,
  headers       TEXT,
  version       INTEGER,
  dedup_key     TEXT,
  source        TEXT,
  created_at    INTEGER NOT NULL,
  deliver_after INTEGER,
  expires_at    INTEGER,
  only_for      TEXT
) STRICT;

-- Events that no destination took. The event itself is in the log or in litepost_aside, and is kept while this row exists.
CREATE TABLE litepost_unrouted (
  seq   INTEGER PRIMARY KEY,
  topic TEXT NOT NULL,
  since INTEGER NOT NULL,                      -- when the relay found it unrouted; its retention starts here
  taken INTEGER NOT NULL DEFAULT 0             -- 1 once a destination takes it; others may still start to
) STRICT;
CREATE INDEX litepost_unrouted_by_since ON litepost_unrouted (since);
CREATE INDEX litepost_unrouted_by_topic ON litepost_unrouted (topic, since) WHERE taken = 0;

-- Exceptions to "every event of a blocked line from `first_seq` on is unsettled": events that were already settled when an
-- older, unrouted event was put in front of them.
CREATE TABLE litepost_settled (
  destination TEXT NOT NULL,
  seq         INTEGER NOT NULL,
  PRIMARY KEY (destination, seq)
) STRICT, WITHOUT ROWID;

-- Pruning asks for each event whether its line is blocked at any destination.
CREATE INDEX litepost_blocked_by_line ON litepost_blocked (line_kind, line, first_seq);

-- SQLite checks every view when any table is altered, and schema tools drop tables without regard to views.
DROP TRIGGER litepost_outbox_insert;
DROP VIEW litepost_take_version;

-- The rules of migration 1. Headers are checked with the table json_tree, because SQLite 3.40 refuses JSON functions in a
-- trigger under PRAGMA trusted_schema = OFF. json_tree raises "malformed JSON" itself. From 3.42 on it also reads JSON5,
-- which is recognised by its rendering differing from the input in more than white space.
CREATE TRIGGER litepost_outbox_insert BEFORE INSERT ON litepost_outbox
WHEN NEW.seq <> -1
  OR (NEW.topic > '') IS NOT TRUE OR instr(NEW.topic, CAST(x'00' AS TEXT)) > 0
  OR (NEW.payload >= '') IS NOT TRUE OR (NEW.id > '') IS NOT TRUE OR NEW.type IS NULL OR NEW.created_at IS NULL
  OR NEW.headers IS NOT NULL OR NEW.version IS NOT NULL OR NEW.dedup_key IS NOT NULL
  OR length(CAST(NEW.payload AS BLOB)) > 1024
BEGIN
  SELECT CASE
    WHEN NEW.seq <> -1
      THEN RAISE(ABORT, 'litepost: seq is assigned by the log; leave it out of the INSERT')
    WHEN NEW.topic IS NULL OR NEW.topic = '' OR instr(NEW.topic, char(0)) > 0
      THEN RAISE(ABORT, 'litepost: topic must be a text that is not empty and has no NUL character')
    WHEN NEW.payload IS NULL OR typeof(NEW.payload) NOT IN ('text', 'blob')
      THEN RAISE(ABORT, 'litepost: payload must be TEXT or BLOB; serialise the value before the INSERT')
    -- Replays and rows taken over from sqloutbox were accepted before, so the size limits do not apply to them.
    WHEN coalesce(NEW.only_for, '') = ''
        AND length(CAST(NEW.payload AS BLOB)) > 1024 AND length(CAST(NEW.payload AS BLOB)) >
        coalesce((SELECT CAST(value AS INTEGER) FROM litepost_meta WHERE name = 'max_payload_bytes'), 67108864)
        AND coalesce(instr(NEW.headers, '"sqloutbox-seq"'), 0) = 0
      THEN RAISE(ABORT, 'litepost: payload is larger than max_payload_bytes (default 64 MiB); send a reference to it, or raise the limit')
    WHEN coalesce(NEW.only_for, '') = ''
        AND length(CAST(NEW.headers AS BLOB)) > 1024 AND length(CAST(NEW.headers AS BLOB)) >
        coalesce((SELECT CAST(value AS INTEGER) FROM litepost_meta WHERE name = 'max_header_bytes'), 1048576)
      THEN RAISE(ABORT, 'litepost: headers are larger than max_header_bytes (default 1 MiB); move the data to the payload, or raise the limit')
    WHEN NEW.id IS NULL OR NEW.id = ''
      THEN RAISE(ABORT, 'litepost: id must not be NULL or empty; leave it out to have one made')
    WHEN NEW.type IS NULL
      THEN RAISE(ABORT, 'litepost: type must not be NULL; leave it out for the empty type')
    WHEN NEW.created_at IS NULL
      THEN RAISE(ABORT, 'litepost: created_at must not be NULL; leave it out for the current time')
    WHEN NEW.headers <> '' AND CASE WHEN trim(NEW.headers, char(32, 9, 10, 13)) GLOB '{*}'
      THEN (SELECT value <> NEW.headers AND replace(value, ' ', '') <>
              replace(replace(replace(replace(NEW.headers, ' ', ''), char(9), ''), char(10), ''), char(13), '')
            FROM json_tree(NEW.headers) LIMIT 1) ELSE 1 END
      THEN RAISE(ABORT, 'litepost: headers must be a JSON object')
    WHEN NEW.version IS NOT NULL AND (NEW.key IS NULL OR NEW.version NOT BETWEEN 1 AND 9223372036854775806)
      THEN RAISE(ABORT, 'litepost: a version needs a key, starts at 1 and ends at 9223372036854775806')
  END;
  -- The default window applies when the setting is missing. Times may be Unix seconds, microseconds or nanoseconds.
  SELECT RAISE(IGNORE) FROM litepost_outbox
    WHERE NEW.dedup_key <> '' AND topic = NEW.topic AND dedup_key = NEW.dedup_key AND dedup_key IS NOT NULL
      AND abs(CASE WHEN created_at BETWEEN 1000000000 AND 99999999999 THEN created_at * 1000.0
          WHEN created_at BETWEEN 1200000000000000 AND 3999999999999999 THEN created_at / 1000
          WHEN created_at BETWEEN 1200000000000000000 AND 3999999999999999999 THEN created_at / 1000000
          ELSE created_at * 1.0 END
        - CASE WHEN NEW.created_at BETWEEN 1000000000 AND 99999999999 THEN NEW.created_at * 1000.0
          WHEN NEW.created_at BETWEEN 1200000000000000 AND 3999999999999999 THEN NEW.created_at / 1000
          WHEN NEW.created_at BETWEEN 1200000000000000000 AND 3999999999999999999 THEN NEW.created_at / 1000000
          ELSE NEW.created_at * 1.0 END) <
        coalesce((SELECT CAST(value AS INTEGER) FROM litepost_meta WHERE name = 'dedup_window_ms'), 86400000);
  -- A replay (only_for) repeats a version that was taken before.
  INSERT INTO litepost_version (topic, key, version) SELECT NEW.topic, NEW.key, NEW.version WHERE NEW.version IS NOT NULL
    ON CONFLICT (topic, key) DO UPDATE SET version = CASE
      WHEN excluded.version > version THEN excluded.version
      WHEN NEW.only_for <> '' THEN version
      ELSE RAISE(ABORT, 'litepost: this key has this version already, or a later one; read the aggregate again and retry')
    END;
END;

-- As in migration 1, except that events may go once pruning has set the needed ones aside.
DROP TRIGGER litepost_outbox_delete;
CREATE TRIGGER litepost_outbox_delete BEFORE DELETE ON litepost_outbox
BEGIN
  SELECT CASE
    WHEN OLD.seq > coalesce((SELECT min(acked) FROM litepost_cursor), 0)
      THEN RAISE(ABORT, 'litepost: this event is not delivered yet and cannot be deleted')
    WHEN OLD.seq > coalesce((SELECT CAST(value AS INTEGER) FROM litepost_meta WHERE name = 'aside_upto'), 0)
      AND EXISTS (SELECT 1 FROM litepost_blocked WHERE first_seq <= OLD.seq)
      THEN RAISE(ABORT, 'litepost: this event may wait behind a blocked one and cannot be deleted')
    WHEN EXISTS (SELECT 1 FROM litepost_unrouted WHERE seq = OLD.seq)
      AND NOT EXISTS (SELECT 1 FROM litepost_aside WHERE seq = OLD.seq)
      THEN RAISE(ABORT, 'litepost: no destination has taken this event and it cannot be deleted')
    WHEN OLD.seq = (SELECT max(seq) FROM litepost_outbox)
      THEN RAISE(ABORT, 'litepost: the newest event is kept so that its seq is never used again')
    WHEN OLD.seq <> (SELECT min(seq) FROM litepost_outbox)
      THEN RAISE(ABORT, 'litepost: events are deleted from the oldest on, so that the log has no holes')
  END;
END;

CREATE TRIGGER litepost_aside_update BEFORE UPDATE ON litepost_aside
BEGIN
  SELECT RAISE(ABORT, 'litepost: events are immutable; write a new event instead');
END;

-- Pruning deletes through a connection that has triggers switched off.
CREATE TRIGGER litepost_aside_delete BEFORE DELETE ON litepost_aside
BEGIN
  SELECT RAISE(ABORT, 'litepost: this event is set aside for later delivery and cannot be deleted');
END;
