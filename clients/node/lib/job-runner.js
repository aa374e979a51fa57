// Runs the job or the `onDead` hook that an event names.
// No refusal here is `Permanent`, because another release or another sink may be able to run the event.
"use strict";

const { Unavailable } = require("../handler.js");
const { checkResult, finishWork } = require("./handler-result.js");
const { isPlainObject } = require("./job-arguments.js");
const { reportOptions } = require("./job-options.js");
const tracking = require("./job-tracking.js");

/** @typedef {import("../handler.js").Event} Event */
/** @typedef {import("../index.js").JobEvent} JobEvent */
/** @typedef {(event: JobEvent, run: () => Promise<unknown>) => unknown} Around */
/**
 * @typedef {object} JobSet
 * @property {Map<string, (args: unknown, event: JobEvent) => unknown>} jobs
 * @property {Map<string, (args: unknown, dead: import("../index.js").DeadJob) => unknown>} hooks by their job's name
 * @property {Map<string, import("./job-options.js").Options>} options
 * @property {Around} [around]
 */

const NOT_TRACKED =
  "the job is tracked, but its call is not; either the relay is older than 0.2.0, " +
  "or the sink names a wrapper instead of the jobs object (replace the wrapper with the option `around`)";

/** @param {Map<string, unknown>} table */
function listNames(table) {
  return [...table.keys()].sort().join(", ") || "none";
}

/** @param {Event} event */
function requireArguments(event) {
  if (isPlainObject(event.payload)) return;
  throw new TypeError(`${event.type}: the payload must be a JSON object that has the arguments by name`);
}

/**
 * @param {JobSet} set
 * @param {JobEvent} event
 * @returns {() => unknown}
 */
function prepareJob({ jobs, options }, event) {
  const job = jobs.get(event.type);
  if (!job) {
    throw new Error(`unknown job ${event.type} in the topic ${event.topic}; this handler has: ${listNames(jobs)}`);
  }
  // Only the relay's claim keeps a cancelled job from running.
  if (event.headers?.[tracking.TRACK_HEADER] !== undefined && !(tracking.IS_TRACKED in event)) {
    throw new Error(`${event.type}: ${NOT_TRACKED}`);
  }
  requireArguments(event);

  const ownOptions = options.get(event.type);
  if (ownOptions) reportOptions(event, ownOptions);
  return () => job(event.payload, event);
}

/**
 * @param {JobSet} set
 * @param {JobEvent} event
 * @returns {() => unknown}
 */
function prepareHook({ hooks }, event) {
  const { DEAD_HEADER, DEAD_SUFFIX } = tracking;
  const hook = event.type.endsWith(DEAD_SUFFIX) && hooks.get(event.type.slice(0, -DEAD_SUFFIX.length));
  if (!hook) throw new Error(`unknown hook ${event.type}; this handler has onDead for: ${listNames(hooks)}`);
  requireArguments(event);

  const { id, reason, error = null, attempts } = Object(event.headers[DEAD_HEADER]);
  return () => hook(event.payload, { id, reason, error, attempts });
}

/**
 * The outcome is that of `work`, even if `around` drops its result, swallows its error or does not await it.
 * @param {Around} around
 * @param {JobEvent} event
 * @param {() => unknown} work
 */
async function runAround(around, event, work) {
  /** @type {Promise<unknown>[]} */
  const runs = [];
  const finish = async () => {
    const result = await finishWork(work());
    checkResult(result);
    return result;
  };
  const run = () => {
    const running = finish();
    // Its error is thrown below, and must not count as unhandled until then.
    running.catch(() => {});
    runs.push(running);
    return running;
  };

  try {
    checkResult(await around(event, run));
  } finally {
    // No run may go on beside the next attempt.
    await Promise.allSettled(runs);
  }
  if (runs.length === 0) throw new Error(`${event.type}: \`around\` has returned without calling \`run\``);
  return runs.at(-1);
}

/**
 * @param {JobSet} set
 * @param {Event} received
 * @returns {Promise<unknown>}
 */
function runEvent(set, received) {
  if (Array.isArray(received)) {
    throw new Unavailable("jobs take one event at a time; remove connection.batch from the sink");
  }

  const event = tracking.withProgress(received);
  const work = event.topic === tracking.DEAD_TOPIC ? prepareHook(set, event) : prepareJob(set, event);
  return set.around ? runAround(set.around, event, work) : finishWork(work());
}

module.exports = { listNames, runEvent };
