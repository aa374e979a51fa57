"use strict";
// Node.js functions as `handler` destinations of the real relay.

const assert = require("node:assert/strict");
const { spawnSync } = require("node:child_process");
const { once } = require("node:events");
const fs = require("node:fs");
const http = require("node:http");
const net = require("node:net");
const os = require("node:os");
const path = require("node:path");
const { test } = require("node:test");
const { inspect } = require("node:util");
const { isConnectFailure } = require("../lib/handler-outage.js");
const { project } = require("./support.js");

const BIN = path.resolve(process.env.LITEPOST_BIN ?? path.join(__dirname, "../../../target/debug/litepost"));
// For tests that wait for a timeout. The same setting limits the start of a process, which is slow on a busy machine.
const TIMEOUT_MS = 10_000;
const TIMEOUT = `timeout = "${TIMEOUT_MS}ms"`;

const BODY = `
console.log("imported");
function handle(event) {
  fs.appendFileSync("calls", JSON.stringify(event) + "\\n");
  switch (event.payload) {
    case "throw": throw new RangeError("no \\ud800 such order");
    case "null": case null: throw null;
    case "permanent": throw new Permanent("never");
    case "down": if (fs.existsSync("down")) throw new Unavailable("the mail server is down"); break;
    case "once": if (!fs.existsSync("failed")) throw new Error(fs.writeFileSync("failed", "")); break;
    case "exit": process.exit(3);
    case "hang": for (;;);
    case "retry": if (event.attempt < 2) throw new Retry(0); break;
    case "cause": throw new Error("outer", { cause: (function connect() { return new Error("inner"); })() });
    case "warn": console.warn("careful", event.key); break;
    case "fork": return new Promise((resolve, reject) => {
      fs.writeFileSync("child.cjs", "process.send(1, () => process.exit())");
      child.fork("child.cjs").on("message", resolve).on("error", reject);
    });
    case "stray": Promise.reject(new Error("stray")); break;
    case "print":
      process.stdout.write("{}");
      fs.writeSync(1, "raw\\n");
      child.execSync("echo child", { stdio: ["ignore", "inherit", "inherit"] });
  }
}
async function handleAsync(event) {
  await new Promise((resolve) => setTimeout(resolve, 1));
  handle(event);
}
async function late(event) {
  handle(event);
  if (event.payload === "reads") event.signal.throwIfAborted();
  if (event.payload === "child") fs.writeFileSync("pid", String(child.spawn("sleep", ["600"], { stdio: "ignore" }).pid));
  await new Promise((resolve) => setTimeout(resolve, ${TIMEOUT_MS + 2000}));
}
function handleBatch(events) {
  events.forEach(handle);
  fs.appendFileSync("batches", events.map((event) => event.payload + event.attempt) + " ");
}
function returning(argument) {
  const payloads = [argument].flat().map((event) => event.payload);
  if (payloads.includes("permanent")) return new Permanent("never");
  if (payloads.includes("retry")) return Promise.resolve(new Retry(0));
  if (payloads.includes("down")) return new Unavailable("no mail server");
  return payloads.includes("error") ? new Error("ignored") : [new Permanent("ignored")];
}
const call = (event) => fetch(event.payload);
const arrived = [];
async function meet(event) {
  try {
    await new Promise((resolve, reject) => {
      event.signal.addEventListener("abort", () => reject(event.signal.reason));
      if (event.payload !== "absent" && arrived.push(resolve) === 3) for (const release of arrived) release();
    });
  } finally {
    handle(event);
  }
}
`;
const MODULES = {
  "work.mjs": `import fs from "node:fs"; import child from "node:child_process";
    import { Permanent, Retry, Unavailable } from "litepost/handler"; ${BODY} export { handle, handleAsync, handleBatch, meet, late, call, returning };`,
  "work.cjs": `const fs = require("node:fs"), child = require("node:child_process");
    const { Permanent, Retry, Unavailable } = require("litepost/handler"); ${BODY}
    module.exports = Object.freeze({ handle, handleAsync });`,
};

