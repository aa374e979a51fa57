-- Migration 1: the tables, for PostgreSQL 13 or later. Run the files of a migration in name order, in one transaction.
--
-- Objects are created in the first schema of search_path. Times are milliseconds since the Unix epoch.

CREATE TABLE litepost_schema (
  version    bigint PRIMARY KEY,
  applied_at bigint NOT NULL,
  applied_by text COLLATE "C" NOT NULL
);

-- The defaults are PL/pgSQL, because the body of an SQL function is parsed again for each unprepared INSERT.
CREATE FUNCTION litepost_now() RETURNS bigint LANGUAGE plpgsql AS $$
BEGIN
  RETURN (date_part('epoch', clock_timestamp()) * 1000)::bigint;
END $$;

-- A UUID of version 7 (RFC 9562): the time, followed by the end of a random UUID.
CREATE FUNCTION litepost_new_id() RETURNS text LANGUAGE plpgsql AS $$
BEGIN
  RETURN overlay(lpad(to_hex((date_part('epoch', clock_timestamp()) * 1000)::bigint), 12, '0') PLACING '-' FROM 9 FOR 0)
    || '-7' || substr(gen_random_uuid()::text, 16);
END $$;

-- Converts a time that can only be in Unix seconds, microseconds or nanoseconds.
CREATE FUNCTION litepost_millis(bigint) RETURNS bigint LANGUAGE sql IMMUTABLE AS $$
  SELECT CASE WHEN $1 BETWEEN 1000000000 AND 99999999999 THEN $1 * 1000
    WHEN $1 BETWEEN 1200000000000000 AND 3999999999999999 THEN $1 / 1000
    WHEN $1 BETWEEN 1200000000000000000 AND 3999999999999999999 THEN $1 / 1000000
    ELSE $1 END
$$;

-- The intake. Producers insert here, and the sequencer moves committed rows to the log.
CREATE TABLE litepost_outbox (
  id            text COLLATE "C" NOT NULL DEFAULT litepost_new_id(),
  topic         text COLLATE "C" NOT NULL,
  key           text COLLATE "C",
  type          text COLLATE "C" NOT NULL DEFAULT '',
  -- Text, or a bytea value in its text form. Without is_binary, '\x' followed by pairs of hex digits is binary.
  payload       text COLLATE "C" NOT NULL,
  is_binary     boolean,
  headers       text COLLATE "C",
  version       bigint,
  next_version  boolean,                       -- true: assign the key's next version, unless one is given
  dedup_key     text COLLATE "C",
  source        text COLLATE "C",
  created_at    bigint NOT NULL DEFAULT litepost_now(),
  deliver_after bigint,
  expires_at    bigint,
  only_for      text COLLATE "C",
  -- The guard sets the remaining columns. A larger CACHE would reorder events between connections.
  arrival       bigint GENERATED ALWAYS AS IDENTITY (SEQUENCE NAME litepost_arrival CACHE 1) PRIMARY KEY,
  xact          xid8 NOT NULL DEFAULT pg_current_xact_id(),
  bytes         bigint NOT NULL DEFAULT 0      -- of the payload and the headers
) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000, autovacuum_vacuum_cost_delay = 0,
        vacuum_truncate = false, toast.vacuum_truncate = false);
CREATE INDEX litepost_outbox_by_xact ON litepost_outbox (xact);

-- The log. Positions have no gaps. Times are in milliseconds, and an empty key or a time of zero is NULL.
CREATE TABLE litepost_log_data (
  seq           bigint PRIMARY KEY,
  id            text COLLATE "C" NOT NULL,
  topic         text COLLATE "C" NOT NULL,
  key           text COLLATE "C",
  type          text COLLATE "C" NOT NULL,
  payload       bytea NOT NULL,                -- UTF-8 unless is_binary
  is_binary     boolean NOT NULL,
  headers       text COLLATE "C",
  version       bigint,
  dedup_key     text COLLATE "C",
  source        text COLLATE "C",
  created_at    bigint NOT NULL,
  deliver_after bigint,
  expires_at    bigint,
  only_for      text COLLATE "C"
) PARTITION BY RANGE (seq);

-- One row. Its lock serializes everything that appends to the log.
CREATE TABLE litepost_head (
  one        boolean PRIMARY KEY DEFAULT true CHECK (one),
  seq        bigint NOT NULL DEFAULT 0,        -- the newest position
  pruned     bigint NOT NULL DEFAULT 0,        -- positions up to here are deleted, even if their partition still exists
  bytes      bigint NOT NULL DEFAULT 0,        -- of all events so far
  capacity   bigint NOT NULL DEFAULT 0,        -- the last position that has a partition
  -- The sequencer's lease. Each batch renews it, and each takeover raises the token.
  token      bigint NOT NULL DEFAULT 0,
  holder     text COLLATE "C",
  renewed_at bigint NOT NULL DEFAULT 0,
  -- The hint: every row of the intake arrived after hint_after, or belongs to a transaction in hint_open or from hint_from
  -- on. Transaction ids mean nothing after a restore, so it counts only while hint_mark equals litepost_mark().
  hint_mark  text COLLATE "C",
  hint_after bigint,
  hint_from  xid8,
  hint_open  xid8[],
  backlog    boolean NOT NULL DEFAULT false    -- whether the last batch was full
) WITH (fillfactor = 50, autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 1000, vacuum_truncate = false);

