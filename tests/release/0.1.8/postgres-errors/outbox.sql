--
-- PostgreSQL database dump
--


-- Dumped from database version 15.20 (Debian 15.20-0+deb12u1)
-- Dumped by pg_dump version 15.20 (Debian 15.20-0+deb12u1)

SET statement_timeout = 0;
SET lock_timeout = 0;
SET idle_in_transaction_session_timeout = 0;
SET client_encoding = 'UTF8';
SET standard_conforming_strings = on;
SELECT pg_catalog.set_config('search_path', '', false);
SET check_function_bodies = false;
SET xmloption = content;
SET client_min_messages = warning;
SET row_security = off;

--
-- Name: public; Type: SCHEMA; Schema: -; Owner: -
--

-- *not* creating schema, since initdb creates it


--
-- Name: SCHEMA public; Type: COMMENT; Schema: -; Owner: -
--

COMMENT ON SCHEMA public IS '';


--
-- Name: litepost_new_id(); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_new_id() RETURNS text
    LANGUAGE plpgsql
    AS $$
BEGIN
  RETURN overlay(lpad(to_hex((date_part('epoch', clock_timestamp()) * 1000)::bigint), 12, '0') PLACING '-' FROM 9 FOR 0)
    || '-7' || substr(gen_random_uuid()::text, 16);
END $$;


--
-- Name: litepost_now(); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_now() RETURNS bigint
    LANGUAGE plpgsql
    AS $$
BEGIN
  RETURN (date_part('epoch', clock_timestamp()) * 1000)::bigint;
END $$;


SET default_tablespace = '';

SET default_table_access_method = heap;

--
-- Name: litepost_outbox; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_outbox (
    id text DEFAULT public.litepost_new_id() NOT NULL COLLATE pg_catalog."C",
    topic text NOT NULL COLLATE pg_catalog."C",
    key text COLLATE pg_catalog."C",
    type text DEFAULT ''::text NOT NULL COLLATE pg_catalog."C",
    payload text NOT NULL COLLATE pg_catalog."C",
    is_binary boolean,
    headers text COLLATE pg_catalog."C",
    version bigint,
    next_version boolean,
    dedup_key text COLLATE pg_catalog."C",
    source text COLLATE pg_catalog."C",
    created_at bigint DEFAULT public.litepost_now() NOT NULL,
    deliver_after bigint,
    expires_at bigint,
    only_for text COLLATE pg_catalog."C",
    arrival bigint NOT NULL,
    xact xid8 DEFAULT pg_current_xact_id() NOT NULL,
    bytes bigint DEFAULT 0 NOT NULL
)
WITH (autovacuum_vacuum_scale_factor='0', autovacuum_vacuum_threshold='10000', autovacuum_vacuum_cost_delay='0', vacuum_truncate='false', toast.vacuum_truncate='false');


--
-- Name: litepost_accept(public.litepost_outbox); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_accept(event public.litepost_outbox) RETURNS public.litepost_outbox
    LANGUAGE plpgsql
    AS $$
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


--
-- Name: litepost_admit(bigint); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_admit(size bigint) RETURNS void
    LANGUAGE plpgsql
    AS $$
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


--
-- Name: litepost_advance(bigint[]); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_advance(sizes bigint[]) RETURNS bigint
    LANGUAGE plpgsql
    AS $$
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


--
-- Name: litepost_append(text, text, text, text, bytea, boolean, text, bigint, text, text, bigint, bigint, bigint, text); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_append(id text, topic text, key text, type text, payload bytea, is_binary boolean, headers text, version bigint, dedup_key text, source text, created_at bigint, deliver_after bigint, expires_at bigint, only_for text) RETURNS bigint
    LANGUAGE plpgsql
    SET search_path TO 'public', 'pg_temp'
    AS $$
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


--
-- Name: litepost_bytes_upto(bigint); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_bytes_upto(upto bigint) RETURNS bigint
    LANGUAGE sql STABLE
    AS $$
  SELECT coalesce(
    (SELECT base + coalesce(totals[least(upto - after_seq, cardinality(totals))], 0) FROM litepost_bytes
      WHERE after_seq <= upto ORDER BY after_seq DESC LIMIT 1),
    (SELECT base FROM litepost_bytes ORDER BY after_seq LIMIT 1), 0)
$$;


--
-- Name: litepost_cancel(); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_cancel() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET enable_seqscan TO 'off'
    SET jit TO 'off'
    SET search_path TO 'public', 'pg_temp'
    AS $$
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


--
-- Name: litepost_check(public.litepost_outbox, bigint, bigint); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_check(event public.litepost_outbox, payload_bytes bigint, header_bytes bigint) RETURNS void
    LANGUAGE plpgsql
    AS $$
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


--
-- Name: litepost_claim(text, bigint[]); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_claim(recipient text, seqs bigint[]) RETURNS bigint[]
    LANGUAGE plpgsql
    SET enable_seqscan TO 'off'
    SET jit TO 'off'
    AS $$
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


--
-- Name: litepost_dedup_digest(text, text); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_dedup_digest(topic text, dedup_key text) RETURNS bytea
    LANGUAGE sql STABLE
    AS $$
  SELECT sha256(convert_to(topic, 'UTF8') || decode('00', 'hex') || convert_to(nullif(dedup_key, ''), 'UTF8'))
$$;


--
-- Name: litepost_disown(text); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_disown(seen_history text) RETURNS void
    LANGUAGE sql
    AS $$
  INSERT INTO litepost_meta (name, value) SELECT 'file_mark', 'rolled back' FROM litepost_identity()
    WHERE history = seen_history AND NOT is_copy
    ON CONFLICT (name) DO UPDATE SET value = excluded.value
$$;


--
-- Name: litepost_enqueue(text, bytea, boolean, text, text, text, bigint, boolean, text, text, bigint, bigint, text, bigint); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_enqueue(topic text, payload bytea, is_binary boolean, key text DEFAULT NULL::text, type text DEFAULT NULL::text, headers text DEFAULT NULL::text, version bigint DEFAULT NULL::bigint, next_version boolean DEFAULT NULL::boolean, dedup_key text DEFAULT NULL::text, source text DEFAULT NULL::text, deliver_after bigint DEFAULT NULL::bigint, expires_at bigint DEFAULT NULL::bigint, id text DEFAULT NULL::text, created_at bigint DEFAULT NULL::bigint, OUT event_id text, OUT event_version bigint, OUT duplicate boolean) RETURNS record
    LANGUAGE plpgsql
    SET search_path TO 'public', 'pg_temp'
    AS $$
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


--
-- Name: litepost_extend(bigint); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_extend(needed bigint) RETURNS void
    LANGUAGE plpgsql SECURITY DEFINER
    SET lock_timeout TO '200ms'
    SET search_path TO 'public', 'pg_temp'
    AS $$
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