/** An application with the package installed, and one event for each `[key, payload]`. */
function site(t, handler, events, keys = "") {
  const folder = fs.mkdtempSync(path.join(os.tmpdir(), "litepost-handler-"));
  t.after(() => fs.rmSync(folder, { recursive: true }));
  const file = (name) => path.join(folder, name);
  fs.mkdirSync(file("node_modules"));
  fs.symlinkSync(path.join(__dirname, ".."), file("node_modules/litepost"));
  for (const [name, source] of Object.entries(MODULES)) fs.writeFileSync(file(name), source);
  fs.writeFileSync(
    file("litepost.toml"),
    `[app.shop]\ndatabase = "shop.db"\n[app.shop.sink.work]\ntype = "handler"\n${keys}
     retry = { first = "1ms", cap = "1ms", max_attempts = 2 }
     connection.node = "${handler}"
     connection.interpreter = ['${process.execPath}']`,
  );
  const litepost = (...args) => {
    const { status, stdout, stderr } = spawnSync(BIN, args, { cwd: folder, encoding: "utf8", timeout: 120_000 });
    return { status, stdout, output: stdout + stderr };
  };
  const sql = (text) => {
    const { status, stdout, stderr } = spawnSync("sqlite3", [file("shop.db"), text], { encoding: "utf8" });
    assert.equal(status, 0, stderr);
    return stdout.split("\n").slice(0, -1);
  };
  litepost("migrate", "--database", "shop.db");
  const rows = events.map(
    ([key, payload]) => `('t', '${key}', ${payload.startsWith("x'") ? payload : `'${payload}'`})`,
  );
  sql(`PRAGMA journal_mode = WAL; INSERT INTO litepost_outbox (topic, key, payload) VALUES ${rows}`);
  const received = () => fs.readFileSync(file("calls"), "utf8").trimEnd().split("\n").map(JSON.parse);
  return {
    file,
    litepost,
    sql,
    received,
    calls: () => received().map((event) => event.payload),
    dead: () => sql("SELECT error_code, reason, attempts FROM litepost_dead ORDER BY seq"),
    /** Runs the relay until no event waits for a retry. */
    drain() {
      let output = litepost("run", "--until-idle").output;
      for (let run = 0; run < 10 && sql("SELECT 1 FROM litepost_blocked").length; run++) {
        output += litepost("run", "--until-idle").output;
      }
      return output;
    },
  };
}

test("the function gets parsed events", (t) => {
  const app = site(t, "./work.mjs:handle", [
    ["a", '{"n": 1}'],
    ["a", "a\u2028b"],
    ["a", "x'00ff'"],
  ]);
  app.drain();
  assert.deepEqual(app.calls(), [{ n: 1 }, "a\u2028b", Buffer.from([0, 255]).toJSON()]);
  const { id, createdAt, ...rest } = app.received()[0];
  assert.ok(id && createdAt > 0);
  const unset = { type: "", headers: {}, version: null, source: null };
  assert.deepEqual(rest, { seq: 1, topic: "t", key: "a", payload: { n: 1 }, ...unset });
});

for (const handler of ["./work.mjs:handle", "./work.mjs:handleAsync", "work.cjs:handle", "work.cjs:handleAsync"]) {
  test(`a failure of ${handler} affects only its key`, (t) => {
    const events = [
      ["a", "stray"],
      ["b", "once"],
      ["b", "after"],
      ["c", "permanent"],
      ["d", "print"],
      ["e", "null"],
    ];
    const app = site(t, handler, events);
    const output = app.drain();
    const only = (...payloads) => app.calls().filter((call) => payloads.includes(call));
    assert.deepEqual(only("once", "after"), ["once", "once", "after"]);
    assert.deepEqual(only("stray", "permanent", "print"), ["stray", "permanent", "print"]);
    assert.deepEqual(app.dead(), ["Permanent|permanent|1", "Error|max_attempts|2"]);
    for (const printed of ["imported", "raw", "child"]) assert.ok(output.includes(printed), output);
  });
}

