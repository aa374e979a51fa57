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
-- Migration 1, second part: the rules that producers meet. Running it again repairs it.

CREATE OR REPLACE FUNCTION litepost_setting(setting text, fallback bigint) RETURNS bigint LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN coalesce((SELECT value::bigint FROM litepost_meta WHERE name = setting), fallback);
END $$;

-- The bytes of all events up to a position.
CREATE OR REPLACE FUNCTION litepost_bytes_upto(upto bigint) RETURNS bigint LANGUAGE sql STABLE AS $$
  SELECT coalesce(
    (SELECT base + coalesce(totals[least(upto - after_seq, cardinality(totals))], 0) FROM litepost_bytes
      WHERE after_seq <= upto ORDER BY after_seq DESC LIMIT 1),
    (SELECT base FROM litepost_bytes ORDER BY after_seq LIMIT 1), 0)
$$;

-- What the pending limits count: the intake, and the log after the slowest cursor.
CREATE OR REPLACE FUNCTION litepost_pending(OUT events bigint, OUT bytes bigint) LANGUAGE sql STABLE AS $$
  SELECT h.seq - c.acked + i.events, h.bytes - litepost_bytes_upto(c.acked) + i.bytes
  FROM litepost_head h,
    LATERAL (SELECT coalesce(min(acked), h.pruned) AS acked FROM litepost_cursor) c,
    (SELECT count(*) AS events, coalesce(sum(o.bytes), 0)::bigint AS bytes FROM litepost_outbox o) i
$$;

-- Raises an error if a pending limit is reached. Counting is slow when the intake is long, so one count grants credit
-- for as much as is certain to fit. Uncommitted events of other transactions are not counted.
CREATE OR REPLACE FUNCTION litepost_admit(size bigint) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  max_events bigint := litepost_setting('max_pending', NULL);
  max_bytes bigint := litepost_setting('max_pending_bytes', NULL);
  credit bigint;
  pending record;
BEGIN
  FOR unit IN 0 .. CASE WHEN max_bytes IS NULL THEN 0 ELSE size / 1024 END LOOP
    credit := nextval('litepost_credit');
    EXIT WHEN credit < 0;
  END LOOP;
  IF credit >= 0 THEN
    RETURN;
  END IF;
  SELECT * INTO pending FROM litepost_pending();
  IF pending.events >= max_events THEN
    RAISE 'litepost: outbox is full: max_pending is %, and at least that many events wait for delivery', max_events
      USING ERRCODE = '53L01';
  ELSIF pending.bytes >= max_bytes THEN
    RAISE 'litepost: outbox is full: max_pending_bytes is %, and at least that many bytes wait for delivery', max_bytes
      USING ERRCODE = '53L02';
  END IF;
  -- At the higher isolation levels, the count may come from an old snapshot.
  credit := least(max_events - pending.events - 1, (max_bytes - pending.bytes - size) / 1024,
    CASE WHEN current_setting('transaction_isolation') = 'read committed' THEN 1000000 ELSE 1000 END);
  PERFORM setval('litepost_credit', greatest(credit, 0));
END $$;

CREATE OR REPLACE FUNCTION litepost_revoke_credit() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$
BEGIN
  PERFORM setval('litepost_credit', 0);
  RETURN NULL;
END $$;

-- Raises an error for the first rule that an event breaks.
CREATE OR REPLACE FUNCTION litepost_check(event litepost_outbox, payload_bytes bigint, header_bytes bigint)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  is_object boolean := true;
BEGIN
  IF event.topic IS NULL OR event.topic = '' THEN
    RAISE 'litepost: topic must be a text that is not empty and has no NUL character' USING ERRCODE = '23L01';
  ELSIF event.payload IS NULL THEN
    RAISE 'litepost: payload must be TEXT or BLOB; serialise the value before the INSERT' USING ERRCODE = '23L02';
  ELSIF event.id IS NULL OR event.id = '' THEN
    RAISE 'litepost: id must not be NULL or empty; leave it out to have one made' USING ERRCODE = '23L08';
  ELSIF event.type IS NULL THEN
    RAISE 'litepost: type must not be NULL; leave it out for the empty type' USING ERRCODE = '23L08';
  ELSIF event.created_at IS NULL THEN
    RAISE 'litepost: created_at must not be NULL; leave it out for the current time' USING ERRCODE = '23L08';
  -- Both become part of index entries in the delivery state, which PostgreSQL limits to 2,704 bytes.
  ELSIF octet_length(event.topic) > 400 OR octet_length(event.key) > 2000 THEN
    RAISE 'litepost: a topic can have at most 400 bytes, and a key 2000' USING ERRCODE = '23L09';
  ELSIF (event.version IS NOT NULL OR event.next_version)
      AND (event.key IS NULL OR event.version NOT BETWEEN 1 AND 9223372036854775806) THEN
    RAISE 'litepost: a version needs a key, starts at 1 and ends at 9223372036854775806' USING ERRCODE = '23L04';
  END IF;
  -- A replay was accepted before, so the size limits do not apply to it.
  IF greatest(payload_bytes, header_bytes) > 1024 AND coalesce(event.only_for, '') = '' THEN
    IF payload_bytes > litepost_setting('max_payload_bytes', 67108864) THEN
      RAISE 'litepost: payload is larger than max_payload_bytes (default 64 MiB); send a reference to it, or raise the limit'
        USING ERRCODE = '23L06';
    ELSIF header_bytes > litepost_setting('max_header_bytes', 1048576) THEN
      RAISE 'litepost: headers are larger than max_header_bytes (default 1 MiB); move the data to the payload, or raise the limit'
        USING ERRCODE = '23L07';
    END IF;
  END IF;
  IF event.headers <> '' THEN
    BEGIN
      is_object := json_typeof(event.headers::json) = 'object';
    EXCEPTION WHEN data_exception THEN
      is_object := false;
    END;
  END IF;
  IF NOT is_object THEN
    RAISE 'litepost: headers must be a JSON object' USING ERRCODE = '23L03';
  END IF;
END $$;

-- Decides whether a payload with a backslash is binary, when the producer does not say.
CREATE OR REPLACE FUNCTION litepost_is_binary(payload text) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
  IF starts_with(payload, E'\\x') THEN
    RETURN octet_length(payload) % 2 = 0 AND substr(payload, 3) !~ '[^0-9a-f]';
  ELSIF current_setting('bytea_output') = 'escape' AND payload ~ E'^(?:[ -[\\]-~\\x01-\\x1f\\x7f]|\\\\\\\\|\\\\[0-3][0-7][0-7])*$' THEN
    RAISE 'litepost: with bytea_output = escape, this payload could be text or binary; set is_binary'
      USING ERRCODE = '23L02';
  END IF;
  RETURN false;
END $$;

-- Records a dedup_key; false for a duplicate. A concurrent transaction with the same key waits for this one.
CREATE OR REPLACE FUNCTION litepost_take_dedup_key(topic text, dedup_key text, created_at bigint)
RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
  window_ms bigint := litepost_setting('dedup_window_ms', 86400000);
BEGIN
  INSERT INTO litepost_dedup AS d (digest, times, used_at)
    VALUES (sha256(convert_to(topic, 'UTF8') || decode('00', 'hex') || convert_to(dedup_key, 'UTF8')),
      ARRAY[created_at], greatest(created_at, litepost_now()))
    ON CONFLICT (digest) DO UPDATE SET times = excluded.times || d.times[:31], used_at = greatest(d.used_at, excluded.used_at)
    WHERE NOT EXISTS (SELECT FROM unnest(d.times) earlier WHERE abs(earlier::numeric - created_at) < window_ms);
  RETURN FOUND;
END $$;

-- Records the given version, or the next one. The key stays locked until the transaction ends.
CREATE OR REPLACE FUNCTION litepost_take_version(event litepost_outbox) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
  taken bigint;
BEGIN
  INSERT INTO litepost_version AS v (topic, key, version) VALUES (event.topic, event.key, coalesce(event.version, 1))
    ON CONFLICT (topic, key) DO UPDATE SET version = greatest(v.version, coalesce(event.version, v.version + 1))
    WHERE event.version IS NULL OR event.version > v.version OR event.only_for <> ''
    RETURNING coalesce(event.version, v.version) INTO taken;
  IF taken IS NULL THEN
    RAISE 'litepost: this key has this version already, or a later one; read the aggregate again and retry'
      USING ERRCODE = '23L05';
  ELSIF taken > 9223372036854775806 THEN
    RAISE 'litepost: a version needs a key, starts at 1 and ends at 9223372036854775806' USING ERRCODE = '23L04';
  END IF;
  -- For litepost_enqueue: RETURNING would need the SELECT privilege.
  PERFORM set_config('litepost.version', taken::text, true);
  RETURN taken;
END $$;

-- Applies every rule to an event, and completes it. A duplicate comes back without a topic.
CREATE OR REPLACE FUNCTION litepost_accept(event litepost_outbox) RETURNS litepost_outbox LANGUAGE plpgsql AS $$
DECLARE
  payload_bytes bigint := octet_length(event.payload);
  header_bytes bigint := coalesce(octet_length(event.headers), 0);
