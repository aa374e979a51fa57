"use strict";
// The program that the relay starts for a Node.js `handler`. It speaks the exec protocol, one event per batch.

const fs = require("node:fs");
const { pathToFileURL } = require("node:url");
const util = require("node:util");

const PROTOCOL = 1;
// How long a call may continue after the relay has gone.
const GRACE_MS = 5000;
const MESSAGE_CHARS_MAX = 2000;

/**
 * Sends all other output to stderr, which the relay logs.
 * @returns {(text: string) => void} writes to the original stdout
 */
function takeStdout() {
  /** @type {number} */
  let reply;
  try {
    reply = fs.openSync("/dev/fd/1", "w");
  } catch {
    // Without /dev/fd, only `process.stdout` can be redirected.
    const write = process.stdout.write.bind(process.stdout);
    process.stdout.write = process.stderr.write.bind(process.stderr);
    return write;
  }
  // Node.js has no dup2, but a new file gets the lowest free descriptor. This also covers child processes and loggers.
  fs.closeSync(1);
  fs.openSync("/dev/fd/2", "w");
  return (text) => fs.writeFileSync(reply, text);
}

/** @param {unknown} error */
function describe(error) {
  const text = error instanceof Error ? `${error.name}: ${error.message}` : util.inspect(error);
  // The relay refuses unpaired surrogates.
  return text.slice(0, MESSAGE_CHARS_MAX).toWellFormed();
}

/** @param {string} name `file:export` */
async function load(name) {
  const at = name.lastIndexOf(":");
  const exported = name.slice(at + 1);
  const loaded = await import(pathToFileURL(name.slice(0, at)).href);
  // `import` does not detect every CommonJS export.
  const found = [loaded[exported], loaded.default?.[exported]].find((value) => typeof value === "function");
  if (!found) throw new TypeError(`the module exports no function named ${exported}`);
  if (util.types.isGeneratorFunction(found)) throw new TypeError("a generator cannot be a handler");
  return found;
}

/**
 * @param {Record<string, any>} sent
 * @returns {import("../handler.js").Event}
 */
function toEvent({ payload_base64: bytes, created_at: createdAt, ...fields }) {
  const payload = bytes === undefined ? fields.payload : Buffer.from(bytes, "base64");
  const { id, seq, topic, type, key = null, headers = {}, version = null, source = null } = fields;
  return { id, seq, topic, key, type, payload, headers, version, source, createdAt };
}

/** Yields the relay's messages. `readline` would also split at U+2028, which JSON strings may contain. */
async function* messages() {
  let line = "";
  for await (const chunk of process.stdin.setEncoding("utf8")) {
    const parts = chunk.split("\n");
    const rest = parts.pop() ?? "";
    for (const part of parts) {
      yield JSON.parse(line + part);
      line = "";
    }
    line += rest;
  }
}

function watchProcess() {
  // A service manager signals every process of the service. The relay stops this one after the current call.
  process.on("SIGTERM", () => {});
  process.stdin.on("end", () => setTimeout(() => process.exit(1), GRACE_MS));
  // A promise that an earlier call did not await must not fail the current one.
  process.on("unhandledRejection", (error) => console.error("unhandled rejection:", error));
  process.on("uncaughtException", (error) => {
    // The relay quotes the last line.
    console.error(error);
    console.error(describe(error));
    process.exit(1);
  });
}

/**
 * Runs until stdin is closed.
 * @param {(error: unknown) => string | undefined} outcomeOf the outcome that an error asks for
 */
async function serve(outcomeOf) {
  const write = takeStdout();
  const send = (/** @type {object} */ message) => write(`${JSON.stringify(message)}\n`);
  watchProcess();
  let handler;
  for await (const { hello, batch, events } of messages()) {
    try {
      if (hello) handler = await load(hello.options.handler);
      else await handler(toEvent(events[0]));
      send(hello ? { ready: { protocol: PROTOCOL } } : { batch, outcomes: [{ ok: true }] });
    } catch (error) {
      const [why, outcome] = [describe(error), outcomeOf(error)];
      if (outcome !== "unavailable") console.error(error);
      const code = error instanceof Error ? String(error.name).toWellFormed() : "Error";
      const rejected = { rejected: why, code, permanent: outcome === "permanent" };
      if (hello) send({ error: `${hello.options.handler}: ${why}` });
      else send({ batch, outcomes: [outcome === "unavailable" ? { unavailable: why } : rejected] });
    }
  }
  // The application may hold connections open.
  process.exit(0);
}

module.exports = { serve };
