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
}

/** Returns the events in the log, oldest first. */
export function readEvents<Db extends Database>(db: Db, filter?: { topic?: string }): Result<Db, StoredEvent[]>;

/** Deletes all events and key versions. Throws `ResetRefused` for a database that a relay has used. */
export function reset<Db extends Database>(db: Db): Result<Db, void>;
