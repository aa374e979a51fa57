"use strict";
// The errors that a function of a `handler` destination can throw, and the program that calls it.

const { OUTCOME, outcomeOf } = require("./lib/handler-result.js");

const DAY_MS = 86_400_000;

class Permanent extends Error {
  name = "Permanent";
  [OUTCOME] = "permanent";
}

class Unavailable extends Error {
  name = "Unavailable";
  [OUTCOME] = "unavailable";
}

class Retry extends Error {
  name = "Retry";
  [OUTCOME] = "retry";

  /**
   * @param {number} afterMs
   * @param {string} [message]
   * @param {ErrorOptions} [options]
   */
  constructor(afterMs, message = `the handler asked for a retry after ${afterMs} ms`, options = undefined) {
    super(message, options);
    if (typeof afterMs !== "number" || !(afterMs >= 0 && afterMs <= DAY_MS)) {
      throw new RangeError("the delay of a retry must be between zero and one day, in milliseconds");
    }
    this.afterMs = afterMs;
  }
}

class Cancelled extends Error {
  name = "Cancelled";
  [OUTCOME] = "cancelled";

  constructor(message = "the job was asked to stop") {
    super(message);
  }

  /**
   * The handler's process throws this error, and the application may bundle its own copy of the class.
   * @param {unknown} value
   */
  static [Symbol.hasInstance](value) {
    return outcomeOf(value) === "cancelled";
  }
}

/** The relay's entry point. */
function serve() {
  return require("./lib/handler-host.js").serve();
}

module.exports = { Cancelled, Permanent, Retry, Unavailable, serve };
