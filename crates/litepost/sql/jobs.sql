-- Tracked jobs: objects that are added beside format 3, and change none of its own. Every new connection parses them, so
-- they are kept short.

-- Only tracked events have entries. A query uses these indexes only if it repeats the condition word for word.
CREATE INDEX litepost_relay_job_outbox ON litepost_outbox (id) WHERE instr(headers, '"litepost-track":');
CREATE INDEX litepost_relay_job_aside ON litepost_aside (id) WHERE instr(headers, '"litepost-track":');

-- A tracked job gets its row when it starts, is cancelled or dies. Until then, its stored event means that it waits.
CREATE TABLE litepost_relay_job (
  id         TEXT NOT NULL PRIMARY KEY,
  state      TEXT NOT NULL,                    -- waiting, running, retrying, done, dead or cancelled
  attempt    INTEGER NOT NULL DEFAULT 0,
  progress   TEXT,                             -- JSON
  result     TEXT,                             -- JSON
  reason     TEXT,                             -- as in litepost_dead
  error      TEXT,
  stopping   INTEGER NOT NULL DEFAULT 0,
  sink       TEXT,                             -- the destination that has last written the row
  updated_at INTEGER NOT NULL
) STRICT;

-- What producers insert into. It stays empty.
CREATE TABLE litepost_relay_job_cancel (id TEXT, stop INTEGER) STRICT;

-- The INSERT changes one row if it has cancelled the job or asked it to stop, and none otherwise.
CREATE TRIGGER litepost_relay_job_cancel_insert BEFORE INSERT ON litepost_relay_job_cancel
BEGIN
  SELECT RAISE(ABORT, 'litepost: this outbox has moved to PostgreSQL; cancel events there')
    FROM sqlite_master WHERE name = 'litepost_moved_events';
  INSERT INTO litepost_relay_job (id, state, updated_at)
    SELECT NEW.id, 'cancelled', round((julianday() - 2440587.5) * 86400000)
    WHERE EXISTS (SELECT 1 FROM litepost_outbox WHERE id = NEW.id AND instr(headers, '"litepost-track":')
      UNION ALL SELECT 1 FROM litepost_aside WHERE id = NEW.id AND instr(headers, '"litepost-track":'))
    ON CONFLICT (id) DO UPDATE
      SET state = CASE state WHEN 'running' THEN state ELSE 'cancelled' END, stopping = state = 'running',
        updated_at = excluded.updated_at
      WHERE state IN ('waiting', 'retrying') OR state = 'running' AND NEW.stop AND NOT stopping;
  SELECT RAISE(IGNORE) WHERE changes() = 0;
END;

CREATE TRIGGER litepost_relay_job_cancel_clear AFTER INSERT ON litepost_relay_job_cancel
BEGIN
  DELETE FROM litepost_relay_job_cancel;
END;

-- A scheduled job can also be cancelled through litepost_relay_cancel, for example by its dedup_key.
CREATE TRIGGER litepost_relay_job_cancelled AFTER INSERT ON litepost_relay_cancelled
BEGIN
  INSERT INTO litepost_relay_job_cancel (id) VALUES (NEW.id);
END;