for (const batch of [false, true]) {
  test(`with batch = ${batch}, a returned error of ours counts as thrown, and other results are ignored`, (t) => {
    const events = ["list", "permanent", "retry", "error"].map((payload) => [payload, payload]);
    const app = site(t, "./work.mjs:returning", events, `connection.batch = ${batch}`);
    app.drain();
    assert.deepEqual(app.dead(), ["Permanent|permanent|1", "retry_requested|max_attempts|2"]);

    app.sql("INSERT INTO litepost_outbox (topic, payload) VALUES ('t', 'down')");
    assert.match(app.drain(), /no mail server/);
    assert.deepEqual(app.sql("SELECT sum(delivered) FROM litepost_cursor"), ["2"]);
  });
}

test("max_attempts holds when the only event throws", (t) => {
  const app = site(t, "./work.mjs:handle", [["a", "throw"]]);
  app.drain();
  assert.deepEqual(app.dead(), ["RangeError|max_attempts|2"]);
});

test("an exit or a hang rejects only its event", (t) => {
  const events = [
    ["a", "before"],
    ["b", "exit"],
    ["c", "hang"],
    ["d", "after"],
  ];
  const app = site(t, "./work.mjs:handle", events, TIMEOUT);
  app.drain();
  assert.deepEqual(app.calls().sort(), ["after", "before", "exit", "exit", "hang", "hang"]);
  assert.deepEqual(app.dead(), ["exited|max_attempts|2", "timeout|max_attempts|2"]);
});

test("an outage costs no attempt", (t) => {
  const app = site(t, "./work.mjs:handle", [["a", "down"]]);
  fs.writeFileSync(app.file("down"), "");
  for (let run = 0; run < 3; run++) assert.match(app.drain(), /the mail server is \[payload\]/);
  fs.rmSync(app.file("down"));
  assert.match(app.drain(), /1 delivered, 0 dead/);
});

test("a late call is delivered unless it has read its signal, and its children end", (t) => {
  const events = ["child", "reads"].map((payload) => [payload, payload]);
  const app = site(t, "./work.mjs:late", events, `${TIMEOUT}\nconcurrency = 2`);
  app.drain();
  assert.deepEqual(app.calls().sort(), ["child", "reads", "reads"]);
  assert.deepEqual(app.dead(), ["timeout|max_attempts|2"]);
  const commandLine = `/proc/${fs.readFileSync(app.file("pid"), "utf8")}/cmdline`;
  assert.ok(!fs.existsSync(commandLine) || !fs.readFileSync(commandLine).includes("sleep"));
});

test("a clean exit lets a file stream finish its writes", (t) => {
  const app = site(t, "./report.cjs:write", [["a", "x"]]);
  // The writes begin at the last moment, as on a slow disk.
  fs.writeFileSync(
    app.file("report.cjs"),
    `const report = require("node:fs").createWriteStream("report");
     exports.write = () => process.stdin.once("end", () => ["a", "b"].forEach((text) => report.write(text)));`,
  );
  app.drain();
  assert.equal(fs.readFileSync(app.file("report"), "utf8"), "ab");
});

for (const [server, expected] of [
  ["", "began sent"],
  ["listen()", "began"],
  ["listen().unref()", "began"],
  // Bun's report lists no handles.
  ["listen(); process.report.getReport = () => ({ libuv: [] })", "began"],
]) {
  test(`a clean exit emits beforeExit, and waits unless it holds a port: ${server || "no server"}`, (t) => {
    const app = site(t, "./report.cjs:run", [["a", "x"]]);
    fs.writeFileSync(
      app.file("report.cjs"),
      `const note = (text) => require("node:fs").appendFileSync("report", text);
       const listen = () => require("node:net").createServer().listen(0, "127.0.0.1");
       ${server}
       process.on("beforeExit", () => { note("began"); setTimeout(note, 500, " sent"); });
       exports.run = () => {};`,
    );
    app.drain();
    assert.equal(fs.readFileSync(app.file("report"), "utf8"), expected);
  });
}

test("a handler can fork", (t) => {
  assert.match(site(t, "./work.mjs:handle", [["a", "fork"]]).drain(), /1 delivered, 0 dead/);
});