BEGIN
  event.is_binary := coalesce(event.is_binary, strpos(event.payload, E'\\') > 0 AND litepost_is_binary(event.payload));
  IF event.is_binary THEN
    event.payload := E'\\x' || encode(event.payload::bytea, 'hex');
    payload_bytes := octet_length(event.payload) / 2 - 1;
  END IF;
  IF getdatabaseencoding() <> 'UTF8' THEN
    -- Raises an error for text that a relay could not read.
    PERFORM convert_to(concat_ws(' ', event.id, event.topic, event.key, event.type, event.dedup_key, event.source,
      event.only_for), 'UTF8');
    header_bytes := coalesce(octet_length(convert_to(event.headers, 'UTF8')), 0);
    payload_bytes := CASE WHEN event.is_binary THEN payload_bytes ELSE octet_length(convert_to(event.payload, 'UTF8')) END;
  END IF;
  PERFORM litepost_check(event, payload_bytes, header_bytes);
  -- Before the version and the limits, neither of which refuses a duplicate.
  IF event.dedup_key <> '' THEN
    IF NOT litepost_take_dedup_key(event.topic, event.dedup_key, litepost_millis(event.created_at)) THEN
      event.topic := NULL;
      RETURN event;
    END IF;
  END IF;
  IF event.version IS NOT NULL OR event.next_version THEN
    event.version := litepost_take_version(event);
  END IF;
  event.bytes := payload_bytes + header_bytes;
  RETURN event;
END $$;

-- The guard of INSERT. The sequencer must be able to move every row that passes it. One test covers the common event,
-- because each expression is set up again in every transaction.
CREATE OR REPLACE FUNCTION litepost_guard() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$
BEGIN
  NEW.bytes := octet_length(NEW.payload);
  IF (NEW.bytes <= 1024 AND NEW.is_binary IS NOT TRUE AND NOT NEW.payload ^@ E'\\x' AND NEW.id <> ''
      AND octet_length(NEW.topic) BETWEEN 1 AND 400 AND (octet_length(NEW.key) > 2000) IS NOT TRUE
      AND num_nulls(NEW.type, NEW.created_at) = 0 AND num_nonnulls(NEW.headers, NEW.version, NEW.dedup_key) = 0
      AND NEW.next_version IS NOT TRUE AND getdatabaseencoding() = 'UTF8' AND current_setting('bytea_output') = 'hex')
      IS NOT TRUE THEN
    NEW := litepost_accept(NEW);
    IF NEW.topic IS NULL THEN
      RETURN NULL;
    END IF;
  END IF;
  PERFORM FROM litepost_meta WHERE name IN ('max_pending', 'max_pending_bytes');
  IF FOUND THEN
    PERFORM litepost_admit(NEW.bytes);
  END IF;
  -- Drawn after the version's lock, so that versions arrive in order. It replaces any value that the producer gave.
  NEW.arrival := nextval('litepost_arrival');
  NEW.xact := pg_current_xact_id();
  RETURN NEW;
END $$;

CREATE OR REPLACE FUNCTION litepost_refuse() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  IF TG_OP = 'UPDATE' THEN
    RAISE 'litepost: events are immutable; write a new event instead' USING ERRCODE = '23L10';
  ELSIF TG_OP = 'DELETE' AND current_setting('litepost.moving', true) = 'on' THEN
    RETURN NULL;
  END IF;
  RAISE 'litepost: events cannot be deleted; the relay prunes them after delivery' USING ERRCODE = '23L10';
END $$;

-- What client libraries call. It needs only the INSERT privilege. A duplicate returns no id and no version.
CREATE OR REPLACE FUNCTION litepost_enqueue(
  topic text, payload bytea, is_binary boolean, key text DEFAULT NULL, type text DEFAULT NULL,
  headers text DEFAULT NULL, version bigint DEFAULT NULL, next_version boolean DEFAULT NULL,
  dedup_key text DEFAULT NULL, source text DEFAULT NULL, deliver_after bigint DEFAULT NULL,
  expires_at bigint DEFAULT NULL, id text DEFAULT NULL, created_at bigint DEFAULT NULL,
  OUT event_id text, OUT event_version bigint, OUT duplicate boolean) LANGUAGE plpgsql AS $$
BEGIN
  event_id := coalesce(id, litepost_new_id());
  INSERT INTO litepost_outbox (id, topic, key, type, payload, is_binary, headers, version, next_version, dedup_key,
      source, created_at, deliver_after, expires_at)
    VALUES (event_id, topic, key, coalesce(type, ''),
      CASE WHEN is_binary THEN E'\\x' || encode(payload, 'hex') ELSE convert_from(payload, 'UTF8') END,
      is_binary IS TRUE, headers, version, next_version, dedup_key, source, coalesce(created_at, litepost_now()),
      deliver_after, expires_at);
  duplicate := NOT FOUND;
  IF duplicate THEN
    event_id := NULL;
  ELSIF version IS NOT NULL OR next_version THEN
    event_version := current_setting('litepost.version')::bigint;
  END IF;
END $$;
-- Migration 1: the first rows. The next file would insert them too, but calls WAL and control-file functions to do so, which some
-- servers refuse. Migration 2 adds the mark. Running it again repairs a schema that was restored without its data.

DO $$
BEGIN
  IF NOT EXISTS (TABLE litepost_schema) AND NOT EXISTS (TABLE litepost_head) AND NOT EXISTS (TABLE litepost_meta) THEN
    INSERT INTO litepost_head DEFAULT VALUES;
    INSERT INTO litepost_meta (name, value) VALUES
      ('origin', replace(gen_random_uuid()::text, '-', '')),
      ('epoch', '1'),
      ('incarnation', left(encode(sha256(uuid_send(gen_random_uuid())), 'hex'), 16)),
      ('dedup_window_ms', '86400000');
    INSERT INTO litepost_schema (version, applied_at, applied_by) VALUES (1, litepost_now(), current_user);
  END IF;
END $$;
-- Migration 1, last part: the outbox's identity, the sequencer, the partitions and the triggers. Running it again repairs it.

-- Differs after a promotion or a point-in-time recovery (the timeline), and after a dump was restored (the rest).
CREATE OR REPLACE FUNCTION litepost_mark() RETURNS text LANGUAGE plpgsql AS $$
BEGIN
  RETURN concat_ws('/', (pg_control_system()).system_identifier,
    CASE WHEN pg_is_in_recovery() THEN 'standby' ELSE left(pg_walfile_name(pg_current_wal_lsn()), 8) END,
    (SELECT oid FROM pg_database WHERE datname = current_database()), 'litepost_outbox'::regclass::oid);
END $$;

-- Within one `history`, a position always means the same event. A copy is not delivered from until it is adopted.
CREATE OR REPLACE FUNCTION litepost_identity(OUT mark text, OUT history text, OUT is_copy boolean) LANGUAGE plpgsql AS $$
BEGIN
  mark := litepost_mark();
  history := concat(mark, '/', (SELECT value FROM litepost_meta WHERE name = 'incarnation'));
  -- The first relay stores file_mark. Until then the outbox may be a template, and only another timeline makes a copy:
  -- a standby can lag so far that it lacks file_mark.
  is_copy := coalesce((SELECT value <> mark FROM litepost_meta WHERE name = 'file_mark'),
    (SELECT value <> mark AND regexp_replace(value, '/[^/]*', '') = regexp_replace(mark, '/[^/]*', '')
      FROM litepost_meta WHERE name = 'first_mark'), false);
END $$;

-- Declares the outbox a copy, because it lacks events that a relay saw in the same history. That happens when the data
-- directory is replaced by an older snapshot, which changes no mark.
CREATE OR REPLACE FUNCTION litepost_disown(seen_history text) RETURNS void LANGUAGE sql AS $$
  INSERT INTO litepost_meta (name, value) SELECT 'file_mark', 'rolled back' FROM litepost_identity()
    WHERE history = seen_history AND NOT is_copy
    ON CONFLICT (name) DO UPDATE SET value = excluded.value
$$;

-- What a reader polls: the head, the identity, the requests for lanes, and the id of the event at `at_seq`.
CREATE OR REPLACE FUNCTION litepost_look(at_seq bigint, OUT newest bigint, OUT history text, OUT is_copy boolean,
  OUT wishes text, OUT event_id text) LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET jit = off AS $$
BEGIN
  SELECT h.seq, i.history, i.is_copy, (SELECT string_agg(w::text, '') FROM litepost_wanted w)
    INTO STRICT newest, history, is_copy, wishes FROM litepost_head h, litepost_identity() i;
  IF at_seq IS NOT NULL THEN
    SELECT id INTO event_id FROM litepost_log_data WHERE seq = at_seq;
  END IF;
END $$;

-- Attaches a partition unless those that exist reach well beyond `needed`. ATTACH, unlike CREATE ... PARTITION OF,
-- waits for no reader. Partitions grow with the log, so that there are few of them.
CREATE OR REPLACE FUNCTION litepost_extend(needed bigint) RETURNS void LANGUAGE plpgsql SECURITY DEFINER
SET lock_timeout = '200ms' AS $$
DECLARE
  head litepost_head;
  width bigint;
  first_seq bigint;
  last_seq bigint;
  part text;
BEGIN
  SELECT * INTO STRICT head FROM litepost_head FOR UPDATE;
  width := greatest(litepost_setting('partition_events', 100000), (head.seq - head.pruned) / 4, 1);
  IF head.capacity >= needed + width / 2 THEN
    RETURN;
  END IF;
  first_seq := greatest(head.capacity, head.seq) + 1;
  last_seq := greatest(first_seq + width - 1, needed);
  part := format('litepost_log_%s_%s', first_seq, last_seq);
  BEGIN
    EXECUTE format('CREATE TABLE %I (LIKE litepost_log_data)', part);
    EXECUTE format('ALTER TABLE litepost_log_data ATTACH PARTITION %I FOR VALUES FROM (%s) TO (%s)', part, first_seq, last_seq + 1);
    UPDATE litepost_head SET capacity = last_seq;
  EXCEPTION WHEN lock_not_available OR insufficient_privilege THEN
    IF head.capacity < needed THEN
      RAISE;
    END IF;
  END;
