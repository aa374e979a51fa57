// Prints the entry points, exports, options, result fields and error codes of the package in the directory of its argument.
"use strict";

const fs = require("node:fs");
const path = require("node:path");

const PACKAGE = path.resolve(process.argv[2]);

/** Each exported declaration, with its members and string literals. The names of parameters may change. */
function* declared(file) {
  const text = fs.readFileSync(file, "utf8").replaceAll(/\/\*[\s\S]*?\*\/|\/\/.*/g, "");
  for (const declaration of text.split(/^export /m).slice(1)) {
    const [, name] = /^\w+ (\w+)/.exec(declaration);
    yield name;
    const members = declaration.replaceAll(/\([^()]*\)/g, ":");
    for (const [, member, optional] of members.matchAll(/[{;]\s*(?:readonly )?(\w+)(\??):/g)) {
      yield `${name}::${member}`;
      if (optional) yield `${name}::${member} is optional`;
    }
    for (const [literal] of members.matchAll(/"\w+"/g)) yield `${name}::${literal}`;
  }
}

function* names() {
  for (const [entry, files] of Object.entries(require(path.join(PACKAGE, "package.json")).exports)) {
    const module = path.posix.join("litepost", entry);
    yield module;
    if (files.types === undefined) continue;
    for (const name of Object.keys(require(path.join(PACKAGE, files.default)))) yield `${module} ${name} is exported`;
    for (const name of declared(path.join(PACKAGE, files.types))) yield `${module} ${name}`;
  }
}

console.log([...names()].join("\n"));
