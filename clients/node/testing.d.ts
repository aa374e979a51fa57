import type { Event } from "./handler.js";
import type { Database, PgClient, PgPool, Result } from "./index.js";

/** An event as it is stored in the log. */
export interface StoredEvent {
  /** On PostgreSQL, this is provisional until a relay has moved the event to the log. */
  seq: number;
  id: string;
  topic: string;
  key: string | null;
  type: string;
  payload: string | Uint8Array;
  /** The parsed payload, or undefined if it is not JSON text. */
  json: unknown;
  headers: Record<string, unknown> | null;
  version: number | bigint | null;
  dedupKey: string | null;
  source: string | null;
  createdAt: Date;
  deliverAfter: Date | null;
  expiresAt: Date | null;
  /** A cancelled event or job is still listed. */
  cancelled: boolean;
}

/** Returns the events in the log, oldest first. */
export function readEvents<Db extends Database | PgClient | PgPool>(
  db: Db,
  filter?: { topic?: string },
): Result<Db, StoredEvent[]>;

/**
 * Calls `handler` once for each pending event whose topic matches `topic`, in which `*` matches any characters. That includes
 * the events which the handler enqueues, and scheduled ones that are due by `now`. Resolves to these events.
 *
 * An error is thrown to the caller, and leaves its event pending unless it is `Permanent`. Throws `DeliverRefused` for a
 * database that a relay has used.
 *
 * With a jobs object, it tracks jobs and skips cancelled ones. The hook of a `Permanent` failure runs in the next call for
 * the job's topic.
 */
export function deliver<Payload = unknown>(
  db: Database | PgClient | PgPool,
  handler: (event: Event<Payload>) => unknown,
  options?: { topic?: string; now?: Date | number },
): Promise<StoredEvent[]>;

/** Deletes all events, key versions and job statuses in SQLite. Throws `ResetRefused` for a database that a relay has used. */
export function reset<Db extends Database>(db: Db): Result<Db, void>;