END $$;

-- Advances the head for events that the caller appends in the same transaction, and returns the previous head.
-- `sizes` holds the running total of their bytes.
CREATE OR REPLACE FUNCTION litepost_advance(sizes bigint[]) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
  head litepost_head;
  events bigint := cardinality(sizes);
BEGIN
  -- A position that a relay has read must survive a crash.
  IF current_setting('synchronous_commit') = 'off' THEN
    PERFORM set_config('synchronous_commit', 'on', true);
  END IF;
  SELECT * INTO STRICT head FROM litepost_head FOR UPDATE;
  IF head.capacity < head.seq + events + litepost_setting('partition_events', 100000) / 2 THEN
    PERFORM litepost_extend(head.seq + events);
  END IF;
  INSERT INTO litepost_bytes (after_seq, base, totals) VALUES (head.seq, head.bytes, sizes);
  UPDATE litepost_head SET seq = seq + events, bytes = bytes + sizes[events];
  RETURN head.seq;
END $$;

-- Appends one event that was accepted before, such as a replay. NULL if a pending limit refuses it.
CREATE OR REPLACE FUNCTION litepost_append(
  id text, topic text, key text, type text, payload bytea, is_binary boolean, headers text, version bigint,
  dedup_key text, source text, created_at bigint, deliver_after bigint, expires_at bigint, only_for text)
RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
  size bigint := octet_length(payload)::bigint + coalesce(octet_length(headers), 0);
  appended bigint;
BEGIN
  BEGIN
    IF coalesce(litepost_setting('max_pending', NULL), litepost_setting('max_pending_bytes', NULL)) IS NOT NULL THEN
      PERFORM litepost_admit(size);
    END IF;
  EXCEPTION WHEN SQLSTATE '53L01' OR SQLSTATE '53L02' THEN
    RETURN NULL;
  END;
  appended := litepost_advance(ARRAY[size]) + 1;
  INSERT INTO litepost_log_data VALUES (appended, coalesce(id, litepost_new_id()), topic, nullif(key, ''), type, payload,
    is_binary, headers, version, dedup_key, source, litepost_millis(coalesce(created_at, litepost_now())),
    litepost_millis(nullif(greatest(deliver_after, 0), 0)), litepost_millis(nullif(greatest(expires_at, 0), 0)), only_for);
  RETURN appended;
END $$;

-- Moves one batch from the intake to the log, whoever holds the lease. `more` is true if the batch was full.
-- The planner's statistics of the intake are always out of date, so the settings leave it one plan.
CREATE OR REPLACE FUNCTION litepost_move(max_events bigint, max_bytes bigint, OUT moved bigint, OUT more boolean)
LANGUAGE plpgsql SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
  head litepost_head;
  mark text := litepost_mark();
  seen pg_snapshot;
  tids tid[];
  sizes bigint[];
  last_arrival bigint;
  after_seq bigint;
  appended bigint;
BEGIN
  SELECT * INTO STRICT head FROM litepost_head FOR UPDATE;
  IF head.hint_mark IS DISTINCT FROM mark THEN
    SELECT 0, NULL, NULL INTO head.hint_after, head.hint_from, head.hint_open;
  END IF;
  -- The hint skips the dead rows that an old transaction keeps in the indexes. `+ 0` rules out the primary key.
  WITH oldest AS (
    SELECT ctid, arrival, bytes FROM litepost_outbox WHERE xact >= head.hint_from AND arrival + 0 <= head.hint_after
    UNION ALL SELECT ctid, arrival, bytes FROM litepost_outbox WHERE arrival + 0 <= head.hint_after
      AND xact = ANY (ARRAY(SELECT x FROM unnest(head.hint_open) x WHERE pg_visible_in_snapshot(x, pg_current_snapshot())))
    UNION ALL (SELECT ctid, arrival, bytes FROM litepost_outbox WHERE arrival > head.hint_after ORDER BY arrival LIMIT max_events)
    ORDER BY arrival LIMIT max_events
  ), running AS (
    SELECT *, sum(bytes::integer) OVER (ORDER BY arrival ROWS UNBOUNDED PRECEDING) AS total FROM oldest
  )
  SELECT pg_current_snapshot(), array_agg(ctid), array_agg(total), count(*), max(arrival)
    INTO seen, tids, sizes, moved, last_arrival FROM running WHERE total - bytes < max_bytes;
  more := moved >= max_events OR coalesce(sizes[moved] >= max_bytes, false);
  IF moved > 0 THEN
    after_seq := litepost_advance(sizes);
    PERFORM set_config('litepost.moving', 'on', true);
    WITH taken AS (DELETE FROM litepost_outbox WHERE ctid = ANY (tids) RETURNING *)
    INSERT INTO litepost_log_data
      SELECT after_seq + row_number() OVER (ORDER BY arrival), id, topic, nullif(key, ''), type,
        CASE WHEN is_binary THEN payload::bytea ELSE convert_to(payload, 'UTF8') END, is_binary IS TRUE, headers, version,
        dedup_key, source, litepost_millis(created_at), CASE WHEN deliver_after > 0 THEN litepost_millis(deliver_after) END,
        CASE WHEN expires_at > 0 THEN litepost_millis(expires_at) END, only_for
      FROM taken;
    GET DIAGNOSTICS appended = ROW_COUNT;
    IF appended <> moved THEN
      RAISE 'litepost: rows were removed from litepost_outbox while they were moved' USING ERRCODE = '40001';
    END IF;
    PERFORM set_config('litepost.moving', '', true);
  END IF;
  -- A snapshot does not list its own transaction, which may still enqueue.
  UPDATE litepost_head SET backlog = more, hint_mark = mark, hint_from = pg_snapshot_xmax(seen),
    hint_after = CASE WHEN more THEN last_arrival ELSE greatest(last_arrival, head.hint_after) END,
    hint_open = ARRAY(SELECT x FROM (SELECT pg_snapshot_xip(seen) UNION SELECT pg_current_xact_id()) running (x)
      WHERE x < pg_snapshot_xmax(seen));
END $$;

-- Whether a transaction has committed events since a batch that was not full. It reads no rows of open transactions.
CREATE OR REPLACE FUNCTION litepost_has_arrivals(hint_from xid8, hint_open xid8[]) RETURNS boolean
LANGUAGE plpgsql SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
BEGIN
  RETURN EXISTS (SELECT FROM litepost_outbox WHERE xact >= hint_from AND xact < pg_snapshot_xmax(pg_current_snapshot()))
    OR EXISTS (SELECT FROM litepost_outbox
      WHERE xact = ANY (ARRAY(SELECT x FROM unnest(hint_open) x WHERE pg_visible_in_snapshot(x, pg_current_snapshot()))));
END $$;

-- One poll of a relay's sequencer. It writes nothing while the intake is empty or another relay's lease runs. So the
-- lease of an idle outbox lapses, and the first relay that sees an event takes it. `token` is NULL without the lease.
CREATE OR REPLACE FUNCTION litepost_sequence(held bigint, who text, lease_ms bigint, max_events bigint, max_bytes bigint,
  seen_seq bigint DEFAULT NULL, seen_history text DEFAULT NULL,
  OUT newest bigint, OUT token bigint, OUT more boolean, OUT history text, OUT is_copy boolean)
LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan AS $$
DECLARE
  head litepost_head;
  mark text;
BEGIN
  SELECT * INTO STRICT head FROM litepost_head;
  IF head.seq < seen_seq THEN
    PERFORM litepost_disown(seen_history);
  END IF;
  SELECT i.mark, i.history, i.is_copy INTO mark, history, is_copy FROM litepost_identity() i;
  newest := head.seq;
  token := CASE WHEN head.token = held THEN held END;
  more := false;
  IF is_copy OR token IS NULL AND abs(litepost_now() - head.renewed_at) < lease_ms
      OR head.hint_mark = mark AND NOT head.backlog AND NOT litepost_has_arrivals(head.hint_from, head.hint_open) THEN
    RETURN;
  END IF;
  -- The fence: this finds no row if another relay took the lease meanwhile.
  PERFORM FROM litepost_head h WHERE h.token = head.token FOR UPDATE SKIP LOCKED;
  IF NOT FOUND THEN
    RETURN;
  END IF;
  token := coalesce(token, head.token + 1);
  more := (litepost_move(max_events, max_bytes)).more;
  UPDATE litepost_head h SET token = litepost_sequence.token, holder = who, renewed_at = litepost_now()
    RETURNING h.seq INTO newest;
END $$;

CREATE OR REPLACE FUNCTION litepost_partitions(OUT part regclass, OUT first_seq bigint, OUT last_seq bigint)
RETURNS SETOF record LANGUAGE sql STABLE AS $$
  SELECT c.oid::regclass, bounds[1]::bigint, bounds[2]::bigint
  FROM pg_inherits i JOIN pg_class c ON c.oid = i.inhrelid, regexp_match(c.relname, '^litepost_log_([0-9]+)_([0-9]+)$') bounds
  WHERE i.inhparent = 'litepost_log_data'::regclass AND bounds IS NOT NULL
$$;

-- Frees the space of pruned events up to a position, and returns the number of partitions dropped. It gives way to
-- every other lock. A partition that fills slowly with large events has its pruned rows deleted instead.
CREATE OR REPLACE FUNCTION litepost_reclaim(upto bigint) RETURNS bigint LANGUAGE plpgsql SECURITY DEFINER
SET lock_timeout = '100ms' AS $$
DECLARE
  old record;
  oldest bigint;
  dropped bigint := 0;
