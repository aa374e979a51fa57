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
  /** Beyond `Number.MAX_SAFE_INTEGER`, it arrives as a string of its digits. */
  version: number | null;
  source: string | null;
  /** Milliseconds since the Unix epoch. */
  createdAt: number;
  /** One more than the number of failed attempts. Always set by the relay, and not enumerable. */
  attempt?: number;
  /**
   * Aborted when the call exceeds the destination's `timeout`; a call that has read it has then failed, even if it returns.
   * Always set by the relay, and not enumerable.
   */
  signal?: AbortSignal;
}

/** The event can never succeed: it becomes a dead letter without further attempts. */
export class Permanent extends Error {}

/** The attempt has failed, and the next one is due after `afterMs`, which is at most a day. */
export class Retry extends Error {
  constructor(afterMs: number, message?: string, options?: { cause?: unknown });
  readonly afterMs: number;
}

/** A service that the handler needs is down: delivery pauses, and no attempt is counted. */
export class Unavailable extends Error {}

/** Thrown by `event.progress` in a job that was asked to stop. Let it end the job, which is then `cancelled`. */
export class Cancelled extends Error {}
