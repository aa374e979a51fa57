// What the handler's process does with the options of the job in one call.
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

/** Sends a job's options to the relay before the job runs. */
class JobCall {
  /**
   * @param {EventName | undefined} event that of the call, unless it has a list
   * @param {number} attempt
   * @param {(options: AttemptOptions) => void} send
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
    } else {
      this.send(forAttempt(this.attempt));
    }
  }
}

module.exports = { JobCall };