BEGIN
  upto := least(upto, (SELECT pruned FROM litepost_head));
  -- pg_dump lists the tables before it locks them, and fails if one disappears in between.
  IF NOT pg_try_advisory_xact_lock(1819308916, 'litepost_log_data'::regclass::oid::integer)
      OR EXISTS (SELECT FROM pg_stat_activity WHERE datname = current_database() AND application_name = 'pg_dump') THEN
    RETURN 0;
  END IF;
  SELECT * INTO old FROM litepost_partitions() WHERE first_seq <= upto AND upto < last_seq;
  IF FOUND THEN
    EXECUTE format('SELECT min(seq) FROM %s', old.part) INTO oldest;
    IF litepost_bytes_upto(upto) - litepost_bytes_upto(oldest - 1) > litepost_setting('reclaim_bytes', 134217728) THEN
      upto := least(upto, oldest + 9999);
      EXECUTE format('DELETE FROM %s WHERE seq <= %s', old.part, upto);
      oldest := upto + 1;
    END IF;
  END IF;
  DELETE FROM litepost_bytes
    WHERE after_seq < (SELECT max(after_seq) FROM litepost_bytes WHERE after_seq < least(oldest, upto + 1));
  BEGIN
    FOR old IN SELECT * FROM litepost_partitions() WHERE last_seq <= upto ORDER BY first_seq LIMIT 16 LOOP
      EXECUTE format('DROP TABLE %s', old.part);
      dropped := dropped + 1;
    END LOOP;
  EXCEPTION WHEN lock_not_available THEN
    dropped := 0;
  END;
  RETURN dropped;
END $$;

DO $$
DECLARE
  item record;
BEGIN
  -- Functions that are called from outside find the tables whatever the caller's search_path is. The others inherit it.
  FOR item IN SELECT oid::regprocedure AS name, prosecdef FROM pg_proc
    WHERE pronamespace = (SELECT oid FROM pg_namespace WHERE nspname = current_schema())
      AND proname IN ('litepost_guard', 'litepost_revoke_credit', 'litepost_enqueue', 'litepost_extend', 'litepost_reclaim',
        'litepost_append', 'litepost_move', 'litepost_sequence', 'litepost_pending', 'litepost_mark')
  LOOP
    EXECUTE format('ALTER FUNCTION %s SET search_path = %I, pg_temp', item.name, current_schema());
    IF item.prosecdef THEN
      EXECUTE format('REVOKE ALL ON FUNCTION %s FROM PUBLIC', item.name);
    END IF;
  END LOOP;
  FOR item IN SELECT * FROM (VALUES
    ('litepost_outbox_insert', 'litepost_outbox', 'BEFORE INSERT', 'ROW', 'litepost_guard'),
    ('litepost_outbox_change', 'litepost_outbox', 'BEFORE UPDATE OR DELETE OR TRUNCATE', 'STATEMENT', 'litepost_refuse'),
    ('litepost_log_change', 'litepost_log_data', 'BEFORE UPDATE OR DELETE OR TRUNCATE', 'STATEMENT', 'litepost_refuse'),
    ('litepost_aside_change', 'litepost_aside', 'BEFORE UPDATE OR TRUNCATE', 'STATEMENT', 'litepost_refuse'),
    ('litepost_limit_change', 'litepost_meta', 'AFTER INSERT OR UPDATE',
      'ROW WHEN (NEW.name IN (''max_pending'', ''max_pending_bytes''))', 'litepost_revoke_credit'),
    ('litepost_cursor_insert', 'litepost_cursor', 'AFTER INSERT', 'ROW', 'litepost_revoke_credit'),
    ('litepost_cursor_rewind', 'litepost_cursor', 'AFTER UPDATE', 'ROW WHEN (NEW.acked < OLD.acked)', 'litepost_revoke_credit')
  ) t (name, target, event, level, action)
  LOOP
    IF NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = item.target::regclass AND tgname = item.name) THEN
      EXECUTE format('CREATE TRIGGER %I %s ON %I FOR EACH %s EXECUTE FUNCTION %I()',
        item.name, item.event, item.target, item.level, item.action);
    ELSIF EXISTS (SELECT FROM pg_trigger WHERE tgrelid = item.target::regclass AND tgname = item.name AND tgenabled = 'D') THEN
      EXECUTE format('ALTER TABLE %I ENABLE TRIGGER %I', item.target, item.name);
    END IF;
  END LOOP;
END $$;

-- The first rows. A schema that was restored without its data gets them too.
DO $$
BEGIN
  IF NOT EXISTS (TABLE litepost_schema) AND NOT EXISTS (TABLE litepost_head) AND NOT EXISTS (TABLE litepost_meta) THEN
    INSERT INTO litepost_head DEFAULT VALUES;
    INSERT INTO litepost_meta (name, value) VALUES
      ('origin', replace(gen_random_uuid()::text, '-', '')),
      ('epoch', '1'),
      ('incarnation', left(encode(sha256(uuid_send(gen_random_uuid())), 'hex'), 16)),
      ('first_mark', litepost_mark()),
      ('dedup_window_ms', '86400000');
    INSERT INTO litepost_schema (version, applied_at, applied_by) VALUES (1, litepost_now(), current_user);
  END IF;
END $$;
-- Migration 2: a log without partitions, the tables for cancelling scheduled events, and an index of their due times.

-- Creating and dropping partitions stops logical subscribers and cancels dumps on standbys, so the log moves to a plain table.
-- Relays wait meanwhile, and producers do not.
DO $$
DECLARE
  old pg_class;
  item record;
  callers text[] := ARRAY[current_setting('lock_timeout'), current_setting('row_security')];
