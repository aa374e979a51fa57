"use strict";

const assert = require("node:assert/strict");
const fs = require("node:fs");
const path = require("node:path");
const { test } = require("node:test");
const { ROOT, project } = require("./support.js");

const PROGRAM = `const db = new Database("shop.db");
migrate(db);
db.transaction(() => enqueue(db, "orders", { id: 501 }, { key: 501 })).immediate();
console.log(readEvents(db).length);
`;

test("the packed package installs alone and works from ESM, CommonJS and TypeScript", async (t) => {
  const app = project(t);
  app.write("package.json", '{ "private": true }');
  const archive = (await app.run("npm", "pack", "--silent", path.dirname(__dirname))).trim();
  await app.run("npm", "install", "--offline", "--no-audit", "--no-fund", `./${archive}`);
  const driver = JSON.stringify(require.resolve("better-sqlite3"));
  app.write(
    "esm.mjs",
    `import Database from ${driver};
    import { enqueue, migrate } from "litepost";
    import { readEvents } from "litepost/testing";
    import "litepost/handler";
    ${PROGRAM}`,
  );
  app.write(
    "common.cjs",
    `const Database = require(${driver});
    const { enqueue, migrate } = require("litepost");
    const { readEvents } = require("litepost/testing");
    require("litepost/handler");
    ${PROGRAM}`,
  );
  assert.equal(await app.run("node", "esm.mjs"), "1\n");
  assert.equal(await app.run("node", "common.cjs"), "2\n");
  assert.deepEqual(
    (await app.deliver()).map((event) => event.key),
    ["501", "501"],
  );

  const typed = `import { insertStatement } from "litepost";
    import type { StoredEvent } from "litepost/testing";
    export const topic: StoredEvent["topic"] = insertStatement("t", {}).sql;`;
  app.write("esm.mts", typed);
  app.write("common.cts", typed);
  await app.run("tsc", "--strict", "--noEmit", "--module", "nodenext", "esm.mts", "common.cts");
});

test("an install from a git URL gives the client, and nothing else", async (t) => {
  const app = project(t);
  for (const name of ["package.json", "package-lock.json", ".gitignore", "Cargo.toml", "clients/node"]) {
    fs.cpSync(path.join(ROOT, name), app.file(`repository/${name}`), { recursive: true });
  }
  const git = (...args) => app.run("git", "-C", "repository", "-c", "user.name=t", "-c", "user.email=t@t", ...args);
  for (const args of [["init"], ["add", "."], ["commit", "-m", "all"]]) await git(...args);
  app.write("package.json", '{ "private": true }');
  // With an empty cache, any attempt to install the development tools fails.
  const offline = ["--offline", "--cache", app.file("cache"), "--no-audit", "--no-fund"];
  await app.run("npm", "install", ...offline, `git+file://${app.file("repository")}`);
  const client = require("../package.json");
  const installed = JSON.parse(app.read("node_modules/litepost/package.json"));
  assert.deepEqual([installed.version, installed.engines], [client.version, client.engines]);
  assert.equal(JSON.stringify(installed.exports).replaceAll("/clients/node", ""), JSON.stringify(client.exports));
  assert.deepEqual(fs.readdirSync(app.file("node_modules/litepost")).sort(), ["clients", "package.json"]);
  app.write(
    "main.mjs",
    `import { insertStatement } from "litepost";
    import { deliver } from "litepost/testing";
    import { Permanent } from "litepost/handler";
    console.log(insertStatement("t", {}).args.length > 0, deliver.name, Permanent.name);`,
  );
  assert.equal(await app.run("node", "main.mjs"), "true deliver Permanent\n");
});
