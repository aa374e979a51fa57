// Writes a job's arguments as JSON.
// Invariant: the job gets equal values, or a TypeError names the argument. No message quotes a value.
"use strict";

const { isUnsafeInteger } = require("./json-numbers.js");

/**
 * Decided by the depth of the prototype chain, because a test runner may have an `Object` of its own.
 * @param {unknown} value
 * @returns {value is Record<string, unknown>}
 */
function isPlainObject(value) {
  if (Object.prototype.toString.call(value) !== "[object Object]") return false;
  const prototype = Object.getPrototypeOf(value);
  return prototype === null || (Object.getPrototypeOf(prototype) === null && Object.keys(prototype).length === 0);
}

/**
 * Only `Array.prototype` is itself an array, so this excludes subclasses.
 * @param {unknown} value
 * @returns {value is unknown[]}
 */
function isPlainArray(value) {
  return Array.isArray(value) && Array.isArray(Object.getPrototypeOf(value));
}

/**
 * Describes a value that JSON has no form for.
 * @param {any} value
 */
function describeLoss(value) {
  if (value === undefined) return "undefined in an array; use null";
  if (typeof value === "number") return "NaN or an infinite number";
  if (typeof value === "bigint") return "a bigint; pass a number or a string";
  if (typeof value !== "object") return `a ${typeof value}`;

  const className = value.constructor?.name || "class";
  const advice = className === "Date" ? "pass toISOString()" : "pass plain values, or the id of a row";
  return `an instance of ${className}; ${advice}`;
}

/**
 * @param {Record<string, unknown>} object
 * @param {(item: unknown, name: string) => string} writeItem
 * @param {boolean} sort
 */
function writeObject(object, writeItem, sort) {
  // A property that is undefined reads the same once it is omitted.
  const entries = Object.entries(object).filter(([, item]) => item !== undefined);
  if (sort) entries.sort(([one], [other]) => (one < other ? -1 : 1));
  return `{${entries.map(([name, item]) => `${JSON.stringify(name)}:${writeItem(item, name)}`).join(",")}}`;
}

/** @param {object} object */
function hasSymbolKey(object) {
  return Object.getOwnPropertySymbols(object).some((key) => Object.prototype.propertyIsEnumerable.call(object, key));
}

/**
 * @param {unknown} value
 * @param {(problem: string) => TypeError} refusal
 * @param {unknown[]} parents
 * @param {boolean} sort
 * @returns {string}
 */
function write(value, refusal, parents, sort) {
  if (typeof value === "string" && !value.isWellFormed()) throw refusal("a string with a lone surrogate");
  // `JSON.stringify` would drop the sign.
  if (Object.is(value, -0)) return "-0.0";
  // Its digits would arrive as a string.
  if (isUnsafeInteger(value)) return value.toExponential();
  if (value === null || typeof value === "string" || typeof value === "boolean" || Number.isFinite(value)) {
    return JSON.stringify(value);
  }

  if (parents.includes(value)) throw refusal("a reference to itself");
  const writeItem = (/** @type {unknown} */ item) => write(item, refusal, [...parents, value], sort);

  if (isPlainArray(value)) {
    const items = Array.from(value, writeItem);
    if (Object.keys(value).length > items.length) throw refusal("an array with named properties");
    return `[${items.join(",")}]`;
  }

  if (!isPlainObject(value)) throw refusal(describeLoss(value));
  if (hasSymbolKey(value)) throw refusal("a symbol as a key");
  if (!Object.keys(value).join(" ").isWellFormed()) throw refusal("a key with a lone surrogate");
  return writeObject(value, writeItem, sort);
}

/**
 * @param {string} job
 * @param {unknown} args
 * @param {{ sort: boolean }} options `sort` orders the properties by name, at every depth
 * @returns {string}
 */
function toPayload(job, args, { sort }) {
  if (!isPlainObject(args) || hasSymbolKey(args)) {
    throw new TypeError(`${job}: the arguments must be a plain object, such as { orderId }; for a row, pass its id`);
  }

  const writeArgument = (/** @type {unknown} */ value, /** @type {string} */ name) => {
    const refusal = (/** @type {string} */ problem) =>
      new TypeError(`${job}: the argument ${JSON.stringify(name)} would not arrive equal, because it has ${problem}`);
    return write(value, refusal, [args], sort);
  };
  return writeObject(args, writeArgument, sort);
}

module.exports = { isPlainObject, toPayload };