BEGIN
  -- Hidden rows would not be copied.
  PERFORM set_config('row_security', 'off', true);
  PERFORM pg_advisory_xact_lock(1819308917, 'litepost_cursor'::regclass::oid::integer);
  LOCK TABLE litepost_head IN EXCLUSIVE MODE;
  -- This fails if the transaction's snapshot lacks events.
  PERFORM FROM litepost_head FOR UPDATE;
  SELECT * INTO STRICT old FROM pg_class WHERE oid = 'litepost_log_data'::regclass;
  -- Readers lock the view and the table in either order, so this gives way before a deadlock is detected.
  FOR attempt IN 1 .. 30 LOOP
    BEGIN
      PERFORM set_config('lock_timeout', '300ms', true);
      ALTER TABLE litepost_log_data RENAME TO litepost_log_partitioned;
      CREATE TABLE litepost_log_data (LIKE litepost_log_partitioned)
        WITH (autovacuum_vacuum_scale_factor = 0.02, autovacuum_vacuum_threshold = 10000, autovacuum_vacuum_cost_delay = 0,
          vacuum_truncate = false, toast.vacuum_truncate = false);
      CREATE OR REPLACE VIEW litepost_log AS SELECT * FROM litepost_log_data WHERE seq > (SELECT pruned FROM litepost_head);
      EXIT;
    EXCEPTION WHEN lock_not_available THEN
      IF attempt = 30 THEN
        RAISE 'litepost: a long transaction, such as pg_dump, is reading the log; migrate after it has ended' USING ERRCODE = '55P03';
      END IF;
      PERFORM pg_sleep(0.2);
    END;
  END LOOP;
  PERFORM set_config('lock_timeout', callers[1], true);
  INSERT INTO litepost_log_data SELECT * FROM litepost_log_partitioned WHERE seq > (SELECT pruned FROM litepost_head) ORDER BY seq;
  -- The new table gets the owner, the privileges and the policies of the old one, whatever the defaults are.
  EXECUTE format('ALTER TABLE litepost_log_data OWNER TO %s', old.relowner::regrole);
  FOR item IN
    SELECT format('REVOKE ALL ON litepost_log_data FROM %s', coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC')) AS sql, 1 AS step
      FROM pg_class, aclexplode(relacl) WHERE oid = 'litepost_log_data'::regclass AND grantee <> relowner
    UNION SELECT format('GRANT %s ON litepost_log_data TO %s %s', privilege_type, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'),
      CASE WHEN is_grantable THEN 'WITH GRANT OPTION' END), 2 FROM aclexplode(old.relacl)
    UNION SELECT format('CREATE POLICY %I ON litepost_log_data AS %s FOR %s TO %s %s %s', policyname, permissive, cmd,
      (SELECT string_agg(quote_ident(name), ', ') FROM unnest(roles) name), 'USING (' || qual || ')', 'WITH CHECK (' || with_check || ')'), 4
      FROM pg_policies WHERE schemaname = current_schema() AND tablename = 'litepost_log_partitioned'
    UNION SELECT 'ALTER TABLE litepost_log_data ENABLE ROW LEVEL SECURITY', 4 WHERE old.relrowsecurity
    UNION SELECT 'ALTER TABLE litepost_log_data FORCE ROW LEVEL SECURITY', 4 WHERE old.relforcerowsecurity
    UNION SELECT 'DROP TABLE litepost_log_partitioned', 3
    ORDER BY step
  LOOP
    EXECUTE item.sql;
  END LOOP;
  ALTER TABLE litepost_log_data ADD PRIMARY KEY (seq);
  CREATE TRIGGER litepost_log_change BEFORE UPDATE OR DELETE OR TRUNCATE ON litepost_log_data EXECUTE FUNCTION litepost_refuse();
  PERFORM set_config('row_security', callers[2], true);
  -- Waits for open producers, so that no scheduled event is overlooked.
  LOCK TABLE litepost_outbox IN EXCLUSIVE MODE;
END $$;

-- The scheduled events that can still be cancelled, and those that were. A relay deletes the row before it sends the event, so
-- a cancellation and a delivery exclude each other whatever the clocks say.
CREATE TABLE litepost_relay_scheduled (
  arrival       bigint PRIMARY KEY,            -- as in the intake; minus seq for an event that was first recorded in the log
  seq           bigint,                        -- set by the sequencer, which a unique index would make wait for cancellations
  id            text COLLATE "C" NOT NULL,
  dedup_digest  bytea,                         -- as in litepost_dedup
  created_at    bigint NOT NULL,
  deliver_after bigint NOT NULL
);
CREATE INDEX litepost_relay_scheduled_by_seq ON litepost_relay_scheduled (seq);
-- A hash index, because an id can be longer than a B-tree entry.
CREATE INDEX litepost_relay_scheduled_by_id ON litepost_relay_scheduled USING hash (id);
CREATE INDEX litepost_relay_scheduled_by_key ON litepost_relay_scheduled (dedup_digest) WHERE dedup_digest IS NOT NULL;

-- A relay loads a scheduled event only when it is nearly due.
CREATE INDEX litepost_blocked_by_due ON litepost_blocked (destination, lane, state, next_attempt);

-- The cancelled events. A row is deleted with its event, and then counted in the setting `cancelled_pruned`.
CREATE TABLE litepost_relay_cancelled (
  arrival      bigint PRIMARY KEY,
  cancelled_at bigint NOT NULL
);

-- What producers insert into. It has no rows.
CREATE VIEW litepost_relay_cancel AS SELECT NULL::text AS id, NULL::text AS topic, NULL::text AS dedup_key WHERE false;

-- Running relays need on the new objects what they have on the delivery state.
DO $$
DECLARE
  item record;
BEGIN
  FOR item IN SELECT privilege_type, CASE WHEN grantee = 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS grantee
    FROM pg_class, aclexplode(coalesce(relacl, acldefault('r', relowner))) WHERE oid = 'litepost_blocked'::regclass
  LOOP
    EXECUTE format('GRANT %s ON litepost_relay_scheduled, litepost_relay_cancelled, litepost_relay_cancel TO %s',
      item.privilege_type, item.grantee);
  END LOOP;
END $$;
-- Migration 2, continued: an identity that needs no WAL or control-file function. Running it again repairs it.

-- A mark of migration 1 begins with the cluster's identifier. Remembers the present one, to convert the stored marks below.
DO $$
BEGIN
  PERFORM set_config('litepost.old_mark', '', true);
  IF EXISTS (SELECT FROM litepost_meta WHERE name IN ('file_mark', 'first_mark') AND value ~ '^-?[0-9]+/') THEN
    PERFORM set_config('litepost.old_mark', litepost_mark(), true);
  END IF;
EXCEPTION WHEN insufficient_privilege OR feature_not_supported OR object_not_in_prerequisite_state OR undefined_function THEN
  -- Nothing shows that this is the original, so it remains a copy.
  NULL;
END $$;

-- The second part differs after a restart and on every other server. The rest differs after a dump was restored.
CREATE OR REPLACE FUNCTION litepost_mark() RETURNS text LANGUAGE plpgsql AS $$
BEGIN
  RETURN concat_ws('/', 'started',
    CASE WHEN pg_is_in_recovery() THEN 'standby' ELSE (date_part('epoch', pg_postmaster_start_time()) * 1000000)::bigint::text END,
    (SELECT oid FROM pg_database WHERE datname = current_database()), 'litepost_outbox'::regclass::oid);
END $$;

-- Within one `history`, a position always means the same event. `is_copy` stops delivery until a relay or an operator has stored
-- the present mark. Only they know the server's address, which tells a failover from a clone.
CREATE OR REPLACE FUNCTION litepost_identity(OUT mark text, OUT history text, OUT is_copy boolean) LANGUAGE plpgsql AS $$
BEGIN
  mark := litepost_mark();
  history := concat(mark, '/', (SELECT value FROM litepost_meta WHERE name = 'incarnation'));
  is_copy := coalesce((SELECT value <> mark FROM litepost_meta WHERE name = 'file_mark'), pg_is_in_recovery());
END $$;

DO $$
DECLARE
  old_mark text := current_setting('litepost.old_mark');
BEGIN
  EXECUTE format('ALTER FUNCTION litepost_mark() SET search_path = %I, pg_temp', current_schema());
  UPDATE litepost_meta SET value = CASE WHEN value = old_mark THEN litepost_mark() ELSE regexp_replace(value, '^[^/]*', 'started') END
    WHERE name IN ('file_mark', 'first_mark') AND split_part(value, '/', 1) = split_part(old_mark, '/', 1);
  INSERT INTO litepost_meta VALUES ('first_mark', litepost_mark()) ON CONFLICT DO NOTHING;
END $$;
-- Migration 2, next part: the sequencer for a log without partitions. Running it again, after migration 1's, repairs it.
--
-- An old transaction makes litepost_head grow, and vacuum does not shorten it, because that would cancel queries on standbys.
-- So the row is updated once per batch, and `WHERE one` finds it through its index.

-- Readers remove the row's old versions, which then no longer count as dead. Only a vacuum makes their pages available again.
ALTER TABLE litepost_head SET (autovacuum_vacuum_threshold = 5);

CREATE OR REPLACE VIEW litepost_log AS SELECT * FROM litepost_log_data WHERE seq > (SELECT pruned FROM litepost_head WHERE one);

-- As in migration 1.
CREATE OR REPLACE FUNCTION litepost_pending(OUT events bigint, OUT bytes bigint) LANGUAGE sql STABLE AS $$
  SELECT h.seq - c.acked + i.events, h.bytes - litepost_bytes_upto(c.acked) + i.bytes
  FROM litepost_head h,
    LATERAL (SELECT coalesce(min(acked), h.pruned) AS acked FROM litepost_cursor) c,
    (SELECT count(*) AS events, coalesce(sum(o.bytes), 0)::bigint AS bytes FROM litepost_outbox o) i
  WHERE h.one
$$;

-- As in migration 1. A plan that was made for a short log must not scan a long one.
CREATE OR REPLACE FUNCTION litepost_look(at_seq bigint, OUT newest bigint, OUT history text, OUT is_copy boolean,
  OUT wishes text, OUT event_id text) LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off
SET jit = off AS $$
BEGIN
  SELECT h.seq, i.history, i.is_copy, (SELECT string_agg(w::text, '') FROM litepost_wanted w)
    INTO STRICT newest, history, is_copy, wishes FROM litepost_head h, litepost_identity() i WHERE h.one;
  IF at_seq IS NOT NULL THEN
    SELECT id INTO event_id FROM litepost_log_data WHERE seq = at_seq;
  END IF;
END $$;

-- As in migration 1, without partitions.
CREATE OR REPLACE FUNCTION litepost_advance(sizes bigint[]) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
  head litepost_head;
BEGIN
  -- A position that a relay has read must survive a crash.
  IF current_setting('synchronous_commit') = 'off' THEN
    PERFORM set_config('synchronous_commit', 'on', true);
  END IF;
  SELECT * INTO STRICT head FROM litepost_head WHERE one FOR UPDATE;
  INSERT INTO litepost_bytes (after_seq, base, totals) VALUES (head.seq, head.bytes, sizes);
  UPDATE litepost_head SET seq = seq + cardinality(sizes), bytes = bytes + sizes[cardinality(sizes)] WHERE one;
  RETURN head.seq;
END $$;

-- As in migration 1, but the lease is renewed only when half of it has passed.
CREATE OR REPLACE FUNCTION litepost_sequence(held bigint, who text, lease_ms bigint, max_events bigint, max_bytes bigint,
  seen_seq bigint DEFAULT NULL, seen_history text DEFAULT NULL,
  OUT newest bigint, OUT token bigint, OUT more boolean, OUT history text, OUT is_copy boolean)
LANGUAGE plpgsql SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET jit = off AS $$
DECLARE
  head litepost_head;
  mark text;
BEGIN
  SELECT * INTO STRICT head FROM litepost_head WHERE one;
  IF head.seq < seen_seq THEN
    PERFORM litepost_disown(seen_history);
  END IF;
  SELECT i.mark, i.history, i.is_copy INTO mark, history, is_copy FROM litepost_identity() i;
  newest := head.seq;
  token := CASE WHEN head.token = held THEN held END;
  more := false;
  IF is_copy OR token IS NULL AND abs(litepost_now() - head.renewed_at) < lease_ms
      OR head.hint_mark = mark AND NOT head.backlog AND NOT litepost_has_arrivals(head.hint_from, head.hint_open) THEN
    RETURN;
  END IF;
  -- The fence: this finds no row if another relay took the lease meanwhile.
  PERFORM FROM litepost_head h WHERE h.one AND h.token = head.token FOR UPDATE SKIP LOCKED;
  IF NOT FOUND THEN
    RETURN;
  END IF;
  more := (litepost_move(max_events, max_bytes)).more;
  IF token IS NULL OR abs(litepost_now() - head.renewed_at) >= lease_ms / 2 THEN
    token := coalesce(token, head.token + 1);
    UPDATE litepost_head SET token = litepost_sequence.token, holder = who, renewed_at = litepost_now() WHERE one;
  END IF;
  SELECT seq INTO newest FROM litepost_head WHERE one;
END $$;

-- Deletes some pruned events up to a position, and returns how many positions are left for further calls. The oldest row of
-- litepost_bytes tells where the last call ended, so this one does not walk over the rows that vacuum has yet to remove.
CREATE OR REPLACE FUNCTION litepost_reclaim(upto bigint) RETURNS bigint LANGUAGE plpgsql SECURITY DEFINER
SET enable_seqscan = off SET jit = off AS $$
DECLARE
  oldest record;
  last_seq bigint;
BEGIN
  IF NOT pg_try_advisory_xact_lock(1819308916, 'litepost_log_data'::regclass::oid::integer) THEN
    RETURN 0;
  END IF;
  upto := least(upto, (SELECT pruned FROM litepost_head WHERE one));
  SELECT after_seq, base INTO oldest FROM litepost_bytes ORDER BY after_seq LIMIT 1;
  last_seq := coalesce((SELECT after_seq FROM litepost_bytes WHERE after_seq > oldest.after_seq AND after_seq < upto
    AND (after_seq >= oldest.after_seq + 10000 OR base >= oldest.base + 33554432) ORDER BY after_seq LIMIT 1), upto);
  PERFORM set_config('litepost.moving', 'on', true);
  DELETE FROM litepost_log_data WHERE seq > oldest.after_seq AND seq <= last_seq;
  PERFORM set_config('litepost.moving', '', true);
  DELETE FROM litepost_bytes WHERE after_seq >= oldest.after_seq
    AND after_seq < (SELECT max(after_seq) FROM litepost_bytes WHERE after_seq <= last_seq);
  RETURN upto - last_seq;
END $$;
-- Migration 2, last part: the rules of cancellation. Running it again, after those of migration 1, repairs it.

-- The key of litepost_dedup. NULL without a dedup_key.
CREATE OR REPLACE FUNCTION litepost_dedup_digest(topic text, dedup_key text) RETURNS bytea LANGUAGE sql STABLE AS $$
  SELECT sha256(convert_to(topic, 'UTF8') || decode('00', 'hex') || convert_to(nullif(dedup_key, ''), 'UTF8'))
$$;

-- The end of the guard for a scheduled event. It is separate so that other events pay for no further test.
CREATE OR REPLACE FUNCTION litepost_schedule(event litepost_outbox) RETURNS litepost_outbox LANGUAGE plpgsql AS $$
BEGIN
  IF coalesce(litepost_setting('max_pending', NULL), litepost_setting('max_pending_bytes', NULL)) IS NOT NULL THEN
    PERFORM litepost_admit(event.bytes);
  END IF;
  event.arrival := nextval('litepost_arrival');
  event.xact := pg_current_xact_id();
  INSERT INTO litepost_relay_scheduled (arrival, id, dedup_digest, created_at, deliver_after)
    VALUES (event.arrival, event.id, litepost_dedup_digest(event.topic, event.dedup_key), litepost_millis(event.created_at),
      litepost_millis(event.deliver_after));
  RETURN event;
END $$;

-- As in migration 1, except for scheduled events. Its search_path holds the name that the schema had at the last migration,
-- which may now be another outbox's.
CREATE OR REPLACE FUNCTION litepost_guard() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$
BEGIN
  NEW.bytes := octet_length(NEW.payload);
  IF (TG_TABLE_SCHEMA = current_schema() AND NEW.bytes <= 1024 AND NEW.is_binary IS NOT TRUE AND NOT NEW.payload ^@ E'\\x' AND NEW.id <> ''
      AND octet_length(NEW.topic) BETWEEN 1 AND 400 AND (octet_length(NEW.key) > 2000) IS NOT TRUE
      AND num_nulls(NEW.type, NEW.created_at) = 0
      AND num_nonnulls(NEW.headers, NEW.version, NEW.dedup_key, NEW.deliver_after) = 0
      AND NEW.next_version IS NOT TRUE AND getdatabaseencoding() = 'UTF8' AND current_setting('bytea_output') = 'hex')
      IS NOT TRUE THEN
    IF TG_TABLE_SCHEMA IS DISTINCT FROM current_schema() THEN
      RAISE 'litepost: the schema was renamed or copied; run litepost migrate' USING ERRCODE = '55000';
    END IF;
    NEW := litepost_accept(NEW);
    IF NEW.topic IS NULL THEN
      RETURN NULL;
    ELSIF NEW.deliver_after > 0 THEN
      RETURN litepost_schedule(NEW);
    END IF;
  END IF;
  PERFORM FROM litepost_meta WHERE name IN ('max_pending', 'max_pending_bytes');
  IF FOUND THEN
    PERFORM litepost_admit(NEW.bytes);
  END IF;
  -- Drawn after the version's lock, so that versions arrive in order. It replaces any value that the producer gave.
  NEW.arrival := nextval('litepost_arrival');
  NEW.xact := pg_current_xact_id();
  RETURN NEW;
END $$;

-- As in migration 1, but never inserts into another schema's intake.
CREATE OR REPLACE FUNCTION litepost_enqueue(
  topic text, payload bytea, is_binary boolean, key text DEFAULT NULL, type text DEFAULT NULL,
  headers text DEFAULT NULL, version bigint DEFAULT NULL, next_version boolean DEFAULT NULL,
  dedup_key text DEFAULT NULL, source text DEFAULT NULL, deliver_after bigint DEFAULT NULL,
  expires_at bigint DEFAULT NULL, id text DEFAULT NULL, created_at bigint DEFAULT NULL,
  OUT event_id text, OUT event_version bigint, OUT duplicate boolean) LANGUAGE plpgsql AS $$
DECLARE
  stack text;
BEGIN
  -- The stack names this function with its schema only if search_path leads elsewhere.
  GET DIAGNOSTICS stack = PG_CONTEXT;
  IF strpos(split_part(stack, E'\n', 1), '.litepost_enqueue(') > 0 THEN
    RAISE 'litepost: the schema was renamed or copied; run litepost migrate' USING ERRCODE = '55000';
  END IF;
  event_id := coalesce(id, litepost_new_id());
  INSERT INTO litepost_outbox (id, topic, key, type, payload, is_binary, headers, version, next_version, dedup_key,
      source, created_at, deliver_after, expires_at)
    VALUES (event_id, topic, key, coalesce(type, ''),
      CASE WHEN is_binary THEN E'\\x' || encode(payload, 'hex') ELSE convert_from(payload, 'UTF8') END,
      is_binary IS TRUE, headers, version, next_version, dedup_key, source, coalesce(created_at, litepost_now()),
      deliver_after, expires_at);
  duplicate := NOT FOUND;
  IF duplicate THEN
    event_id := NULL;
  ELSIF version IS NOT NULL OR next_version THEN
    event_version := current_setting('litepost.version')::bigint;
  END IF;
END $$;

-- As in migration 1, and records the positions of scheduled events. It advances the head itself, to update it only once.
CREATE OR REPLACE FUNCTION litepost_move(max_events bigint, max_bytes bigint, OUT moved bigint, OUT more boolean)
LANGUAGE plpgsql SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
  head litepost_head;
  mark text := litepost_mark();
  seen pg_snapshot;
  tids tid[];
  sizes bigint[];
  arrivals bigint[];
  last_arrival bigint;
  after_seq bigint;
  appended bigint;
BEGIN
  SELECT * INTO STRICT head FROM litepost_head WHERE one FOR UPDATE;
  IF head.hint_mark IS DISTINCT FROM mark THEN
    SELECT 0, NULL, NULL INTO head.hint_after, head.hint_from, head.hint_open;
  END IF;
  -- The hint skips the dead rows that an old transaction keeps in the indexes. `+ 0` rules out the primary key.
  WITH oldest AS (
    SELECT ctid, arrival, bytes FROM litepost_outbox WHERE xact >= head.hint_from AND arrival + 0 <= head.hint_after
    UNION ALL SELECT ctid, arrival, bytes FROM litepost_outbox WHERE arrival + 0 <= head.hint_after
      AND xact = ANY (ARRAY(SELECT x FROM unnest(head.hint_open) x WHERE pg_visible_in_snapshot(x, pg_current_snapshot())))
    UNION ALL (SELECT ctid, arrival, bytes FROM litepost_outbox WHERE arrival > head.hint_after ORDER BY arrival LIMIT max_events)
    ORDER BY arrival LIMIT max_events
  ), running AS (
    SELECT *, sum(bytes::integer) OVER (ORDER BY arrival ROWS UNBOUNDED PRECEDING) AS total FROM oldest
  )
  SELECT pg_current_snapshot(), array_agg(ctid), array_agg(total), array_agg(arrival), count(*), max(arrival)
    INTO seen, tids, sizes, arrivals, moved, last_arrival FROM running WHERE total - bytes < max_bytes;
  more := moved >= max_events OR coalesce(sizes[moved] >= max_bytes, false);
  IF moved > 0 THEN
    -- A position that a relay has read must survive a crash.
    IF current_setting('synchronous_commit') = 'off' THEN
      PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
    after_seq := head.seq;
    INSERT INTO litepost_bytes VALUES (head.seq, head.bytes, sizes);
    PERFORM set_config('litepost.moving', 'on', true);
    WITH taken AS (DELETE FROM litepost_outbox WHERE ctid = ANY (tids) RETURNING *)
    INSERT INTO litepost_log_data
      SELECT after_seq + row_number() OVER (ORDER BY arrival), id, topic, nullif(key, ''), type,
        CASE WHEN is_binary THEN payload::bytea ELSE convert_to(payload, 'UTF8') END, is_binary IS TRUE, headers, version,
        dedup_key, source, litepost_millis(created_at), CASE WHEN deliver_after > 0 THEN litepost_millis(deliver_after) END,
        CASE WHEN expires_at > 0 THEN litepost_millis(expires_at) END, only_for
      FROM taken;
    GET DIAGNOSTICS appended = ROW_COUNT;
    IF appended <> moved THEN
      RAISE 'litepost: rows were removed from litepost_outbox while they were moved' USING ERRCODE = '40001';
    END IF;
    PERFORM set_config('litepost.moving', '', true);
    -- width_bucket is a binary search.
    UPDATE litepost_relay_scheduled SET seq = after_seq + width_bucket(arrival, arrivals)
      WHERE arrival BETWEEN arrivals[1] AND last_arrival AND arrivals[width_bucket(arrival, arrivals)] = arrival;
  END IF;
  -- A snapshot does not list its own transaction, which may still enqueue.
  UPDATE litepost_head SET seq = seq + moved, bytes = bytes + coalesce(sizes[moved], 0),
    backlog = more, hint_mark = mark, hint_from = pg_snapshot_xmax(seen),
    hint_after = CASE WHEN more THEN last_arrival ELSE greatest(last_arrival, head.hint_after) END,
    hint_open = ARRAY(SELECT x FROM (SELECT pg_snapshot_xip(seen) UNION SELECT pg_current_xact_id()) running (x)
      WHERE x < pg_snapshot_xmax(seen))
    WHERE one;
END $$;

-- The trigger of litepost_relay_cancel. The INSERT counts one row if it has cancelled anything, and none otherwise.
CREATE OR REPLACE FUNCTION litepost_cancel() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET enable_seqscan = off SET jit = off AS $$
DECLARE
  wanted_id text COLLATE "C" := NEW.id;
  wanted_key bytea;
  event record;
  has_cancelled boolean := false;
BEGIN
  IF TG_TABLE_SCHEMA IS DISTINCT FROM current_schema() THEN
    RAISE 'litepost: the schema was renamed or copied; run litepost migrate' USING ERRCODE = '55000';
  END IF;
  wanted_key := litepost_dedup_digest(NEW.topic, NEW.dedup_key);
  IF (NEW.id <> '' AND NEW.topic IS NULL AND NEW.dedup_key IS NULL
      OR NEW.id IS NULL AND NEW.topic <> '' AND NEW.dedup_key <> '') IS NOT TRUE THEN
    RAISE 'litepost: a cancellation needs either an id, or a topic and a dedup_key' USING ERRCODE = '23L11';
  END IF;
  IF EXISTS (SELECT FROM litepost_cursor WHERE owner IS NOT NULL AND holder LIKE '%"version":"0.1.0"%') THEN
    RAISE 'litepost: an older relay holds a lane and would ignore a cancellation; replace it with a current one' USING ERRCODE = '55000';
  END IF;
  -- Transactions that reschedule one key take turns, and each finds the event of the one before.
  PERFORM FROM litepost_dedup
    WHERE digest = ANY (ARRAY(SELECT dedup_digest FROM litepost_relay_scheduled WHERE id = wanted_id) || wanted_key) FOR UPDATE;
  -- This lock stops litepost_claim until the transaction has ended, but not the sequencer.
  FOR event IN SELECT * FROM litepost_relay_scheduled s
    WHERE (id = wanted_id OR dedup_digest = wanted_key) AND deliver_after > litepost_now()
      AND (SELECT true FROM litepost_relay_cancelled c WHERE c.arrival = s.arrival) IS NULL
    ORDER BY arrival + 0 FOR KEY SHARE
  LOOP
    INSERT INTO litepost_relay_cancelled VALUES (event.arrival, litepost_now()) ON CONFLICT DO NOTHING;
    CONTINUE WHEN NOT FOUND;
    has_cancelled := true;
    UPDATE litepost_dedup SET times = array_remove(times, event.created_at) WHERE digest = event.dedup_digest;
  END LOOP;
  IF has_cancelled THEN
    RETURN NEW;
  END IF;
  RETURN NULL;
END $$;

-- The previous release reports version 0.1.0, and checks the format only at its start. If it is running, it keeps its lanes and
-- gets no other.
CREATE OR REPLACE FUNCTION litepost_refuse_relay() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  RAISE 'litepost: this relay is older than the database; upgrade it' USING ERRCODE = '55000';
END $$;

-- Makes later cancellations of these events fail, except for those that `recipient` skips. Returns the positions of those that
-- are cancelled, or NULL while a transaction that has cancelled one of them is open.
CREATE OR REPLACE FUNCTION litepost_claim(recipient text, seqs bigint[]) RETURNS bigint[] LANGUAGE plpgsql
SET enable_seqscan = off SET jit = off AS $$
DECLARE
  locked bigint[] := ARRAY(SELECT arrival FROM litepost_relay_scheduled WHERE seq = ANY (seqs) FOR UPDATE SKIP LOCKED);
  cancelled bigint[] := ARRAY(SELECT arrival FROM litepost_relay_cancelled WHERE arrival = ANY (locked));
BEGIN
  IF cardinality(locked) < (SELECT count(*) FROM litepost_relay_scheduled WHERE seq = ANY (seqs)) THEN
    RETURN NULL;
  END IF;
  DELETE FROM litepost_relay_scheduled s WHERE arrival = ANY (locked) AND arrival <> ALL (cancelled)
    AND NOT EXISTS (SELECT FROM litepost_skip k WHERE k.destination = recipient AND k.seq = s.seq);
  RETURN ARRAY(SELECT seq FROM litepost_relay_scheduled WHERE arrival = ANY (cancelled) ORDER BY seq + 0);
END $$;

-- Deletes the records of events that pruning has just deleted from the log or from litepost_aside. It waits for no producer.
CREATE OR REPLACE FUNCTION litepost_forget_scheduled() RETURNS trigger LANGUAGE plpgsql
SET enable_seqscan = off SET jit = off AS $$
DECLARE
  first_seq bigint;
  last_seq bigint;
  gone bigint[];
  cancellations bigint;
BEGIN
  IF TG_TABLE_NAME = 'litepost_head' THEN
    SELECT OLD.pruned + 1, NEW.pruned INTO first_seq, last_seq;
  ELSE
    SELECT OLD.seq, OLD.seq INTO first_seq, last_seq;
  END IF;
  gone := ARRAY(SELECT arrival FROM litepost_relay_scheduled s WHERE seq BETWEEN first_seq AND last_seq
    AND (SELECT true FROM litepost_aside a WHERE a.seq = s.seq) IS NULL FOR UPDATE SKIP LOCKED);
  DELETE FROM litepost_relay_scheduled WHERE arrival = ANY (gone);
  DELETE FROM litepost_relay_cancelled WHERE arrival = ANY (gone);
  GET DIAGNOSTICS cancellations = ROW_COUNT;
  INSERT INTO litepost_meta AS m (name, value) SELECT 'cancelled_pruned', cancellations::text WHERE cancellations > 0
    ON CONFLICT (name) DO UPDATE SET value = (m.value::bigint + cancellations)::text;
  RETURN NULL;
END $$;

-- Records the scheduled events that did not pass the guard of this migration: older ones, and those of an imported outbox.
CREATE OR REPLACE FUNCTION litepost_record_scheduled() RETURNS void LANGUAGE sql AS $$
  INSERT INTO litepost_relay_scheduled (arrival, seq, id, dedup_digest, created_at, deliver_after)
    SELECT arrival, seq, id, litepost_dedup_digest(topic, dedup_key), litepost_millis(created_at), litepost_millis(deliver_after)
    FROM (SELECT arrival, NULL::bigint AS seq, id, topic, dedup_key, created_at, deliver_after FROM litepost_outbox
      UNION ALL SELECT -seq, seq, id, topic, dedup_key, created_at, deliver_after FROM litepost_log
      UNION ALL SELECT -seq, seq, id, topic, dedup_key, created_at, deliver_after FROM litepost_aside) stored
    WHERE deliver_after > 0 AND (litepost_millis(deliver_after) > (SELECT litepost_now())
      OR EXISTS (SELECT FROM litepost_relay_cancelled c WHERE c.arrival = stored.arrival))
    ON CONFLICT DO NOTHING
$$;

DO $$
DECLARE
  item record;
BEGIN
  FOR item IN SELECT oid::regprocedure AS name, prosecdef FROM pg_proc
    WHERE pronamespace = (SELECT oid FROM pg_namespace WHERE nspname = current_schema())
      AND proname IN ('litepost_guard', 'litepost_revoke_credit', 'litepost_enqueue', 'litepost_extend', 'litepost_reclaim',
        'litepost_append', 'litepost_move', 'litepost_sequence', 'litepost_pending', 'litepost_mark', 'litepost_cancel',
        'litepost_forget_scheduled')
  LOOP
    EXECUTE format('ALTER FUNCTION %s SET search_path = %I, pg_temp', item.name, current_schema());
    IF item.prosecdef THEN
      EXECUTE format('REVOKE ALL ON FUNCTION %s FROM PUBLIC', item.name);
    END IF;
  END LOOP;
  FOR item IN SELECT * FROM (VALUES
    ('litepost_relay_cancel_insert', 'litepost_relay_cancel', 'INSTEAD OF INSERT', 'ROW', 'litepost_cancel'),
    ('litepost_cursor_acquire', 'litepost_cursor', 'BEFORE UPDATE OF holder',
      'ROW WHEN (NEW.owner IS NOT NULL AND NEW.holder LIKE ''%"version":"0.1.0"%'')', 'litepost_refuse_relay'),
    ('litepost_head_prune', 'litepost_head', 'AFTER UPDATE OF pruned', 'ROW', 'litepost_forget_scheduled'),
    ('litepost_aside_prune', 'litepost_aside', 'AFTER DELETE', 'ROW WHEN (OLD.deliver_after > 0)', 'litepost_forget_scheduled')
  ) t (name, target, event, level, action)
  LOOP
    IF NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = item.target::regclass AND tgname = item.name) THEN
      EXECUTE format('CREATE TRIGGER %I %s ON %I FOR EACH %s EXECUTE FUNCTION %I()',
        item.name, item.event, item.target, item.level, item.action);
    ELSIF EXISTS (SELECT FROM pg_trigger WHERE tgrelid = item.target::regclass AND tgname = item.name AND tgenabled = 'D') THEN
      EXECUTE format('ALTER TABLE %I ENABLE TRIGGER %I', item.target, item.name);
    END IF;
  END LOOP;