--
-- Name: litepost_forget_scheduled(); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_forget_scheduled() RETURNS trigger
    LANGUAGE plpgsql
    SET enable_seqscan TO 'off'
    SET jit TO 'off'
    SET search_path TO 'public', 'pg_temp'
    AS $$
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


--
-- Name: litepost_guard(); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_guard() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'public', 'pg_temp'
    AS $$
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


--
-- Name: litepost_has_arrivals(xid8, xid8[]); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_has_arrivals(hint_from xid8, hint_open xid8[]) RETURNS boolean
    LANGUAGE plpgsql
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET jit TO 'off'
    AS $$
BEGIN
  RETURN EXISTS (SELECT FROM litepost_outbox WHERE xact >= hint_from AND xact < pg_snapshot_xmax(pg_current_snapshot()))
    OR EXISTS (SELECT FROM litepost_outbox
      WHERE xact = ANY (ARRAY(SELECT x FROM unnest(hint_open) x WHERE pg_visible_in_snapshot(x, pg_current_snapshot()))));
END $$;


--
-- Name: litepost_identity(); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_identity(OUT mark text, OUT history text, OUT is_copy boolean) RETURNS record
    LANGUAGE plpgsql
    AS $$
BEGIN
  mark := litepost_mark();
  history := concat(mark, '/', (SELECT value FROM litepost_meta WHERE name = 'incarnation'));
  is_copy := coalesce((SELECT value <> mark FROM litepost_meta WHERE name = 'file_mark'), pg_is_in_recovery());
END $$;


--
-- Name: litepost_is_binary(text); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_is_binary(payload text) RETURNS boolean
    LANGUAGE plpgsql
    AS $_$
BEGIN
  IF starts_with(payload, E'\\x') THEN
    RETURN octet_length(payload) % 2 = 0 AND substr(payload, 3) !~ '[^0-9a-f]';
  ELSIF current_setting('bytea_output') = 'escape' AND payload ~ E'^(?:[ -[\\]-~\\x01-\\x1f\\x7f]|\\\\\\\\|\\\\[0-3][0-7][0-7])*$' THEN
    RAISE 'litepost: with bytea_output = escape, this payload could be text or binary; set is_binary'
      USING ERRCODE = '23L02';
  END IF;
  RETURN false;
END $_$;


--
-- Name: litepost_look(bigint); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_look(at_seq bigint, OUT newest bigint, OUT history text, OUT is_copy boolean, OUT wishes text, OUT event_id text) RETURNS record
    LANGUAGE plpgsql
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET jit TO 'off'
    AS $$
BEGIN
  SELECT h.seq, i.history, i.is_copy, (SELECT string_agg(w::text, '') FROM litepost_wanted w)
    INTO STRICT newest, history, is_copy, wishes FROM litepost_head h, litepost_identity() i WHERE h.one;
  IF at_seq IS NOT NULL THEN
    SELECT id INTO event_id FROM litepost_log_data WHERE seq = at_seq;
  END IF;
END $$;


--
-- Name: litepost_mark(); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_mark() RETURNS text
    LANGUAGE plpgsql
    SET search_path TO 'public', 'pg_temp'
    AS $$
BEGIN
  RETURN concat_ws('/', 'started',
    CASE WHEN pg_is_in_recovery() THEN 'standby' ELSE (date_part('epoch', pg_postmaster_start_time()) * 1000000)::bigint::text END,
    (SELECT oid FROM pg_database WHERE datname = current_database()), 'litepost_outbox'::regclass::oid);
END $$;


--
-- Name: litepost_millis(bigint); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_millis(bigint) RETURNS bigint
    LANGUAGE sql IMMUTABLE
    AS $_$
  SELECT CASE WHEN $1 BETWEEN 1000000000 AND 99999999999 THEN $1 * 1000
    WHEN $1 BETWEEN 1200000000000000 AND 3999999999999999 THEN $1 / 1000
    WHEN $1 BETWEEN 1200000000000000000 AND 3999999999999999999 THEN $1 / 1000000
    ELSE $1 END
$_$;


--
-- Name: litepost_move(bigint, bigint); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_move(max_events bigint, max_bytes bigint, OUT moved bigint, OUT more boolean) RETURNS record
    LANGUAGE plpgsql
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET search_path TO 'public', 'pg_temp'
    AS $$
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


--
-- Name: litepost_partitions(); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_partitions(OUT part regclass, OUT first_seq bigint, OUT last_seq bigint) RETURNS SETOF record
    LANGUAGE sql STABLE
    AS $_$
  SELECT c.oid::regclass, bounds[1]::bigint, bounds[2]::bigint
  FROM pg_inherits i JOIN pg_class c ON c.oid = i.inhrelid, regexp_match(c.relname, '^litepost_log_([0-9]+)_([0-9]+)$') bounds
  WHERE i.inhparent = 'litepost_log_data'::regclass AND bounds IS NOT NULL
$_$;


--
-- Name: litepost_pending(); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_pending(OUT events bigint, OUT bytes bigint) RETURNS record
    LANGUAGE sql STABLE
    SET search_path TO 'public', 'pg_temp'
    AS $$
  SELECT h.seq - c.acked + i.events, h.bytes - litepost_bytes_upto(c.acked) + i.bytes
  FROM litepost_head h,
    LATERAL (SELECT coalesce(min(acked), h.pruned) AS acked FROM litepost_cursor) c,
    (SELECT count(*) AS events, coalesce(sum(o.bytes), 0)::bigint AS bytes FROM litepost_outbox o) i
  WHERE h.one
$$;


--
-- Name: litepost_reclaim(bigint); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_reclaim(upto bigint) RETURNS bigint
    LANGUAGE plpgsql SECURITY DEFINER
    SET enable_seqscan TO 'off'
    SET jit TO 'off'
    SET search_path TO 'public', 'pg_temp'
    AS $$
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


--
-- Name: litepost_record_scheduled(); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_record_scheduled() RETURNS void
    LANGUAGE sql
    AS $$
  INSERT INTO litepost_relay_scheduled (arrival, seq, id, dedup_digest, created_at, deliver_after)
    SELECT arrival, seq, id, litepost_dedup_digest(topic, dedup_key), litepost_millis(created_at), litepost_millis(deliver_after)
    FROM (SELECT arrival, NULL::bigint AS seq, id, topic, dedup_key, created_at, deliver_after FROM litepost_outbox
      UNION ALL SELECT -seq, seq, id, topic, dedup_key, created_at, deliver_after FROM litepost_log
      UNION ALL SELECT -seq, seq, id, topic, dedup_key, created_at, deliver_after FROM litepost_aside) stored
    WHERE deliver_after > 0 AND (litepost_millis(deliver_after) > (SELECT litepost_now())
      OR EXISTS (SELECT FROM litepost_relay_cancelled c WHERE c.arrival = stored.arrival))
    ON CONFLICT DO NOTHING
