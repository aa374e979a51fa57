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