CREATE VIEW litepost_log AS SELECT * FROM litepost_log_data WHERE seq > (SELECT pruned FROM litepost_head);

-- Running totals of bytes, one row per batch: base + totals[n] is the total up to position after_seq + n. Producers read this
-- and never the log, because their locks would keep partitions from being dropped.
CREATE TABLE litepost_bytes (
  after_seq bigint PRIMARY KEY,
  base      bigint NOT NULL,                   -- the total up to after_seq
  totals    bigint[] NOT NULL
);

-- How much may be enqueued before the pending events must be counted again. A sequence, because it takes no row lock.
CREATE SEQUENCE litepost_credit INCREMENT -1 MAXVALUE 9223372036854775807 START -1;

CREATE TABLE litepost_dedup (
  digest  bytea PRIMARY KEY,                   -- of the topic and the dedup_key
  times   bigint[] NOT NULL,                   -- created_at of the most recent events with this key
  used_at bigint NOT NULL                      -- the row expires one window later
);
CREATE INDEX litepost_dedup_by_use ON litepost_dedup (used_at);

-- The remaining tables have the columns and the meaning that they have in SQLite.

CREATE TABLE litepost_version (
  topic   text COLLATE "C" NOT NULL,
  key     text COLLATE "C" NOT NULL,
  version bigint NOT NULL,
  PRIMARY KEY (topic, key)
);

CREATE TABLE litepost_meta (
  name  text COLLATE "C" PRIMARY KEY,
  value text COLLATE "C" NOT NULL
);

CREATE TABLE litepost_cursor (
  destination text COLLATE "C" NOT NULL,
  lane        bigint NOT NULL,
  lanes       bigint NOT NULL,
  start_after bigint NOT NULL,
  acked       bigint NOT NULL,
  acked_above text COLLATE "C" NOT NULL DEFAULT '',
  delivered   bigint NOT NULL DEFAULT 0,
  dead        bigint NOT NULL DEFAULT 0,
  expired     bigint NOT NULL DEFAULT 0,
  skipped     bigint NOT NULL DEFAULT 0,
  unrouted    bigint NOT NULL DEFAULT 0,
  adjusted    bigint NOT NULL DEFAULT 0,
  purged      bigint NOT NULL DEFAULT 0,
  updated_at  bigint NOT NULL,
  owner       text COLLATE "C",
  holder      text COLLATE "C",
  token       bigint NOT NULL DEFAULT 0,
  beat        bigint NOT NULL DEFAULT 0,
  lease_ms    bigint NOT NULL DEFAULT 0,
  renewed_at  bigint,
  ledger      bigint NOT NULL DEFAULT 0,
  ordering    text COLLATE "C" NOT NULL DEFAULT 'key',
  priority    text COLLATE "C" NOT NULL DEFAULT '',
  generation  bigint NOT NULL DEFAULT 0,
  reached     bigint NOT NULL DEFAULT 0,
  state       text COLLATE "C" NOT NULL DEFAULT 'closed',
  state_error text COLLATE "C",
  state_since bigint,
  PRIMARY KEY (destination, lane)
) WITH (fillfactor = 50, autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 1000, vacuum_truncate = false);

CREATE TABLE litepost_blocked (
  destination  text COLLATE "C" NOT NULL,
  lane         bigint NOT NULL,
  line_kind    text COLLATE "C" NOT NULL,
  line         text COLLATE "C" NOT NULL,
  first_seq    bigint NOT NULL,
  waiting      bigint NOT NULL,
  state        text COLLATE "C" NOT NULL,
  attempts     bigint NOT NULL,
  error_code   text COLLATE "C",
  error        text COLLATE "C",
  blocked_at   bigint NOT NULL,
  next_attempt bigint NOT NULL,
  PRIMARY KEY (destination, lane, line_kind, line)
) WITH (fillfactor = 50, autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 1000, vacuum_truncate = false);
CREATE INDEX litepost_blocked_by_first ON litepost_blocked (first_seq);

CREATE TABLE litepost_dead (
  dead_id       bigint GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY,
  destination   text COLLATE "C" NOT NULL,
  lane          bigint NOT NULL,
  reason        text COLLATE "C" NOT NULL,
  attempts      bigint NOT NULL,
  error_code    text COLLATE "C",
  error         text COLLATE "C",
  dead_at       bigint NOT NULL,
  replayed_at   bigint,
  replayed_as   bigint,
  discarded_at  bigint,
  seq           bigint NOT NULL,
  id            text COLLATE "C" NOT NULL,
  topic         text COLLATE "C" NOT NULL,
  key           text COLLATE "C",
  type          text COLLATE "C" NOT NULL,
  payload       bytea NOT NULL,
  is_binary     boolean NOT NULL,
  headers       text COLLATE "C",
  version       bigint,
  dedup_key     text COLLATE "C",
  source        text COLLATE "C",
  created_at    bigint NOT NULL,
  deliver_after bigint,
  expires_at    bigint
);
CREATE INDEX litepost_dead_by_destination ON litepost_dead (destination, seq);

