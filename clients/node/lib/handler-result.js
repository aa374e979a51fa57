"use strict";
// What the result of a handler means. Every caller that discards a result passes it through here first.

const { inspect, types } = require("node:util");

// Identifies the errors even if the application bundles its own copy of this package.
const OUTCOME = Symbol.for("litepost.outcome");
const MESSAGE_CHARS_MAX = 2000;

/**
 * The outcome that a `Permanent`, `Retry`, `Unavailable` or `Cancelled` asks for.
 * @param {any} error
 * @returns {string | undefined}
 */
function outcomeOf(error) {
  return error?.[OUTCOME];
}

/** @param {unknown} error */
function describe(error) {
  const text = error instanceof Error ? `${error.name}: ${error.message}` : inspect(error);
  // The relay refuses unpaired surrogates.
  return text.slice(0, MESSAGE_CHARS_MAX).toWellFormed();
}

/**
 * Throws a returned `Permanent`, `Retry` or `Unavailable`.
 * @param {unknown} result what `finishWork` has returned
 */
function checkResult(result) {
  // Any other result is left untouched, because a proxy may answer or refuse every property.
  if (result instanceof Error && outcomeOf(result)) throw result;
}

/**
 * Awaits a returned promise or array of promises, and runs a returned generator to its end.
 * @param {unknown} returned
 * @returns {Promise<unknown>} the last result
 */
async function finishWork(returned) {
  let result = await returned;
  while (types.isGeneratorObject(result)) result = await runGenerator(result);

  const promises = Array.isArray(result) ? promisesIn(result) : [];
  if (promises.length === 0) return result;

  // All of them end before an error is thrown, so that none runs beside the next attempt.
  const outcomes = await Promise.allSettled(promises.map(finishWork));
  return outcomes.map((outcome) => {
    if (outcome.status === "rejected") throw outcome.reason;
    checkResult(outcome.value);
    return outcome.value;
  });
}

/** @param {Generator | AsyncGenerator} generator */
async function runGenerator(generator) {
  for (;;) {
    const { done, value } = await generator.next();
    const result = await value;
    if (done) return result;
  }
}

/**
 * Includes those of nested arrays, and the queries of an ORM, which start only when they are awaited.
 * @param {unknown[]} array
 */
function promisesIn(array) {
  const promises = [];
  const arrays = new Set([array]);
  for (const items of arrays) {
    for (const item of /** @type {any[]} */ (items)) {
      if (Array.isArray(item)) arrays.add(item);
      else if (typeof item?.then === "function") promises.push(item);
    }
  }
  return promises;
}

module.exports = { OUTCOME, checkResult, describe, finishWork, outcomeOf };
