// Sends a tracked call's progress and result to the relay, and passes on its request to stop.
// Invariant: the newest progress is always sent, and nothing is sent after the outcome.
"use strict";

const { Cancelled } = require("../handler.js");
const { encodeProgress, encodeResult } = require("./job-tracking.js");

const PROGRESS_INTERVAL_MS = 200;

class TrackedCall {
  #batch;
  #write;
  /** @type {import("./job-tracking.js").Encoded} The newest value and the newest error that have not been sent. */
  #unsent = {};
  #sentAt = -Infinity;
  /** @type {NodeJS.Timeout | undefined} */
  #timer;
  #isStopping = false;
  #hasEnded = false;

  /**
   * @param {number} batch
   * @param {(text: string) => void} write
   */
  constructor(batch, write) {
    this.#batch = batch;
    this.#write = write;
  }

  /**
   * An unchanged value is sent too, because the relay learns of a stop only when it writes a progress.
   * @param {unknown} value
   */
  progress = (value) => {
    if (this.#hasEnded) return;
    Object.assign(this.#unsent, encodeProgress(value));

    // The clock is read here because no timer fires in a synchronous loop.
    const waitMs = this.#sentAt + PROGRESS_INTERVAL_MS - performance.now();
    if (waitMs <= 0) this.#sendProgress();
    else this.#timer ??= setTimeout(() => this.#sendProgress(), waitMs);

    if (this.#isStopping) throw new Cancelled();
  };

  stop() {
    this.#isStopping = true;
  }

  /**
   * Sends the outcome, with the result and the progress that the relay has not seen.
   * @param {object} outcome
   * @param {unknown} [result] that of a call that has succeeded
   */
  end(outcome, result) {
    this.#hasEnded = true;
    const { text: lastProgress, error: progressError } = this.#unsent;
    this.#unsent = { error: progressError };
    this.#sendProgress();

    // The encoded texts are inserted unchanged, since parsing them again would alter large numbers.
    const { text, error } = encodeResult(result);
    const members = [JSON.stringify({ ...outcome, error }).slice(1, -1)];
    if (text !== undefined) members.push(`"result":${text}`);
    if (lastProgress !== undefined) members.push(`"progress":${lastProgress}`);
    this.#write(`{"batch":${this.#batch},"outcomes":[{${members.join(",")}}]}\n`);
  }

  #sendProgress() {
    const { text, error } = this.#unsent;
    if (text !== undefined) this.#write(`{"progress":${this.#batch},"value":${text}}\n`);
    if (error !== undefined) this.#write(`${JSON.stringify({ progress: this.#batch, error })}\n`);

    clearTimeout(this.#timer);
    this.#timer = undefined;
    this.#unsent = {};
    this.#sentAt = performance.now();
  }
}

module.exports = { TrackedCall };