$$;


--
-- Name: litepost_refuse(); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_refuse() RETURNS trigger
    LANGUAGE plpgsql
    AS $$
BEGIN
  IF TG_OP = 'UPDATE' THEN
    RAISE 'litepost: events are immutable; write a new event instead' USING ERRCODE = '23L10';
  ELSIF TG_OP = 'DELETE' AND current_setting('litepost.moving', true) = 'on' THEN
    RETURN NULL;
  END IF;
  RAISE 'litepost: events cannot be deleted; the relay prunes them after delivery' USING ERRCODE = '23L10';
END $$;


--
-- Name: litepost_refuse_relay(); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_refuse_relay() RETURNS trigger
    LANGUAGE plpgsql
    AS $$
BEGIN
  RAISE 'litepost: this relay is older than the database; upgrade it' USING ERRCODE = '55000';
END $$;


--
-- Name: litepost_revoke_credit(); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_revoke_credit() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'public', 'pg_temp'
    AS $$
BEGIN
  PERFORM setval('litepost_credit', 0);
  RETURN NULL;
END $$;


--
-- Name: litepost_schedule(public.litepost_outbox); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_schedule(event public.litepost_outbox) RETURNS public.litepost_outbox
    LANGUAGE plpgsql
    AS $$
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


--
-- Name: litepost_sequence(bigint, text, bigint, bigint, bigint, bigint, text); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_sequence(held bigint, who text, lease_ms bigint, max_events bigint, max_bytes bigint, seen_seq bigint DEFAULT NULL::bigint, seen_history text DEFAULT NULL::text, OUT newest bigint, OUT token bigint, OUT more boolean, OUT history text, OUT is_copy boolean) RETURNS record
    LANGUAGE plpgsql
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET jit TO 'off'
    SET search_path TO 'public', 'pg_temp'
    AS $$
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


--
-- Name: litepost_setting(text, bigint); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_setting(setting text, fallback bigint) RETURNS bigint
    LANGUAGE plpgsql STABLE
    AS $$
BEGIN
  RETURN coalesce((SELECT value::bigint FROM litepost_meta WHERE name = setting), fallback);
END $$;


--
-- Name: litepost_take_dedup_key(text, text, bigint); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_take_dedup_key(topic text, dedup_key text, created_at bigint) RETURNS boolean
    LANGUAGE plpgsql
    AS $$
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


--
-- Name: litepost_take_version(public.litepost_outbox); Type: FUNCTION; Schema: public; Owner: -
--

CREATE FUNCTION public.litepost_take_version(event public.litepost_outbox) RETURNS bigint
    LANGUAGE plpgsql
    AS $$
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


--
-- Name: litepost_arrival; Type: SEQUENCE; Schema: public; Owner: -
--

ALTER TABLE public.litepost_outbox ALTER COLUMN arrival ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME public.litepost_arrival
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);


--
-- Name: litepost_aside; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_aside (
    seq bigint NOT NULL,
    id text NOT NULL COLLATE pg_catalog."C",
    topic text NOT NULL COLLATE pg_catalog."C",
    key text COLLATE pg_catalog."C",
    type text NOT NULL COLLATE pg_catalog."C",
    payload bytea NOT NULL,
    is_binary boolean NOT NULL,
    headers text COLLATE pg_catalog."C",
    version bigint,
    dedup_key text COLLATE pg_catalog."C",
    source text COLLATE pg_catalog."C",
    created_at bigint NOT NULL,
    deliver_after bigint,
    expires_at bigint,
    only_for text COLLATE pg_catalog."C"
);


--
-- Name: litepost_audit; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_audit (
    audit_id bigint NOT NULL,
    at bigint NOT NULL,
    actor text NOT NULL COLLATE pg_catalog."C",
    action text NOT NULL COLLATE pg_catalog."C",
    destination text COLLATE pg_catalog."C",
    reason text COLLATE pg_catalog."C",
    detail text NOT NULL COLLATE pg_catalog."C"
);


--
-- Name: litepost_audit_audit_id_seq; Type: SEQUENCE; Schema: public; Owner: -
--

ALTER TABLE public.litepost_audit ALTER COLUMN audit_id ADD GENERATED BY DEFAULT AS IDENTITY (
    SEQUENCE NAME public.litepost_audit_audit_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);


--
-- Name: litepost_blocked; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_blocked (
    destination text NOT NULL COLLATE pg_catalog."C",
    lane bigint NOT NULL,
    line_kind text NOT NULL COLLATE pg_catalog."C",
    line text NOT NULL COLLATE pg_catalog."C",
    first_seq bigint NOT NULL,
    waiting bigint NOT NULL,
    state text NOT NULL COLLATE pg_catalog."C",
    attempts bigint NOT NULL,
    error_code text COLLATE pg_catalog."C",
    error text COLLATE pg_catalog."C",
    blocked_at bigint NOT NULL,
    next_attempt bigint NOT NULL
)
WITH (fillfactor='50', autovacuum_vacuum_scale_factor='0', autovacuum_vacuum_threshold='1000', vacuum_truncate='false');


--
-- Name: litepost_bytes; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_bytes (
    after_seq bigint NOT NULL,
    base bigint NOT NULL,
    totals bigint[] NOT NULL
);


--
-- Name: litepost_credit; Type: SEQUENCE; Schema: public; Owner: -
--

CREATE SEQUENCE public.litepost_credit
    START WITH -1
    INCREMENT BY -1
    NO MINVALUE
    MAXVALUE 9223372036854775807
    CACHE 1;


--
-- Name: litepost_cursor; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_cursor (
    destination text NOT NULL COLLATE pg_catalog."C",
    lane bigint NOT NULL,
    lanes bigint NOT NULL,
    start_after bigint NOT NULL,
    acked bigint NOT NULL,
    acked_above text DEFAULT ''::text NOT NULL COLLATE pg_catalog."C",
    delivered bigint DEFAULT 0 NOT NULL,
    dead bigint DEFAULT 0 NOT NULL,
    expired bigint DEFAULT 0 NOT NULL,
    skipped bigint DEFAULT 0 NOT NULL,
    unrouted bigint DEFAULT 0 NOT NULL,
    adjusted bigint DEFAULT 0 NOT NULL,
    purged bigint DEFAULT 0 NOT NULL,
    updated_at bigint NOT NULL,
    owner text COLLATE pg_catalog."C",
    holder text COLLATE pg_catalog."C",
    token bigint DEFAULT 0 NOT NULL,
    beat bigint DEFAULT 0 NOT NULL,
    lease_ms bigint DEFAULT 0 NOT NULL,
    renewed_at bigint,
    ledger bigint DEFAULT 0 NOT NULL,
    ordering text DEFAULT 'key'::text NOT NULL COLLATE pg_catalog."C",
    priority text DEFAULT ''::text NOT NULL COLLATE pg_catalog."C",
    generation bigint DEFAULT 0 NOT NULL,
    reached bigint DEFAULT 0 NOT NULL,
    state text DEFAULT 'closed'::text NOT NULL COLLATE pg_catalog."C",
    state_error text COLLATE pg_catalog."C",
    state_since bigint
)
WITH (fillfactor='50', autovacuum_vacuum_scale_factor='0', autovacuum_vacuum_threshold='1000', vacuum_truncate='false');


