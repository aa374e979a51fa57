// A job's own retries and uniqueness, and how they reach the relay.
// Invariant: options are reported only for the event of the running call, and only once its job is about to run.
"use strict";

const { checkOptions } = require("./values.js");

// A function on `globalThis`, which the handler's process sets. The application may bundle its own copy of this package.
const REPORT_OPTIONS = Symbol.for("litepost.reportJobOptions");
const DAY_MS = 86_400_000;

/** @typedef {{ maxAttempts?: number, delayMs?: number | ((attempt: number) => number) }} Retry */
/** @typedef {Retry & { unique?: boolean }} Options */
/** @typedef {{ max_attempts?: number, retry_delay_ms?: number, unique?: boolean }} AttemptOptions as the relay reads them */

/**
 * @param {string} name
 * @param {Retry} retry
 */
function checkRetry(name, retry) {
  checkOptions(retry, ["maxAttempts", "delayMs"]);

  const { maxAttempts = 1, delayMs = 0 } = retry;
  if (!Number.isInteger(maxAttempts) || maxAttempts < 1 || maxAttempts >= 2 ** 32) {
    throw new RangeError(`${name}: maxAttempts must be a positive integer; it includes the first attempt`);
  }
  if (typeof delayMs !== "function" && !(typeof delayMs === "number" && delayMs >= 0 && delayMs <= DAY_MS)) {
    throw new RangeError(`${name}: delayMs must be between zero and one day, or a function of the attempt`);
  }
}

/**
 * @param {string} setting
 * @param {string[]} listed
 * @param {string[]} names those of all jobs
 */
function requireJobs(setting, listed, names) {
  if (!Array.isArray(listed)) throw new TypeError(`${setting} must be an array of the jobs' names`);
  const unknown = listed.filter((name) => !names.includes(name));
  if (unknown.length > 0) {
    throw new TypeError(`${setting} names the unknown job ${unknown[0]}; the jobs are ${names.join(", ")}`);
  }
}

/**
 * The options of the jobs that have any, by name.
 * @param {{ retry?: Record<string, Retry | undefined>, unique?: string[] }} settings
 * @param {string[]} names those of all jobs
 * @returns {Map<string, Options>}
 */
function optionsByJob({ retry = {}, unique = [] }, names) {
  if (typeof retry !== "object" || retry === null || Array.isArray(retry)) {
    throw new TypeError("retry must be an object whose keys are the jobs' names");
  }
  requireJobs("retry", Object.keys(retry), names);
  requireJobs("unique", unique, names);

  /** @type {Map<string, Options>} */
  const options = new Map();
  for (const [name, own] of Object.entries(retry)) {
    if (own === undefined) continue;
    checkRetry(name, own);
    options.set(name, { ...own });
  }
  for (const name of unique) options.set(name, { ...options.get(name), unique: true });
  return options;
}

/**
 * The delay if this attempt fails. A function's result is limited to a day.
 * @param {string} name
 * @param {Retry} retry
 * @param {number} attempt
 */
function retryDelayMs(name, { maxAttempts = Infinity, delayMs }, attempt) {
  if (delayMs === undefined || attempt >= maxAttempts) return undefined;

  try {
    const delay = typeof delayMs === "function" ? delayMs(attempt) : delayMs;
    if (typeof delay !== "number" || Number.isNaN(delay)) throw new TypeError("it must return a number");
    return Math.ceil(Math.min(Math.max(delay, 0), DAY_MS));
  } catch (error) {
    // The job must run all the same.
    console.error(`delayMs of ${name} failed; using the sink's backoff`, error);
    return undefined;
  }
}

/**
 * Tells the relay a job's options, if a relay has called.
 * @param {import("../handler.js").Event} event
 * @param {Options} options
 */
function reportOptions(event, options) {
  /** @type {(attempt: number) => AttemptOptions} */
  const forAttempt = (attempt) => ({
    max_attempts: options.maxAttempts,
    retry_delay_ms: retryDelayMs(event.type, options, attempt),
    unique: options.unique,
  });
  Reflect.get(globalThis, REPORT_OPTIONS)?.(event, forAttempt);
}

module.exports = { REPORT_OPTIONS, optionsByJob, reportOptions, requireJobs };
