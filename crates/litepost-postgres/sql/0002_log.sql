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