--
-- Name: litepost_dead; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_dead (
    dead_id bigint NOT NULL,
    destination text NOT NULL COLLATE pg_catalog."C",
    lane bigint NOT NULL,
    reason text NOT NULL COLLATE pg_catalog."C",
    attempts bigint NOT NULL,
    error_code text COLLATE pg_catalog."C",
    error text COLLATE pg_catalog."C",
    dead_at bigint NOT NULL,
    replayed_at bigint,
    replayed_as bigint,
    discarded_at bigint,
    seq bigint NOT NULL,
    id text NOT NULL COLLATE pg_catalog."C",
    topic text NOT NULL COLLATE pg_catalog."C",
    key text COLLATE pg_catalog."C",
    type text NOT NULL COLLATE pg_catalog."C",
    payload bytea NOT NULL,
    is_binary boolean NOT NULL,
    headers text COLLATE pg_catalog."C",
    version bigint,
    dedup_key text COLLATE pg_catalog."C",
    source text COLLATE pg_catalog."C",
    created_at bigint NOT NULL,
    deliver_after bigint,
    expires_at bigint
);


--
-- Name: litepost_dead_dead_id_seq; Type: SEQUENCE; Schema: public; Owner: -
--

ALTER TABLE public.litepost_dead ALTER COLUMN dead_id ADD GENERATED BY DEFAULT AS IDENTITY (
    SEQUENCE NAME public.litepost_dead_dead_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);


--
-- Name: litepost_dedup; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_dedup (
    digest bytea NOT NULL,
    times bigint[] NOT NULL,
    used_at bigint NOT NULL
);


--
-- Name: litepost_head; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_head (
    one boolean DEFAULT true NOT NULL,
    seq bigint DEFAULT 0 NOT NULL,
    pruned bigint DEFAULT 0 NOT NULL,
    bytes bigint DEFAULT 0 NOT NULL,
    capacity bigint DEFAULT 0 NOT NULL,
    token bigint DEFAULT 0 NOT NULL,
    holder text COLLATE pg_catalog."C",
    renewed_at bigint DEFAULT 0 NOT NULL,
    hint_mark text COLLATE pg_catalog."C",
    hint_after bigint,
    hint_from xid8,
    hint_open xid8[],
    backlog boolean DEFAULT false NOT NULL,
    CONSTRAINT litepost_head_one_check CHECK (one)
)
WITH (fillfactor='50', autovacuum_vacuum_scale_factor='0', vacuum_truncate='false', autovacuum_vacuum_threshold='5');


--
-- Name: litepost_hole; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_hole (
    first_seq bigint NOT NULL,
    last_seq bigint NOT NULL,
    accepted_at bigint NOT NULL,
    actor text NOT NULL COLLATE pg_catalog."C",
    reason text COLLATE pg_catalog."C"
);


--
-- Name: litepost_log_data; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_log_data (
    seq bigint NOT NULL,
    id text NOT NULL COLLATE pg_catalog."C",
    topic text NOT NULL COLLATE pg_catalog."C",
    key text COLLATE pg_catalog."C",
    type text NOT NULL COLLATE pg_catalog."C",
    payload bytea NOT NULL,
    is_binary boolean NOT NULL,
    headers text COLLATE pg_catalog."C",
    version bigint,
    dedup_key text COLLATE pg_catalog."C",
    source text COLLATE pg_catalog."C",
    created_at bigint NOT NULL,
    deliver_after bigint,
    expires_at bigint,
    only_for text COLLATE pg_catalog."C"
)
WITH (autovacuum_vacuum_scale_factor='0.02', autovacuum_vacuum_threshold='10000', autovacuum_vacuum_cost_delay='0', vacuum_truncate='false', toast.vacuum_truncate='false');


--
-- Name: litepost_log; Type: VIEW; Schema: public; Owner: -
--

CREATE VIEW public.litepost_log AS
 SELECT litepost_log_data.seq,
    litepost_log_data.id,
    litepost_log_data.topic,
    litepost_log_data.key,
    litepost_log_data.type,
    litepost_log_data.payload,
    litepost_log_data.is_binary,
    litepost_log_data.headers,
    litepost_log_data.version,
    litepost_log_data.dedup_key,
    litepost_log_data.source,
    litepost_log_data.created_at,
    litepost_log_data.deliver_after,
    litepost_log_data.expires_at,
    litepost_log_data.only_for
   FROM public.litepost_log_data
  WHERE (litepost_log_data.seq > ( SELECT litepost_head.pruned
           FROM public.litepost_head
          WHERE litepost_head.one));


--
-- Name: litepost_meta; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_meta (
    name text NOT NULL COLLATE pg_catalog."C",
    value text NOT NULL COLLATE pg_catalog."C"
);


--
-- Name: litepost_pause; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_pause (
    destination text NOT NULL COLLATE pg_catalog."C",
    kind text NOT NULL COLLATE pg_catalog."C",
    name text NOT NULL COLLATE pg_catalog."C",
    paused_at bigint NOT NULL,
    actor text NOT NULL COLLATE pg_catalog."C",
    reason text COLLATE pg_catalog."C"
);


--
-- Name: litepost_pruned; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_pruned (
    topic text NOT NULL COLLATE pg_catalog."C",
    events bigint NOT NULL
);


--
-- Name: litepost_receipt; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_receipt (
    destination text NOT NULL COLLATE pg_catalog."C",
    lane bigint NOT NULL,
    first_seq bigint NOT NULL,
    last_seq bigint NOT NULL,
    events bigint NOT NULL,
    delivered bigint NOT NULL,
    delivered_total bigint NOT NULL,
    digest text NOT NULL COLLATE pg_catalog."C",
    first_at bigint NOT NULL,
    last_at bigint NOT NULL
)
WITH (fillfactor='50', autovacuum_vacuum_scale_factor='0', autovacuum_vacuum_threshold='1000', vacuum_truncate='false');


--
-- Name: litepost_relay_cancel; Type: VIEW; Schema: public; Owner: -
--

CREATE VIEW public.litepost_relay_cancel AS
 SELECT NULL::text AS id,
    NULL::text AS topic,
    NULL::text AS dedup_key
  WHERE false;