END $$;

DO $$
BEGIN
  IF (SELECT max(version) FROM litepost_schema) = 1 THEN
    PERFORM litepost_record_scheduled();
    DELETE FROM litepost_meta WHERE name = 'min_producer_version_2';
    INSERT INTO litepost_meta (name, value) VALUES ('min_producer_version_2', '1');
    INSERT INTO litepost_schema (version, applied_at, applied_by) VALUES (2, litepost_now(), current_user);
  END IF;
END $$;
-- Tracked jobs: objects that are added beside format 2, and change none of its own. Running it again repairs it.

-- Producers and relays lock these tables in different orders, so this gives way before a deadlock is detected.
DO $$
DECLARE
  callers text := current_setting('lock_timeout');
BEGIN
  FOR attempt IN 1 .. 30 LOOP
    BEGIN
      PERFORM set_config('lock_timeout', '300ms', true);
      LOCK TABLE litepost_dead, litepost_aside, litepost_log_data, litepost_relay_cancelled, litepost_outbox IN SHARE ROW EXCLUSIVE MODE;
      EXIT;
    EXCEPTION WHEN lock_not_available THEN
      IF attempt = 30 THEN
        RAISE 'litepost: a long transaction is writing to the outbox; migrate after it has ended' USING ERRCODE = '55P03';
      END IF;
      PERFORM pg_sleep(0.2);
    END;
  END LOOP;
  PERFORM set_config('lock_timeout', callers, true);
