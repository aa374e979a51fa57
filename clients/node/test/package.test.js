"use strict";

const assert = require("node:assert/strict");
const path = require("node:path");
const { test } = require("node:test");
const { project } = require("./support.js");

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