--
-- Name: litepost_relay_cancelled; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_relay_cancelled (
    arrival bigint NOT NULL,
    cancelled_at bigint NOT NULL
);


--
-- Name: litepost_relay_scheduled; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_relay_scheduled (
    arrival bigint NOT NULL,
    seq bigint,
    id text NOT NULL COLLATE pg_catalog."C",
    dedup_digest bytea,
    created_at bigint NOT NULL,
    deliver_after bigint NOT NULL
);


--
-- Name: litepost_schema; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_schema (
    version bigint NOT NULL,
    applied_at bigint NOT NULL,
    applied_by text NOT NULL COLLATE pg_catalog."C"
);


--
-- Name: litepost_settled; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_settled (
    destination text NOT NULL COLLATE pg_catalog."C",
    seq bigint NOT NULL
);


--
-- Name: litepost_skip; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_skip (
    destination text NOT NULL COLLATE pg_catalog."C",
    seq bigint NOT NULL
);


--
-- Name: litepost_split; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_split (
    destination text NOT NULL COLLATE pg_catalog."C",
    generation bigint NOT NULL,
    lanes bigint NOT NULL,
    ordering text NOT NULL COLLATE pg_catalog."C",
    priority text DEFAULT ''::text NOT NULL COLLATE pg_catalog."C",
    counts bigint NOT NULL,
    ended_at bigint NOT NULL,
    newest bigint NOT NULL,
    reached text DEFAULT ''::text NOT NULL COLLATE pg_catalog."C"
);


--
-- Name: litepost_tally; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_tally (
    destination text NOT NULL COLLATE pg_catalog."C",
    topic text NOT NULL COLLATE pg_catalog."C",
    delivered bigint DEFAULT 0 NOT NULL,
    buried bigint DEFAULT 0 NOT NULL,
    purged bigint DEFAULT 0 NOT NULL,
    again bigint DEFAULT 0 NOT NULL
)
WITH (fillfactor='50', autovacuum_vacuum_scale_factor='0', autovacuum_vacuum_threshold='1000', vacuum_truncate='false');


--
-- Name: litepost_unrouted; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_unrouted (
    seq bigint NOT NULL,
    topic text NOT NULL COLLATE pg_catalog."C",
    since bigint NOT NULL,
    taken bigint DEFAULT 0 NOT NULL
);


--
-- Name: litepost_version; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_version (
    topic text NOT NULL COLLATE pg_catalog."C",
    key text NOT NULL COLLATE pg_catalog."C",
    version bigint NOT NULL
);


--
-- Name: litepost_wanted; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_wanted (
    destination text NOT NULL COLLATE pg_catalog."C",
    lane bigint NOT NULL,
    nonce text NOT NULL COLLATE pg_catalog."C",
    holder text NOT NULL COLLATE pg_catalog."C",
    patience_ms bigint NOT NULL
);


--
-- Data for Name: litepost_aside; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_aside (seq, id, topic, key, type, payload, is_binary, headers, version, dedup_key, source, created_at, deliver_after, expires_at, only_for) FROM stdin;
\.


--
-- Data for Name: litepost_audit; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_audit (audit_id, at, actor, action, destination, reason, detail) FROM stdin;
1	1772323203180	operator	pause	shop.audit	maintenance	{"name":"invoices","new":true,"scope":"topic"}
\.


--
-- Data for Name: litepost_blocked; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_blocked (destination, lane, line_kind, line, first_seq, waiting, state, attempts, error_code, error, blocked_at, next_attempt) FROM stdin;
shop.audit	0	event	5	5	1	scheduled	0	\N	\N	1772323204700	1772409600000
shop.audit	0	event	6	6	1	scheduled	0	\N	\N	1772323204700	7258118400000
shop.audit	0	key	i	4	1	held	0	paused	\N	1772323204710	1772323204710
shop.jobs	0	key	export	7	2	backoff	1	ValueError	ValueError: the report is locked\n\nTraceback:\nTraceback (most recent call last):\n  File "/srv/python/litepost/_jobs.py", line 254, in __call__\n    return self.__run(job, event)\n           ^^^^^^^^^^^^^^^^^^^^^^\n  File "/srv/python/litepost/_jobs.py", line 268, in __run\n    return job.function(event, **arguments) if job.takes_event else job.function(**arguments)\n                                                                    ^^^^^^^^^^^^^^^^^^^^^^^^^\n  File "/srv/shop/postgres-errors/shop.py", line 17, in export\n    record(f"export-{number}", ValueError("the report is locked"))\n  File "/srv/shop/postgres-errors/shop.py", line 10, in record\n    raise error\nValueError: the report is locked\n\nThe job's max_attempts: 25	1772323205599	1772326805599
\.


--
-- Data for Name: litepost_bytes; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_bytes (after_seq, base, totals) FROM stdin;
0	0	{15,84}
2	84	{69}
3	153	{17,28,42,54,66,78,92,161}
\.


--
-- Data for Name: litepost_cursor; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_cursor (destination, lane, lanes, start_after, acked, acked_above, delivered, dead, expired, skipped, unrouted, adjusted, purged, updated_at, owner, holder, token, beat, lease_ms, renewed_at, ledger, ordering, priority, generation, reached, state, state_error, state_since) FROM stdin;
shop.jobs	0	1	0	11		0	1	0	0	8	0	0	1772323205634	\N	\N	3	11	15000	1772323205770	0	key		0	0	closed	\N	1772323201575
shop.stock	0	1	0	10		2	0	0	0	8	0	0	1772323204964	\N	\N	3	9	15000	1772323205736	1	key		0	3	open	warehouse.db: the destination has lost data: it acknowledged events up to position 3, but its ledger records position 2. It may have been restored, replaced, or failed over to a lagging replica [stop: destination_behind]. Delivery has stopped. Restore its data, run `litepost rewind shop.stock --lost` to reapply the missing events, or run `litepost skip shop.stock --lost` to continue without them	1772323204980
shop.mail	0	1	0	9	11-11	0	0	0	0	10	0	0	1772323204964	\N	\N	3	10	15000	1772323214118	0	key		0	0	open	the server is down (next attempt at Unix ms 1772326805282)	1772323205291
shop.audit	0	1	0	11		1	0	0	0	7	0	0	1772323204809	\N	\N	4	11	15000	1772323204841	0	key		0	0	closed	\N	1772323201580
\.


