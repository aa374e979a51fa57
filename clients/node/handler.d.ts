/** The argument of a handler. */
export interface Event<Payload = unknown> {
  /** The same in every delivery of the event. */
  id: string;
  seq: number;
  topic: string;
  key: string | null;
  type: string;
  /** Parsed JSON, a string for other text, or a Buffer. */
  payload: Payload;
  headers: Record<string, unknown>;
  version: number | null;
  source: string | null;
  /** Milliseconds since the Unix epoch. */
  createdAt: number;
}

/** The event can never succeed: it becomes a dead letter without further attempts. */
export class Permanent extends Error {}

/** A service that the handler needs is down: delivery pauses, and no attempt is counted. */
export class Unavailable extends Error {}
