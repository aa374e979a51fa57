-- Migration 2: the tables for cancelling scheduled events, and an index of their due times.

-- Waits for relays and open producers, in the order in which they lock, so that no scheduled event is overlooked.
DO $$
BEGIN
  PERFORM pg_advisory_xact_lock(1819308917, 'litepost_cursor'::regclass::oid::integer);
  LOCK TABLE litepost_head, litepost_outbox IN EXCLUSIVE MODE;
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