--
-- Data for Name: litepost_dead; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_dead (dead_id, destination, lane, reason, attempts, error_code, error, dead_at, replayed_at, replayed_as, discarded_at, seq, id, topic, key, type, payload, is_binary, headers, version, dedup_key, source, created_at, deliver_after, expires_at) FROM stdin;
1	shop.jobs	0	max_attempts	1	ValueError	ValueError: the card is declined\n\nTraceback:\nTraceback (most recent call last):\n  File "/srv/python/litepost/_jobs.py", line 254, in __call__\n    return self.__run(job, event)\n           ^^^^^^^^^^^^^^^^^^^^^^\n  File "/srv/python/litepost/_jobs.py", line 268, in __run\n    return job.function(event, **arguments) if job.takes_event else job.function(**arguments)\n                                                                    ^^^^^^^^^^^^^^^^^^^^^^^^^\n  File "/srv/shop/postgres-errors/shop.py", line 22, in charge\n    record(f"charge-{number}", ValueError("the card is declined"))\n  File "/srv/shop/postgres-errors/shop.py", line 10, in record\n    raise error\nValueError: the card is declined\n\nThe job's max_attempts: 1	1772323205634	\N	\N	\N	9	charge-1	jobs	charge	charge	\\x7b226e756d626572223a317d	f	\N	\N	\N	\N	1799220066818	\N	\N
\.


--
-- Data for Name: litepost_dedup; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_dedup (digest, times, used_at) FROM stdin;
\.


--
-- Data for Name: litepost_head; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_head (one, seq, pruned, bytes, capacity, token, holder, renewed_at, hint_mark, hint_after, hint_from, hint_open, backlog) FROM stdin;
t	11	0	314	0	3	{"host":"vm","pid":17518}	1799220067291	started/1799219241387873/16384/16694	22	880	{}	f
\.


--
-- Data for Name: litepost_hole; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_hole (first_seq, last_seq, accepted_at, actor, reason) FROM stdin;
\.


--
-- Data for Name: litepost_log_data; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_log_data (seq, id, topic, key, type, payload, is_binary, headers, version, dedup_key, source, created_at, deliver_after, expires_at, only_for) FROM stdin;
1	order-1	orders	501		\\x7b226e223a226f726465722d31227d	f	\N	\N	\N	\N	1799220063794	\N	\N	\N
2	bolt-1	stock	bolt	sql	\\x7b2273716c223a22494e5345525420494e544f2073746f636b20286974656d2c206e292056414c55455320283f2c203f29222c2261726773223a5b22626f6c74222c315d7d	f	\N	\N	\N	\N	1799220063923	\N	\N	\N
3	bolt-2	stock	bolt	sql	\\x7b2273716c223a22494e5345525420494e544f2073746f636b20286974656d2c206e292056414c55455320283f2c203f29222c2261726773223a5b22626f6c74222c325d7d	f	\N	\N	\N	\N	1799220064971	\N	\N	\N
4	invoice-1	invoices	i		\\x7b226e223a22696e766f6963652d31227d	f	\N	\N	\N	\N	1799220066300	\N	\N	\N
5	due	reminders	due		\\x7b226e223a22647565227d	f	\N	\N	\N	\N	1799220066436	1772409600000	\N	\N
6	future	reminders	future		\\x7b226e223a22667574757265227d	f	\N	\N	\N	\N	1799220066564	7258118400000	\N	\N
7	export-1	jobs	export	export	\\x7b226e756d626572223a317d	f	\N	\N	\N	\N	1799220066657	\N	\N	\N
8	export-2	jobs	export	export	\\x7b226e756d626572223a327d	f	\N	\N	\N	\N	1799220066746	\N	\N	\N
9	charge-1	jobs	charge	charge	\\x7b226e756d626572223a317d	f	\N	\N	\N	\N	1799220066818	\N	\N	\N
10	mail-1	mails	m		\\x7b226e223a226d61696c2d31227d	f	\N	\N	\N	\N	1799220066941	\N	\N	\N
11	bolt-3	stock	bolt	sql	\\x7b2273716c223a22494e5345525420494e544f2073746f636b20286974656d2c206e292056414c55455320283f2c203f29222c2261726773223a5b22626f6c74222c335d7d	f	\N	\N	\N	\N	1799220067022	\N	\N	\N
\.


--
-- Data for Name: litepost_meta; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_meta (name, value) FROM stdin;
origin	4abbdd04a1744ccdbba0d6acae2c1cab
epoch	1
incarnation	b2b5c246bf936fd0
dedup_window_ms	86400000
first_mark	started/1799219241387873/16384/16694
min_producer_version_2	1
file_mark	started/1799219241387873/16384/16694
addresses	127.0.0.1:55418 on vm
retain:former	retain:line:00000001772323201198:
retain:current	retain:line:00000001772323201198:
routes:shop.audit:0	[{"topics":"[\\"orders\\",\\"invoices\\",\\"reminders\\"]","headers":[],"statements_only":false,"lanes":1,"ordering":"key","priority":"","before":"","through":null,"recheck_at":null,"ended_at":0,"doubt_upto":0,"stopped":null,"receiver":"ca5dcef629664bee5845ead4c8d80ff1"}]
routes:shop.jobs:0	[{"topics":"[\\"jobs\\"]","headers":[],"statements_only":false,"lanes":1,"ordering":"key","priority":"","before":"","through":null,"recheck_at":null,"ended_at":0,"doubt_upto":0,"stopped":null,"receiver":"8b3e0c38f80971cabce82d871e35a18f"}]
routes:shop.mail:0	[{"topics":"[\\"mails\\"]","headers":[],"statements_only":false,"lanes":1,"ordering":"key","priority":"","before":"","through":null,"recheck_at":null,"ended_at":0,"doubt_upto":0,"stopped":null,"receiver":"e003d268856357088fcc5fdbc33fefa3"}]
routes:shop.stock:0	[{"topics":"[\\"stock\\"]","headers":[],"statements_only":true,"lanes":1,"ordering":"key","priority":"","before":"","through":null,"recheck_at":null,"ended_at":0,"doubt_upto":0,"stopped":null}]
routes_version	5
ledger_horizon:shop.stock:0	{"row":[1,0],"forgettable":{"lane":0,"all":0},"sample":{"lane":0,"all":0},"sampled_at":0}
lost_data:shop.stock	[[0,0]]
routed_upto	11
retain:cursors	[[2,1772323201772],[9,1772323206779]]
\.


--
-- Data for Name: litepost_outbox; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_outbox (id, topic, key, type, payload, is_binary, headers, version, next_version, dedup_key, source, created_at, deliver_after, expires_at, only_for, arrival, xact, bytes) FROM stdin;
order-2	orders	501		{"n":"order-2"}	f	\N	\N	f	\N	\N	1799220077252	\N	\N	\N	24	901	15
\.


--
-- Data for Name: litepost_pause; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_pause (destination, kind, name, paused_at, actor, reason) FROM stdin;
shop.audit	topic	invoices	1772323203180	operator	maintenance
\.


--
-- Data for Name: litepost_pruned; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_pruned (topic, events) FROM stdin;
\.


