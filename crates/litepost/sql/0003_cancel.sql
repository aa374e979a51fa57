-- Migration 3: cancelling scheduled events, and finding them by due time.
--
-- The log is read once, to index its scheduled events, and is not rewritten.

-- Only scheduled events have entries. In the log, litepost_outbox_dedup finds them by dedup_key.
CREATE INDEX litepost_outbox_scheduled ON litepost_outbox (id) WHERE deliver_after IS NOT NULL;
CREATE INDEX litepost_aside_scheduled ON litepost_aside (id) WHERE deliver_after IS NOT NULL;
CREATE INDEX litepost_aside_dedup ON litepost_aside (topic, dedup_key) WHERE dedup_key IS NOT NULL;

-- A relay loads a scheduled event only when it is nearly due.
CREATE INDEX litepost_blocked_by_due ON litepost_blocked (destination, lane, state, next_attempt);

-- The cancelled events. A row is deleted with its event, and then counted in the setting `cancelled_pruned`.
CREATE TABLE litepost_relay_cancelled (
  seq          INTEGER PRIMARY KEY,
  id           TEXT NOT NULL,
  cancelled_at INTEGER NOT NULL
) STRICT;

-- Scheduled events that can no longer be cancelled. A relay inserts the row before it sends the event, so a cancellation and a
-- delivery exclude each other whatever the clocks say. A row is deleted with its event.
CREATE TABLE litepost_relay_claimed (
  seq INTEGER PRIMARY KEY
) STRICT;

-- What producers insert into. It stays empty; a view would break schema tools.
CREATE TABLE litepost_relay_cancel (
  id        TEXT,
  topic     TEXT,
  dedup_key TEXT
) STRICT;

-- The INSERT changes one row if it has cancelled anything, and none otherwise.
CREATE TRIGGER litepost_relay_cancel_insert BEFORE INSERT ON litepost_relay_cancel
BEGIN
  SELECT CASE
    WHEN (NEW.id <> '' AND NEW.topic IS NULL AND NEW.dedup_key IS NULL
        OR NEW.id IS NULL AND NEW.topic <> '' AND NEW.dedup_key <> '') IS NOT TRUE
      THEN RAISE(ABORT, 'litepost: a cancellation needs either an id, or a topic and a dedup_key')
    WHEN EXISTS (SELECT 1 FROM sqlite_master WHERE name = 'litepost_moved_events')
      THEN RAISE(ABORT, 'litepost: this outbox has moved to PostgreSQL; cancel events there')
    WHEN EXISTS (SELECT 1 FROM litepost_cursor WHERE owner IS NOT NULL AND holder LIKE '%"version":"0.1.0"%')
      THEN RAISE(ABORT, 'litepost: an older relay holds a lane and would ignore a cancellation; replace it with a current one')
  END;
  INSERT INTO litepost_relay_cancelled (seq, id, cancelled_at)
    SELECT seq, id, CAST((julianday('now') - 2440587.5) * 86400000.0 + 0.5 AS INTEGER) FROM (
      SELECT seq, id, deliver_after FROM litepost_outbox WHERE id = NEW.id AND deliver_after IS NOT NULL
      UNION ALL SELECT seq, id, deliver_after FROM litepost_aside WHERE id = NEW.id AND deliver_after IS NOT NULL
      UNION ALL SELECT seq, id, deliver_after FROM litepost_outbox WHERE topic = NEW.topic AND dedup_key = NEW.dedup_key
      UNION ALL SELECT seq, id, deliver_after FROM litepost_aside WHERE topic = NEW.topic AND dedup_key = NEW.dedup_key)
    WHERE seq NOT IN (SELECT seq FROM litepost_relay_cancelled) AND seq NOT IN (SELECT seq FROM litepost_relay_claimed)
      AND CASE WHEN deliver_after BETWEEN 1000000000 AND 99999999999 THEN deliver_after * 1000
        WHEN deliver_after BETWEEN 1200000000000000 AND 3999999999999999 THEN deliver_after / 1000
        WHEN deliver_after BETWEEN 1200000000000000000 AND 3999999999999999999 THEN deliver_after / 1000000
        ELSE deliver_after END > CAST((julianday('now') - 2440587.5) * 86400000.0 + 0.5 AS INTEGER);
  SELECT RAISE(IGNORE) WHERE changes() = 0;
END;

CREATE TRIGGER litepost_relay_cancel_clear AFTER INSERT ON litepost_relay_cancel
BEGIN
  DELETE FROM litepost_relay_cancel;
END;

-- Both earlier releases report version 0.1.0, and check the format only at their start. One that is running keeps its lanes, and
-- gets no other.
CREATE TRIGGER litepost_cursor_acquire BEFORE UPDATE OF holder ON litepost_cursor
WHEN NEW.owner IS NOT NULL AND NEW.holder LIKE '%"version":"0.1.0"%'
BEGIN
  SELECT RAISE(ABORT, 'litepost: this relay is older than the database; upgrade it');
END;

-- The rules of migration 2, except that a cancelled event makes no other a duplicate. WHEN searches the topic for NUL as
-- bytes, which saves an INSERT more than the new index costs it. In a UTF-16 database that sends every row through the CASE.
DROP TRIGGER litepost_outbox_insert;
CREATE TRIGGER litepost_outbox_insert BEFORE INSERT ON litepost_outbox
WHEN NEW.seq <> -1
  OR (NEW.topic > '') IS NOT TRUE OR instr(CAST(NEW.topic AS BLOB), x'00') > 0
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
        coalesce((SELECT CAST(value AS INTEGER) FROM litepost_meta WHERE name = 'dedup_window_ms'), 86400000)
      AND seq NOT IN (SELECT seq FROM litepost_relay_cancelled);
  -- A replay (only_for) repeats a version that was taken before.
  INSERT INTO litepost_version (topic, key, version) SELECT NEW.topic, NEW.key, NEW.version WHERE NEW.version IS NOT NULL
    ON CONFLICT (topic, key) DO UPDATE SET version = CASE
      WHEN excluded.version > version THEN excluded.version
      WHEN NEW.only_for <> '' THEN version
      ELSE RAISE(ABORT, 'litepost: this key has this version already, or a later one; read the aggregate again and retry')
    END;
END;

INSERT INTO litepost_meta (name, value) VALUES ('min_producer_version_3', '2') ON CONFLICT (name) DO NOTHING;
