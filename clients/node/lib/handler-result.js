"use strict";
// What the result of a handler means. Every caller that discards a result passes it through here first.

// Identifies the errors even if the application bundles its own copy of this package.
const OUTCOME = Symbol.for("litepost.outcome");

/**
 * The outcome that a `Permanent`, `Retry` or `Unavailable` asks for.
 * @param {any} error
 * @returns {string | undefined}
 */
function outcomeOf(error) {
  return error?.[OUTCOME];
}

/**
 * Throws a returned `Permanent`, `Retry` or `Unavailable`.
 * @param {unknown} result what the function returned, once awaited
 */
function checkResult(result) {
  // Any other result is left untouched, because a proxy may answer or refuse every property.
  if (result instanceof Error && outcomeOf(result)) throw result;
}

module.exports = { OUTCOME, checkResult, outcomeOf };
