// Released entry points, exports, options, result fields and error codes remain.
"use strict";

const assert = require("node:assert/strict");
const fs = require("node:fs");
const path = require("node:path");
const { test } = require("node:test");

const PACKAGE = path.dirname(__dirname);
const RELEASED = path.join(PACKAGE, "../../tests/release/interfaces/node.txt");

/** Each exported declaration, with its members and string literals. The names of parameters may change. */
function* declared(file) {
  const text = fs.readFileSync(file, "utf8").replaceAll(/\/\*[\s\S]*?\*\/|\/\/.*/g, "");
  for (const declaration of text.split(/^export /m).slice(1)) {
    const [, name] = /^\w+ (\w+)/.exec(declaration);
    yield name;
    const members = declaration.replaceAll(/\([^()]*\)/g, ":");
    for (const [, member, optional] of members.matchAll(/[{;]\s*(?:readonly )?(\w+)(\??):/g)) {
      yield `${name}.${member}`;
      if (optional) yield `${name}.${member} is optional`;
    }
    for (const [literal] of members.matchAll(/"\w+"/g)) yield `${name} ${literal}`;
  }
}

function* names() {
  for (const [entry, files] of Object.entries(require("../package.json").exports)) {
    const module = path.posix.join("litepost", entry);
    yield module;
    if (files.types === undefined) continue;
    for (const name of Object.keys(require(path.join(PACKAGE, files.default)))) yield `${module} exports ${name}`;
    for (const name of declared(path.join(PACKAGE, files.types))) yield `${module} declares ${name}`;
  }
}

test("released names remain", () => {
  const current = new Set(names());
  let released = fs.readFileSync(RELEASED, "utf8").split("\n").filter(Boolean);
  if ("LITEPOST_RECORD_RELEASE" in process.env) {
    released = [...new Set([...released, ...current])].sort();
    fs.writeFileSync(RELEASED, `${released.join("\n")}\n`);
  }
  assert.ok(released.includes("litepost exports enqueue"));
  assert.deepEqual(
    released.filter((name) => !current.has(name)),
    [],
  );
});