END $$;

-- Only tracked events have entries. The limit on the id keeps an entry within a page.
CREATE INDEX IF NOT EXISTS litepost_relay_job_outbox ON litepost_outbox (id)
  WHERE strpos(headers, '"litepost-track":') > 0 AND octet_length(id) <= 200;
CREATE INDEX IF NOT EXISTS litepost_relay_job_log ON litepost_log_data (id)
  WHERE strpos(headers, '"litepost-track":') > 0 AND octet_length(id) <= 200;
CREATE INDEX IF NOT EXISTS litepost_relay_job_aside ON litepost_aside (id)
  WHERE strpos(headers, '"litepost-track":') > 0 AND octet_length(id) <= 200;

-- A tracked job gets its row when it starts, is cancelled or dies. Until then, its stored event means that it waits.
CREATE TABLE IF NOT EXISTS litepost_relay_job (
  id         text COLLATE "C" PRIMARY KEY,
  state      text COLLATE "C" NOT NULL,        -- waiting, running, retrying, done, dead or cancelled
  attempt    bigint NOT NULL DEFAULT 0,
  progress   text,                             -- JSON
  result     text,                             -- JSON
  reason     text COLLATE "C",                 -- as in litepost_dead
  error      text,
  stopping   bigint NOT NULL DEFAULT 0,
  sink       text COLLATE "C",                 -- the destination that has last written the row
  updated_at bigint NOT NULL
) WITH (fillfactor = 70);

