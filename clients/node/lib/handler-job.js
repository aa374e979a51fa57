// What the handler's process does with the options of the job in one call.
// A current relay gets them before the job runs. For an earlier one, they change the answer to an exception.
"use strict";

/** @typedef {import("./job-options.js").AttemptOptions} AttemptOptions */
/** @typedef {{ id: string, type: string }} EventName */

/** @type {Set<string>} */
const warnings = new Set();

/** @param {string} message */
function warnOnce(message) {
  if (!warnings.has(message)) console.warn(message);
  warnings.add(message);
}

class JobCall {
  /** @type {AttemptOptions | undefined} */
  #optionsForException;

  /**
   * @param {EventName | undefined} event that of the call, unless it has a list
   * @param {number} attempt
   * @param {((options: AttemptOptions) => void) | undefined} send undefined if the relay does not take a job's options
   */
  constructor(event, attempt, send) {
    this.event = event;
    this.attempt = attempt;
    this.send = send;
  }

  /**
   * @param {EventName} event
   * @param {(attempt: number) => AttemptOptions} forAttempt
   */
  report(event, forAttempt) {
    // The relay would apply them to all that the call does.
    if (this.event?.id !== event.id || this.event.type !== event.type) {
      warnOnce("a job's retries and uniqueness are ignored, because the handler was called for something else");
    } else if (this.send) {
      this.send(forAttempt(this.attempt));
    } else {
      this.#optionsForException = forAttempt(this.attempt);
      warnOnce(
        "this relay runs every enqueue of a unique job, and applies a job's own retries only to exceptions " +
          "and within the sink's max_attempts; upgrade it",
      );
    }
  }

  /**
   * The fields of a rejection that express the job's own retries to an earlier relay; undefined if it needs none.
   * @returns {{ permanent: true } | { code: string, retry_after_ms: number } | {} | undefined}
   */
  rejectionFields() {
    const { max_attempts: maxAttempts, retry_delay_ms: delayMs } = this.#optionsForException ?? {};
    if (maxAttempts !== undefined && this.attempt >= maxAttempts) return { permanent: true };
    if (delayMs !== undefined) return { code: "retry_requested", retry_after_ms: delayMs };
    return maxAttempts === undefined ? undefined : {};
  }
}

module.exports = { JobCall };