/** A server on the loopback address that treats each connection with `onConnection`, and its URL. */
async function listen(onConnection) {
  const server = net.createServer(onConnection).listen(0, "127.0.0.1");
  await once(server, "listening");
  return [server, `http://127.0.0.1:${server.address().port}/`];
}

test("only a failure before the connection is an outage", async () => {
  const clients = [
    (url, signal) => fetch(url, { signal }),
    (url, signal) => once(http.get(url, { signal }), "response"),
  ];
  const states = {
    refusing: undefined,
    silent: (socket) => socket.on("error", () => {}).unref(),
    resetting: (socket) => socket.once("data", () => socket.resetAndDestroy()),
  };
  for (const [state, onConnection] of Object.entries(states)) {
    const [server, url] = await listen(onConnection);
    if (state === "refusing") server.close();
    const signal = AbortSignal.timeout(state === "silent" ? 500 : 120_000);
    const errors = await Promise.all(clients.map((client) => client(url, signal).then(assert.fail, (error) => error)));
    server.close();
    for (const error of [...errors, new Error("wrapped", { cause: new AggregateError(errors) })]) {
      assert.equal(isConnectFailure(error), state === "refusing", `${state}: ${error}`);
    }
  }
  const circular = new Error("circular");
  circular.cause = circular;
  for (const [error, isOutage] of [
    [{ code: "EDNS", syscall: "getaddrinfo" }, true],
    [{ code: "ETIMEDOUT", syscall: "connect" }, true],
    [{ code: "ETIMEDOUT", syscall: "read" }, false],
    [{ code: "ETIMEDOUT", message: "Connection timeout" }, true],
    [{ code: "ETIMEDOUT", message: "Timeout" }, false],
    [{ cause: { code: "UND_ERR_CONNECT_TIMEOUT" } }, true],
    [{ errors: [{ code: "ECONNREFUSED" }, { code: "ECONNRESET" }] }, false],
    [circular, false],
  ]) {
    assert.equal(isConnectFailure(error), isOutage, inspect(error));
  }
});

test("a refused connection counts as an attempt only with retry settings", async (t) => {
  const [server, url] = await listen();
  server.close();
  const app = site(t, "./work.mjs:call", [["a", url]]);
  const config = fs.readFileSync(app.file("litepost.toml"), "utf8");
  fs.writeFileSync(app.file("litepost.toml"), config.replace(/retry = .*/, ""));
  app.litepost("run", "--until-idle");
  assert.deepEqual(app.sql("SELECT error_code, attempts FROM litepost_blocked"), ["connect_failed|0"]);
  fs.writeFileSync(app.file("litepost.toml"), config);
  app.litepost("retry", "shop.work");
  app.drain();
  assert.deepEqual(app.dead(), ["TypeError|max_attempts|2"]);
});

test("check --connect reports a bad name or a missing package", (t) => {
  for (const [handler, error] of [
    ["./absent.js:handle", /Cannot find module/],
    ["./work.cjs:absent", /exports no function named absent/],
    ["./work.cjs:handle", /install the litepost package/],
  ]) {
    const app = site(t, handler, [["a", "x"]]);
    if (handler.endsWith("cjs:handle")) fs.unlinkSync(app.file("node_modules/litepost"));
    const { status, output } = app.litepost("check", "--connect");
    assert.notEqual(status, 0);
    assert.match(output, error);
  }
});

test("with `processes`, calls share a process, and a timeout aborts only its own", (t) => {
  const events = ["absent", "warn", "warn", "warn"].map((payload, key) => [key, payload]);
  const app = site(t, "./work.mjs:meet", events, `${TIMEOUT}\nconcurrency = 4\nconnection.processes = 1`);
  const output = app.litepost("run", "--until-idle").output + app.drain();
  assert.deepEqual(app.calls(), ["warn", "warn", "warn", "absent", "absent"]);
  assert.deepEqual(app.dead(), ["timeout|max_attempts|2"]);
  for (const { id, key } of app.received().slice(0, 3)) {
    const record = JSON.parse(output.split("\n").find((line) => line.includes(`careful ${key}`)));
    assert.deepEqual([record.level, record.event_id], ["WARN", id]);
  }
});