--
-- Data for Name: litepost_receipt; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_receipt (destination, lane, first_seq, last_seq, events, delivered, delivered_total, digest, first_at, last_at) FROM stdin;
shop.audit	0	1	11	11	1	1	9b7d7a0bf43a5799f6996882d0a4ba86	1772323201767	1772323206771
shop.jobs	0	1	11	11	0	0	9b7d7a0bf43a5799f6996882d0a4ba86	1772323201767	1772323206771
shop.mail	0	1	9	9	0	0	91258e6cb15191df517bc4a0161df9a6	1772323201767	1772323206771
shop.stock	0	1	10	10	2	2	e49ab311f2412b0d8c23c9f70a156308	1772323201767	1772323206771
\.


--
-- Data for Name: litepost_relay_cancelled; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_relay_cancelled (arrival, cancelled_at) FROM stdin;
\.


--
-- Data for Name: litepost_relay_scheduled; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_relay_scheduled (arrival, seq, id, dedup_digest, created_at, deliver_after) FROM stdin;
10	5	due	\N	1799220066436	1772409600000
12	6	future	\N	1799220066564	7258118400000
\.


--
-- Data for Name: litepost_schema; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_schema (version, applied_at, applied_by) FROM stdin;
1	1799220063579	postgres
2	1799220063625	postgres
\.


--
-- Data for Name: litepost_settled; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_settled (destination, seq) FROM stdin;
\.


--
-- Data for Name: litepost_skip; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_skip (destination, seq) FROM stdin;
\.


--
-- Data for Name: litepost_split; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_split (destination, generation, lanes, ordering, priority, counts, ended_at, newest, reached) FROM stdin;
\.


--
-- Data for Name: litepost_tally; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_tally (destination, topic, delivered, buried, purged, again) FROM stdin;
shop.audit	orders	1	0	0	0
shop.stock	stock	2	0	0	0
shop.jobs	jobs	0	1	0	0
\.


--
-- Data for Name: litepost_unrouted; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_unrouted (seq, topic, since, taken) FROM stdin;
\.


--
-- Data for Name: litepost_version; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_version (topic, key, version) FROM stdin;
\.


--
-- Data for Name: litepost_wanted; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_wanted (destination, lane, nonce, holder, patience_ms) FROM stdin;
\.


--
-- Name: litepost_arrival; Type: SEQUENCE SET; Schema: public; Owner: -
--

SELECT pg_catalog.setval('public.litepost_arrival', 24, true);


--
-- Name: litepost_audit_audit_id_seq; Type: SEQUENCE SET; Schema: public; Owner: -
--

SELECT pg_catalog.setval('public.litepost_audit_audit_id_seq', 1, true);


--
-- Name: litepost_credit; Type: SEQUENCE SET; Schema: public; Owner: -
--

SELECT pg_catalog.setval('public.litepost_credit', 0, true);


--
-- Name: litepost_dead_dead_id_seq; Type: SEQUENCE SET; Schema: public; Owner: -
--

SELECT pg_catalog.setval('public.litepost_dead_dead_id_seq', 1, true);


--
-- Name: litepost_aside litepost_aside_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_aside
    ADD CONSTRAINT litepost_aside_pkey PRIMARY KEY (seq);


--
-- Name: litepost_audit litepost_audit_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_audit
    ADD CONSTRAINT litepost_audit_pkey PRIMARY KEY (audit_id);


--
-- Name: litepost_blocked litepost_blocked_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_blocked
    ADD CONSTRAINT litepost_blocked_pkey PRIMARY KEY (destination, lane, line_kind, line);


--
-- Name: litepost_bytes litepost_bytes_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_bytes
    ADD CONSTRAINT litepost_bytes_pkey PRIMARY KEY (after_seq);


--
-- Name: litepost_cursor litepost_cursor_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_cursor
    ADD CONSTRAINT litepost_cursor_pkey PRIMARY KEY (destination, lane);


--
-- Name: litepost_dead litepost_dead_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_dead
    ADD CONSTRAINT litepost_dead_pkey PRIMARY KEY (dead_id);


--
-- Name: litepost_dedup litepost_dedup_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_dedup
    ADD CONSTRAINT litepost_dedup_pkey PRIMARY KEY (digest);


--
-- Name: litepost_head litepost_head_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_head
    ADD CONSTRAINT litepost_head_pkey PRIMARY KEY (one);


--
-- Name: litepost_hole litepost_hole_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_hole
    ADD CONSTRAINT litepost_hole_pkey PRIMARY KEY (first_seq);


--
-- Name: litepost_log_data litepost_log_data_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_log_data
    ADD CONSTRAINT litepost_log_data_pkey PRIMARY KEY (seq);


--
-- Name: litepost_meta litepost_meta_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_meta
    ADD CONSTRAINT litepost_meta_pkey PRIMARY KEY (name);


--
-- Name: litepost_outbox litepost_outbox_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_outbox
    ADD CONSTRAINT litepost_outbox_pkey PRIMARY KEY (arrival);


--
-- Name: litepost_pause litepost_pause_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_pause
    ADD CONSTRAINT litepost_pause_pkey PRIMARY KEY (destination, kind, name);


--
-- Name: litepost_pruned litepost_pruned_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_pruned
    ADD CONSTRAINT litepost_pruned_pkey PRIMARY KEY (topic);


--
-- Name: litepost_receipt litepost_receipt_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_receipt
    ADD CONSTRAINT litepost_receipt_pkey PRIMARY KEY (destination, lane, first_seq);


--
-- Name: litepost_relay_cancelled litepost_relay_cancelled_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_relay_cancelled
    ADD CONSTRAINT litepost_relay_cancelled_pkey PRIMARY KEY (arrival);


--
-- Name: litepost_relay_scheduled litepost_relay_scheduled_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_relay_scheduled
    ADD CONSTRAINT litepost_relay_scheduled_pkey PRIMARY KEY (arrival);


--
-- Name: litepost_schema litepost_schema_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_schema
    ADD CONSTRAINT litepost_schema_pkey PRIMARY KEY (version);


--
-- Name: litepost_settled litepost_settled_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_settled
    ADD CONSTRAINT litepost_settled_pkey PRIMARY KEY (destination, seq);


--
-- Name: litepost_skip litepost_skip_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_skip
    ADD CONSTRAINT litepost_skip_pkey PRIMARY KEY (destination, seq);


--
-- Name: litepost_split litepost_split_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_split
    ADD CONSTRAINT litepost_split_pkey PRIMARY KEY (destination, generation);


--
-- Name: litepost_tally litepost_tally_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_tally
    ADD CONSTRAINT litepost_tally_pkey PRIMARY KEY (destination, topic);