CREATE TABLE litepost_receipt (
  destination     text COLLATE "C" NOT NULL,
  lane            bigint NOT NULL,
  first_seq       bigint NOT NULL,
  last_seq        bigint NOT NULL,
  events          bigint NOT NULL,
  delivered       bigint NOT NULL,
  delivered_total bigint NOT NULL,
  digest          text COLLATE "C" NOT NULL,
  first_at        bigint NOT NULL,
  last_at         bigint NOT NULL,
  PRIMARY KEY (destination, lane, first_seq)
) WITH (fillfactor = 50, autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 1000, vacuum_truncate = false);

CREATE TABLE litepost_tally (
  destination text COLLATE "C" NOT NULL,
  topic       text COLLATE "C" NOT NULL,
  delivered   bigint NOT NULL DEFAULT 0,
  buried      bigint NOT NULL DEFAULT 0,
  purged      bigint NOT NULL DEFAULT 0,
  again       bigint NOT NULL DEFAULT 0,
  PRIMARY KEY (destination, topic)
) WITH (fillfactor = 50, autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 1000, vacuum_truncate = false);

CREATE TABLE litepost_pruned (
  topic  text COLLATE "C" PRIMARY KEY,
  events bigint NOT NULL
);

CREATE TABLE litepost_audit (
  audit_id    bigint GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY,
  at          bigint NOT NULL,
  actor       text COLLATE "C" NOT NULL,
  action      text COLLATE "C" NOT NULL,
  destination text COLLATE "C",
  reason      text COLLATE "C",
  detail      text COLLATE "C" NOT NULL
);

CREATE TABLE litepost_wanted (
  destination text COLLATE "C" NOT NULL,
  lane        bigint NOT NULL,
  nonce       text COLLATE "C" NOT NULL,
  holder      text COLLATE "C" NOT NULL,
  patience_ms bigint NOT NULL,
  PRIMARY KEY (destination, lane)
);

CREATE TABLE litepost_split (
  destination text COLLATE "C" NOT NULL,
  generation  bigint NOT NULL,
  lanes       bigint NOT NULL,
  ordering    text COLLATE "C" NOT NULL,
  priority    text COLLATE "C" NOT NULL DEFAULT '',
  counts      bigint NOT NULL,
  ended_at    bigint NOT NULL,
  newest      bigint NOT NULL,
  reached     text COLLATE "C" NOT NULL DEFAULT '',
  PRIMARY KEY (destination, generation)
);

CREATE TABLE litepost_skip (
  destination text COLLATE "C" NOT NULL,
  seq         bigint NOT NULL,
  PRIMARY KEY (destination, seq)
);

CREATE TABLE litepost_pause (
  destination text COLLATE "C" NOT NULL,
  kind        text COLLATE "C" NOT NULL,
  name        text COLLATE "C" NOT NULL,
  paused_at   bigint NOT NULL,
  actor       text COLLATE "C" NOT NULL,
  reason      text COLLATE "C",
  PRIMARY KEY (destination, kind, name)
);

CREATE TABLE litepost_hole (
  first_seq   bigint PRIMARY KEY,
  last_seq    bigint NOT NULL,
  accepted_at bigint NOT NULL,
  actor       text COLLATE "C" NOT NULL,
  reason      text COLLATE "C"
);

CREATE TABLE litepost_aside (
  seq           bigint PRIMARY KEY,
  id            text COLLATE "C" NOT NULL,
  topic         text COLLATE "C" NOT NULL,
  key           text COLLATE "C",
  type          text COLLATE "C" NOT NULL,
  payload       bytea NOT NULL,
  is_binary     boolean NOT NULL,
  headers       text COLLATE "C",
  version       bigint,
  dedup_key     text COLLATE "C",
  source        text COLLATE "C",
  created_at    bigint NOT NULL,
  deliver_after bigint,
  expires_at    bigint,
  only_for      text COLLATE "C"
);

CREATE TABLE litepost_unrouted (
  seq   bigint PRIMARY KEY,
  topic text COLLATE "C" NOT NULL,
  since bigint NOT NULL,
  taken bigint NOT NULL DEFAULT 0
);
CREATE INDEX litepost_unrouted_by_since ON litepost_unrouted (since);
CREATE INDEX litepost_unrouted_by_topic ON litepost_unrouted (topic, since) WHERE taken = 0;

CREATE TABLE litepost_settled (
  destination text COLLATE "C" NOT NULL,
  seq         bigint NOT NULL,
  PRIMARY KEY (destination, seq)
);
CREATE INDEX litepost_blocked_by_line ON litepost_blocked (line_kind, line, first_seq);
