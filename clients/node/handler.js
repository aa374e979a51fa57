"use strict";
// The errors that a function of a `handler` destination can throw, and the program that calls it.

// Identifies the errors even if the application bundles its own copy of this module.
const OUTCOME = Symbol.for("litepost.outcome");

class Permanent extends Error {
  name = "Permanent";
  [OUTCOME] = "permanent";
}

class Unavailable extends Error {
  name = "Unavailable";
  [OUTCOME] = "unavailable";
}

/** The relay's entry point. */
function serve() {
  return require("./lib/handler-host.js").serve((error) => error?.[OUTCOME]);
}

module.exports = { Permanent, Unavailable, serve };
