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
