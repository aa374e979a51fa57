"use strict";
// Tags what a handler prints with its level and the event's id, for the relay's log.

const { AsyncLocalStorage } = require("node:async_hooks");

const RECORD_START = "\x1e";
const CHARS_MAX = 8000;
/** @type {["debug" | "warn" | "error", string][]} */
const LEVELS = [
  ["debug", "debug"],
  ["warn", "warn"],
  ["error", "error"],
];

/**
 * The running call. It has no `eventId` if it has several events.
 * @type {AsyncLocalStorage<{ eventId?: string, job: InstanceType<typeof import("./handler-job.js").JobCall> }>}
 */
const currentCall = new AsyncLocalStorage();

/** Makes each write to `process.stdout` or `process.stderr` one record on stderr. */
function tagOutput() {
  const write = process.stderr.write.bind(process.stderr);
  let level = "info";
  /** @type {(chunk: string | Uint8Array, ...rest: any[]) => boolean} */
  const tagged = (chunk, ...rest) => {
    const text = (typeof chunk === "string" ? chunk : Buffer.from(chunk).toString()).trimEnd();
    let records = "";
    for (let start = 0; start < text.length; start += CHARS_MAX) {
      const message = text.slice(start, start + CHARS_MAX).toWellFormed();
      records += `${RECORD_START}${JSON.stringify({ level, event: currentCall.getStore()?.eventId, message })}\n`;
    }
    const done = rest.find((argument) => typeof argument === "function");
    return write(records, done);
  };
  process.stdout.write = tagged;
  process.stderr.write = tagged;
  for (const [method, name] of LEVELS) {
    const print = console[method].bind(console);
    console[method] = (...values) => {
      const outer = level;
      level = name;
      try {
        print(...values);
      } finally {
        level = outer;
      }
    };
  }
}

module.exports = { currentCall, tagOutput };
