import type { Event } from "./handler.js";
import type { Database, Result } from "./index.js";

/** An event as it is stored in the log. */
export interface StoredEvent {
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
  /** A cancelled event is still listed. */
  cancelled: boolean;
}

/** Returns the events in the log, oldest first. */
export function readEvents<Db extends Database>(db: Db, filter?: { topic?: string }): Result<Db, StoredEvent[]>;

/**
 * Calls `handler` once for each pending event whose topic matches `topic`, in which `*` matches any characters. That includes
 * the events which the handler enqueues, and scheduled ones that are due by `now`. Resolves to these events.
 *
 * An error is thrown to the caller, and leaves its event pending unless it is `Permanent`. Throws `DeliverRefused` for a
 * database that a relay has used.
 */
export function deliver<Payload = unknown>(
  db: Database,
  handler: (event: Event<Payload>) => unknown,
  options?: { topic?: string; now?: Date | number },
): Promise<StoredEvent[]>;

/** Deletes all events and key versions. Throws `ResetRefused` for a database that a relay has used. */
export function reset<Db extends Database>(db: Db): Result<Db, void>;