test("a handler sees its attempt, and a dead letter keeps the stack with its causes", (t) => {
  const app = site(t, "./work.mjs:handleAsync", [
    ["a", "retry"],
    ["b", "cause"],
  ]);
  app.drain();
  assert.deepEqual(app.dead(), ["Error|max_attempts|2"]);
  assert.equal(app.calls().filter((call) => call === "retry").length, 2);
  const { error, traceback } = JSON.parse(app.litepost("dead", "show", "1", "--json").stdout);
  assert.equal(error, "Error: outer");
  assert.match(traceback, /^Error: outer\n +at handle .*Caused by: Error: inner\n +at connect /s);
});

for (const type of ["module", "commonjs"]) {
  test(`a TypeScript handler in a ${type} project loads through its tsx`, (t) => {
    const app = site(t, "./mail.ts:send", [["a", "x"]]);
    fs.writeFileSync(app.file("package.json"), JSON.stringify({ type }));
    fs.writeFileSync(app.file("words.ts"), 'export enum Word { Hello = "hello" }');
    fs.writeFileSync(
      app.file("mail.ts"),
      `import { Word } from "./words"; import { Permanent, type Event } from "litepost/handler";
       export function send(event: Event) { throw new Permanent(Word.Hello + event.key); }`,
    );
    assert.match(app.litepost("check", "--connect").output.replace(/\s+/g, " "), /npm install tsx/);
    fs.symlinkSync(path.dirname(require.resolve("tsx/package.json")), app.file("node_modules/tsx"));
    app.drain();
    assert.deepEqual(app.dead(), ["Permanent|permanent|1"]);
    assert.match(app.litepost("dead", "show", "1").stdout, /helloa.*mail\.ts:2:/s);
  });
}

test("a TypeScript handler loads through Node's own type stripping", (t) => {
  const app = site(t, "./mail.mts:send", [["a", "x"]]);
  fs.writeFileSync(app.file("words.mts"), 'export const hello: string = "hello";');
  fs.writeFileSync(
    app.file("mail.mts"),
    `import { hello } from "./words.mts"; import { Permanent, type Event } from "litepost/handler";
     export function send(event: Event): void { throw new Permanent(hello + event.key); }`,
  );
  app.drain();
  assert.deepEqual(app.dead(), ["Permanent|permanent|1"]);
  assert.match(app.litepost("dead", "show", "1").stdout, /helloa.*mail\.mts:2:/s);
  fs.writeFileSync(app.file("words.mts"), 'export enum Word { Hello } export const hello = "hello";');
  assert.match(app.litepost("check", "--connect").output.replace(/\s+/g, " "), /npm install tsx/);
});

test("a batch is narrowed to its bad events, in order", (t) => {
  const events = ["a", "b", "permanent", "retry"].map((payload) => ["k", payload]);
  const app = site(t, "./work.mjs:handleBatch", events, "connection.batch = true");
  app.drain();
  assert.equal(fs.readFileSync(app.file("batches"), "utf8"), "a1,b1 retry2 ");
  assert.deepEqual(app.dead(), ["Permanent|permanent|1"]);
});

test("a relay without job_options is refused before the handler is imported", (t) => {
  const app = project(t);
  app.link();
  app.write("handlers.js", 'console.log("imported"); exports.handle = () => {};');
  const options = { handler: "./handlers.js:handle", revision: 2, concurrent: false, detect_outages: true };
  const input = `${JSON.stringify({ hello: { protocol: 1, options } })}\n`;

  const command = ["-e", "require('litepost/handler').serve()"];
  const host = spawnSync(process.execPath, command, { cwd: app.dir, input, encoding: "utf8" });

  const error = "the application's litepost package requires a relay of version 0.1.8 or later; upgrade the relay";
  assert.deepEqual(JSON.parse(host.stdout), { error });
  assert.deepEqual([host.status, host.stderr], [1, ""]);
});
