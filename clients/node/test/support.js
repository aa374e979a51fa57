// Temporary projects, the litepost program, and one interface to the drivers.
"use strict";

const { execFile } = require("node:child_process");
const fs = require("node:fs");
const os = require("node:os");
const path = require("node:path");
const { promisify } = require("node:util");

const ROOT = path.resolve(__dirname, "../../..");
const LITEPOST = process.env.LITEPOST_BIN ?? path.join(ROOT, "target/debug/litepost");
const CONFIG = `[app.shop]
database = "shop.db"
[app.shop.sink.audit]
type = "file"
connection = { path = "events.jsonl" }
`;

/** A temporary directory with a relay configuration for shop.db. It is removed after the test. */
function project(t) {
  const dir = fs.mkdtempSync(path.join(os.tmpdir(), "litepost-node-"));
  t.after(() => fs.rmSync(dir, { recursive: true, force: true }));
  // With NODE_TEST_CONTEXT, a nested `node --test` would run nothing.
  const { NODE_TEST_CONTEXT: _, ...env } = process.env;
  env.PATH = [path.dirname(LITEPOST), path.join(ROOT, "node_modules/.bin"), env.PATH].join(path.delimiter);
  const self = {
    dir,
    env,
    file: (name) => path.join(dir, name),
    read: (name) => fs.readFileSync(self.file(name), "utf8"),
    write(name, text) {
      fs.mkdirSync(path.dirname(self.file(name)), { recursive: true });
      fs.writeFileSync(self.file(name), text);
    },
    async run(program, ...args) {
      const running = promisify(execFile)(program, args, { cwd: dir, env });
      running.child.stdin.end();
      try {
        return (await running).stdout;
      } catch (error) {
        error.message += error.stdout;
        throw error;
      }
    },
    litepost: (...args) => self.run(LITEPOST, ...args),
    /** Runs the relay, verifies the database, and returns every event delivered so far. */
    async deliver() {
      await self.litepost("run", "--until-idle");
      await self.litepost("verify");
      return self
        .read("events.jsonl")
        .trimEnd()
        .split("\n")
        .map((line) => JSON.parse(line));
    },
    /** Makes the workspace's packages available. */
    link: () => fs.symlinkSync(path.join(ROOT, "node_modules"), self.file("node_modules")),
  };
  self.write("litepost.toml", CONFIG);
  return self;
}

function synchronous(db) {
  return {
    db,
    exec: async (sql) => db.exec(sql),
    async transaction(work) {
      db.exec("BEGIN IMMEDIATE");
      try {
        const result = await work(db);
        db.exec("COMMIT");
        return result;
      } catch (error) {
        db.exec("ROLLBACK");
        throw error;
      }
    },
  };
}

function libsql(db) {
  return {
    db,
    exec: (sql) => db.executeMultiple(sql),
    async transaction(work) {
      const tx = await db.transaction("write");
      try {
        const result = await work(tx);
        await tx.commit();
        return result;
      } finally {
        tx.close();
      }
    },
  };
}

const DRIVERS = {
  "better-sqlite3": (file) => synchronous(new (require("better-sqlite3"))(file)),
  "better-sqlite3-bigint": (file) => synchronous(new (require("better-sqlite3"))(file).defaultSafeIntegers()),
  libsql: (file) =>
    libsql(require("@libsql/client").createClient({ url: file === ":memory:" ? file : `file:${file}` })),
  "node:sqlite": (file) => synchronous(new (require("node:sqlite").DatabaseSync)(file, { timeout: 60_000 })),
};

const drivers = Object.keys(DRIVERS);

/** A project with an open connection to its shop.db, or to `file`. */
function open(t, driver, file) {
  const app = project(t);
  const connection = DRIVERS[driver](file ?? app.file("shop.db"));
  t.after(() => connection.db.close());
  return { ...app, ...connection };
}

module.exports = { DRIVERS, ROOT, drivers, open, project };