--
-- Name: litepost_unrouted litepost_unrouted_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_unrouted
    ADD CONSTRAINT litepost_unrouted_pkey PRIMARY KEY (seq);


--
-- Name: litepost_version litepost_version_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_version
    ADD CONSTRAINT litepost_version_pkey PRIMARY KEY (topic, key);


--
-- Name: litepost_wanted litepost_wanted_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_wanted
    ADD CONSTRAINT litepost_wanted_pkey PRIMARY KEY (destination, lane);


--
-- Name: litepost_blocked_by_due; Type: INDEX; Schema: public; Owner: -
--

CREATE INDEX litepost_blocked_by_due ON public.litepost_blocked USING btree (destination, lane, state, next_attempt);


--
-- Name: litepost_blocked_by_first; Type: INDEX; Schema: public; Owner: -
--

CREATE INDEX litepost_blocked_by_first ON public.litepost_blocked USING btree (first_seq);


--
-- Name: litepost_blocked_by_line; Type: INDEX; Schema: public; Owner: -
--

CREATE INDEX litepost_blocked_by_line ON public.litepost_blocked USING btree (line_kind, line, first_seq);


--
-- Name: litepost_dead_by_destination; Type: INDEX; Schema: public; Owner: -
--

CREATE INDEX litepost_dead_by_destination ON public.litepost_dead USING btree (destination, seq);


--
-- Name: litepost_dedup_by_use; Type: INDEX; Schema: public; Owner: -
--

CREATE INDEX litepost_dedup_by_use ON public.litepost_dedup USING btree (used_at);


--
-- Name: litepost_outbox_by_xact; Type: INDEX; Schema: public; Owner: -
--

CREATE INDEX litepost_outbox_by_xact ON public.litepost_outbox USING btree (xact);


--
-- Name: litepost_relay_scheduled_by_id; Type: INDEX; Schema: public; Owner: -
--

CREATE INDEX litepost_relay_scheduled_by_id ON public.litepost_relay_scheduled USING hash (id);


--
-- Name: litepost_relay_scheduled_by_key; Type: INDEX; Schema: public; Owner: -
--

CREATE INDEX litepost_relay_scheduled_by_key ON public.litepost_relay_scheduled USING btree (dedup_digest) WHERE (dedup_digest IS NOT NULL);


--
-- Name: litepost_relay_scheduled_by_seq; Type: INDEX; Schema: public; Owner: -
--

CREATE INDEX litepost_relay_scheduled_by_seq ON public.litepost_relay_scheduled USING btree (seq);


--
-- Name: litepost_unrouted_by_since; Type: INDEX; Schema: public; Owner: -
--

CREATE INDEX litepost_unrouted_by_since ON public.litepost_unrouted USING btree (since);


--
-- Name: litepost_unrouted_by_topic; Type: INDEX; Schema: public; Owner: -
--

CREATE INDEX litepost_unrouted_by_topic ON public.litepost_unrouted USING btree (topic, since) WHERE (taken = 0);


--
-- Name: litepost_aside litepost_aside_change; Type: TRIGGER; Schema: public; Owner: -
--

CREATE TRIGGER litepost_aside_change BEFORE UPDATE OR TRUNCATE ON public.litepost_aside FOR EACH STATEMENT EXECUTE FUNCTION public.litepost_refuse();


--
-- Name: litepost_aside litepost_aside_prune; Type: TRIGGER; Schema: public; Owner: -
--

CREATE TRIGGER litepost_aside_prune AFTER DELETE ON public.litepost_aside FOR EACH ROW WHEN ((old.deliver_after > 0)) EXECUTE FUNCTION public.litepost_forget_scheduled();


--
-- Name: litepost_cursor litepost_cursor_acquire; Type: TRIGGER; Schema: public; Owner: -
--

CREATE TRIGGER litepost_cursor_acquire BEFORE UPDATE OF holder ON public.litepost_cursor FOR EACH ROW WHEN (((new.owner IS NOT NULL) AND (new.holder ~~ '%"version":"0.1.0"%'::text))) EXECUTE FUNCTION public.litepost_refuse_relay();


--
-- Name: litepost_cursor litepost_cursor_insert; Type: TRIGGER; Schema: public; Owner: -
--

CREATE TRIGGER litepost_cursor_insert AFTER INSERT ON public.litepost_cursor FOR EACH ROW EXECUTE FUNCTION public.litepost_revoke_credit();


--
-- Name: litepost_cursor litepost_cursor_rewind; Type: TRIGGER; Schema: public; Owner: -
--

CREATE TRIGGER litepost_cursor_rewind AFTER UPDATE ON public.litepost_cursor FOR EACH ROW WHEN ((new.acked < old.acked)) EXECUTE FUNCTION public.litepost_revoke_credit();


--
-- Name: litepost_head litepost_head_prune; Type: TRIGGER; Schema: public; Owner: -
--

CREATE TRIGGER litepost_head_prune AFTER UPDATE OF pruned ON public.litepost_head FOR EACH ROW EXECUTE FUNCTION public.litepost_forget_scheduled();


--
-- Name: litepost_meta litepost_limit_change; Type: TRIGGER; Schema: public; Owner: -
--

CREATE TRIGGER litepost_limit_change AFTER INSERT OR UPDATE ON public.litepost_meta FOR EACH ROW WHEN ((new.name = ANY (ARRAY['max_pending'::text, 'max_pending_bytes'::text]))) EXECUTE FUNCTION public.litepost_revoke_credit();


--
-- Name: litepost_log_data litepost_log_change; Type: TRIGGER; Schema: public; Owner: -
--

CREATE TRIGGER litepost_log_change BEFORE DELETE OR UPDATE OR TRUNCATE ON public.litepost_log_data FOR EACH STATEMENT EXECUTE FUNCTION public.litepost_refuse();


--
-- Name: litepost_outbox litepost_outbox_change; Type: TRIGGER; Schema: public; Owner: -
--

CREATE TRIGGER litepost_outbox_change BEFORE DELETE OR UPDATE OR TRUNCATE ON public.litepost_outbox FOR EACH STATEMENT EXECUTE FUNCTION public.litepost_refuse();


--
-- Name: litepost_outbox litepost_outbox_insert; Type: TRIGGER; Schema: public; Owner: -
--

CREATE TRIGGER litepost_outbox_insert BEFORE INSERT ON public.litepost_outbox FOR EACH ROW EXECUTE FUNCTION public.litepost_guard();


--
-- Name: litepost_relay_cancel litepost_relay_cancel_insert; Type: TRIGGER; Schema: public; Owner: -
--

CREATE TRIGGER litepost_relay_cancel_insert INSTEAD OF INSERT ON public.litepost_relay_cancel FOR EACH ROW EXECUTE FUNCTION public.litepost_cancel();


--
-- PostgreSQL database dump complete
--


