"use strict";
// Imports a handler, which may be written in TypeScript.

const { createRequire } = require("node:module");
const path = require("node:path");
const { pathToFileURL } = require("node:url");
const util = require("node:util");

const TYPESCRIPT = /\.[cm]?tsx?$/;
// Loaders that `interpreter` or `env` may have chosen.
const LOADERS = /\b(tsx|ts-node|swc-node|jiti)\b/;
// The errors of a file that this Node.js cannot load by itself, but tsx can.
const NEEDS_TSX = /^ERR_(UNKNOWN_FILE_EXTENSION|MODULE_NOT_FOUND|UNSUPPORTED_(TYPESCRIPT_SYNTAX|DIR_IMPORT))$/;

/**
 * Registers the tsx of the handler's project. False if it has none.
 * @param {string} file
 */
async function registerTsx(file) {
  /** @type {string} */
  let tsx;
  try {
    tsx = createRequire(path.resolve(file)).resolve("tsx");
  } catch {
    return false;
  }
  // As `node --import tsx` does.
  await import(pathToFileURL(tsx).href);
  return true;
}

/** @param {string} file */
async function importFile(file) {
  const hasLoader = LOADERS.test([...process.execArgv, process.env.NODE_OPTIONS].join(" "));
  const lacksTsx = TYPESCRIPT.test(file) && !hasLoader && !(await registerTsx(file));
  try {
    return await import(pathToFileURL(file).href);
  } catch (error) {
    if (!lacksTsx || !(error instanceof Error)) throw error;
    // In a CommonJS project, a Node.js that strips types takes `import` for a syntax error.
    if (!(error instanceof SyntaxError || ("code" in error && NEEDS_TSX.test(String(error.code))))) throw error;
    throw new Error(`${error.message}; to load any TypeScript, run \`npm install tsx\``, { cause: error });
  }
}

/** @param {string} name `file:export` */
async function load(name) {
  const at = name.lastIndexOf(":");
  const exported = name.slice(at + 1);
  const loaded = await importFile(name.slice(0, at));
  // `import` does not detect every CommonJS export.
  const found = [loaded[exported], loaded.default?.[exported]].find((value) => typeof value === "function");
  if (!found) throw new TypeError(`the module exports no function named ${exported}`);
  if (util.types.isGeneratorFunction(found)) throw new TypeError("a generator cannot be a handler");
  return found;
}

module.exports = { load };