-- The stored events of tracked jobs. A statement has one snapshot, so it finds an event that the sequencer or pruning is moving.
CREATE OR REPLACE VIEW litepost_relay_job_event AS
  SELECT id, litepost_millis(created_at) AS created_at, litepost_millis(deliver_after) AS deliver_after FROM (
    SELECT id, created_at, deliver_after, headers FROM litepost_outbox
    UNION ALL SELECT id, created_at, deliver_after, headers FROM litepost_log
    UNION ALL SELECT id, created_at, deliver_after, headers FROM litepost_aside) stored
  WHERE strpos(headers, '"litepost-track":') > 0 AND octet_length(id) <= 200;

-- What producers insert into. It has no rows.
CREATE OR REPLACE VIEW litepost_relay_job_cancel AS SELECT NULL::text AS id, NULL::boolean AS stop WHERE false;

-- The trigger of litepost_relay_job_cancel. The INSERT counts one row if it has cancelled the job or asked it to stop. Otherwise
-- it counts none, and locks no row.
CREATE OR REPLACE FUNCTION litepost_cancel_job() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET enable_seqscan = off SET jit = off AS $$
DECLARE
  wanted_id text COLLATE "C" := NEW.id;
BEGIN
  IF TG_TABLE_SCHEMA IS DISTINCT FROM current_schema() THEN
    RAISE 'litepost: the schema was renamed or copied; run litepost migrate' USING ERRCODE = '55000';
  END IF;
  IF NOT EXISTS (SELECT FROM litepost_relay_job_event WHERE id = wanted_id) THEN
    RETURN NULL;
  END IF;
  INSERT INTO litepost_relay_job (id, state, updated_at) VALUES (wanted_id, 'cancelled', litepost_now()) ON CONFLICT DO NOTHING;
  IF NOT FOUND THEN
    UPDATE litepost_relay_job
      SET state = CASE state WHEN 'running' THEN state ELSE 'cancelled' END, stopping = (state = 'running')::integer,
        updated_at = litepost_now()
      WHERE id = wanted_id AND (state IN ('waiting', 'retrying') OR state = 'running' AND NEW.stop AND stopping = 0);
  END IF;
  IF FOUND THEN
    RETURN NEW;
  END IF;
  RETURN NULL;
END $$;

-- A scheduled job can also be cancelled through litepost_relay_cancel, for example by its dedup_key.
CREATE OR REPLACE FUNCTION litepost_cancel_scheduled_job() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  INSERT INTO litepost_relay_job_cancel (id) SELECT id FROM litepost_relay_scheduled WHERE arrival = NEW.arrival;
  RETURN NULL;
END $$;

-- A dead job follows its dead letter: it waits again after a replay, and changes its sink in a rename.
CREATE OR REPLACE FUNCTION litepost_update_dead_job() RETURNS trigger LANGUAGE plpgsql SET enable_seqscan = off AS $$
BEGIN
  IF OLD.replayed_at IS NULL AND NEW.replayed_at IS NOT NULL THEN
    UPDATE litepost_relay_job SET state = 'waiting', reason = NULL, updated_at = NEW.replayed_at
      WHERE id = NEW.id AND state = 'dead' AND sink = OLD.destination;
  ELSE
    UPDATE litepost_relay_job SET sink = NEW.destination WHERE id = NEW.id AND state = 'dead' AND sink = OLD.destination;
  END IF;
  RETURN NULL;
END $$;

DO $$
DECLARE
  item record;
BEGIN
  FOR item IN SELECT unnest(ARRAY['litepost_cancel_job', 'litepost_cancel_scheduled_job', 'litepost_update_dead_job']) AS name LOOP
    EXECUTE format('ALTER FUNCTION %I() SET search_path = %I, pg_temp', item.name, current_schema());
  END LOOP;
  REVOKE ALL ON FUNCTION litepost_cancel_job() FROM PUBLIC;
  FOR item IN SELECT * FROM (VALUES
    ('litepost_relay_job_cancel_insert', 'litepost_relay_job_cancel', 'INSTEAD OF INSERT', 'ROW', 'litepost_cancel_job'),
    ('litepost_relay_job_cancelled', 'litepost_relay_cancelled', 'AFTER INSERT', 'ROW', 'litepost_cancel_scheduled_job'),
    ('litepost_relay_job_dead', 'litepost_dead', 'AFTER UPDATE OF replayed_at, destination',
      'ROW WHEN (strpos(NEW.headers, ''"litepost-track":'') > 0)', 'litepost_update_dead_job')
  ) t (name, target, event, level, action)
  LOOP
    IF NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = item.target::regclass AND tgname = item.name) THEN
      EXECUTE format('CREATE TRIGGER %I %s ON %I FOR EACH %s EXECUTE FUNCTION %I()',
        item.name, item.event, item.target, item.level, item.action);
    ELSIF EXISTS (SELECT FROM pg_trigger WHERE tgrelid = item.target::regclass AND tgname = item.name AND tgenabled = 'D') THEN
      EXECUTE format('ALTER TABLE %I ENABLE TRIGGER %I', item.target, item.name);
    END IF;
  END LOOP;
  -- Running relays need on the new objects what they have on the delivery state. Whoever may cancel events may cancel jobs.
  FOR item IN SELECT privilege_type, objects, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC') AS grantee
    FROM (VALUES ('litepost_blocked'::regclass, 'litepost_relay_job, litepost_relay_job_event, litepost_relay_job_cancel'),
      ('litepost_relay_cancel', 'litepost_relay_job_cancel')) t (model, objects)
      JOIN pg_class ON oid = model, aclexplode(coalesce(relacl, acldefault('r', relowner)))
  LOOP
    EXECUTE format('GRANT %s ON %s TO %s', item.privilege_type, item.objects, item.grantee);
  END LOOP;
END $$;
