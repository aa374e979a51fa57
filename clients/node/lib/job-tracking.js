// What marks a tracked job and a hook's event, and how a progress or a result is encoded.
// Invariant: a value that cannot be stored yields a message and throws nothing, because an error would repeat the job.
"use strict";

const { json } = require("./values.js");

const TRACK_HEADER = "litepost-track";
// The relay and the indexes look for this text in the stored headers.
const TRACK_TEXT = `"${TRACK_HEADER}":`;
const DEAD_HEADER = "litepost-dead";
const DEAD_TOPIC = "$litepost.dead";
// Follows the job's name in the type of its hook's event.
const DEAD_SUFFIX = ":dead";

// True on the event of a tracked call. The application may bundle its own copy of this package.
const IS_TRACKED = Symbol.for("litepost.tracked");

const PROGRESS_BYTES_MAX = 4096;
const RESULT_BYTES_MAX = 65_536;
const MESSAGE_CHARS_MAX = 300;

/** @typedef {{ text?: string, error?: string }} Encoded JSON, or the reason why there is none. */

/**
 * @param {unknown} value
 * @param {string} what
 * @param {number} maxBytes
 * @returns {Encoded}
 */
function encode(value, what, maxBytes) {
  const refusal = `the ${what} was not stored`;
  try {
    const text = json(value, refusal, { keepsNumbers: true });
    const bytes = Buffer.byteLength(text);
    return bytes <= maxBytes
      ? { text }
      : { error: `${refusal}: its JSON has ${bytes} bytes, and the limit is ${maxBytes}` };
  } catch (error) {
    // A cycle, a getter or `toJSON` throws an error that is not ours.
    const [cause] = String(Object(error).message).split("\n");
    const message = cause.startsWith(refusal) ? cause : `${refusal}: ${cause}`;
    return { error: message.slice(0, MESSAGE_CHARS_MAX).toWellFormed() };
  }
}

/**
 * @param {unknown} value
 * @returns {Encoded}
 */
function encodeProgress(value) {
  return encode(value ?? null, "progress", PROGRESS_BYTES_MAX);
}

/**
 * @param {unknown} value
 * @returns {Encoded}
 */
function encodeResult(value) {
  return value === undefined ? {} : encode(value, "result", RESULT_BYTES_MAX);
}

/**
 * Whether a relay would track the event in a jobs sink.
 * @param {import("../testing.js").StoredEvent} event
 */
function hasTrackHeader({ headers }) {
  return JSON.stringify(headers).includes(TRACK_TEXT);
}

function ignoreProgress() {}

/**
 * Adds to an event what describes its call. That is not enumerable, because a handler may pass the event on.
 * @template {object} Event
 * @param {Event} event
 * @param {number} attempt
 * @param {() => AbortSignal} signal
 * @param {(value: unknown) => void} [progress] only for a tracked call
 * @returns {Event}
 */
function withCall(event, attempt, signal, progress) {
  if (progress) Object.defineProperty(event, IS_TRACKED, { value: true });
  return Object.defineProperties(event, {
    attempt: { value: attempt },
    signal: { get: signal },
    progress: { value: progress ?? ignoreProgress, writable: true },
  });
}

/**
 * The event, or a copy if it has no `progress`, as when a test or a wrapper has built it.
 * @param {import("../handler.js").Event} event
 * @returns {import("../index.js").JobEvent}
 */
function withProgress(event) {
  if ("progress" in event) return /** @type {import("../index.js").JobEvent} */ (event);
  const properties = { ...Object.getOwnPropertyDescriptors(event), progress: { value: ignoreProgress } };
  return Object.create(Object.getPrototypeOf(event), properties);
}

module.exports = {
  DEAD_HEADER,
  DEAD_SUFFIX,
  DEAD_TOPIC,
  IS_TRACKED,
  TRACK_HEADER,
  TRACK_TEXT,
  encodeProgress,
  encodeResult,
  hasTrackHeader,
  withCall,
  withProgress,
};
