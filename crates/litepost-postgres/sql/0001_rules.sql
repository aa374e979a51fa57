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
