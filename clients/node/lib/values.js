// Converts JavaScript values to column values. A value is stored exactly, or refused with a TypeError.
"use strict";

const { types } = require("node:util");
const { isUnsafeInteger, rawNumber } = require("./json-numbers.js");

const YEAR_2000_MS = 946_684_800_000;

/** @type {Set<string>} The mistakes that have had a warning in this process. */
const warnedMistakes = new Set();

/**
 * @param {string} mistake
 * @param {string} message
 * @returns {void}
 */
function warnOnce(mistake, message) {
  if (!warnedMistakes.has(mistake)) process.emitWarning(message, "LitepostWarning");
  warnedMistakes.add(mistake);
}

/**
 * The built-in kind of a value, such as "Object", "Map" or "Undefined".
 * @param {unknown} value
 * @returns {string}
 */
function kind(value) {
  return Object.prototype.toString.call(value).slice(8, -1);
}

/**
 * Refuses unknown names, because a misspelled option would otherwise have no effect.
 * @param {object} options
 * @param {string[]} known
 * @returns {void}
 */
function checkOptions(options, known) {
  if (kind(options) !== "Object") throw new TypeError(`options must be an object, not ${kind(options)}`);
  const unknown = Object.keys(options).find((name) => !known.includes(name));
  if (unknown !== undefined) throw new TypeError(`unknown option ${unknown}; the options are ${known.join(", ")}`);
}

/**
 * @param {unknown} value
 * @param {string} what
 * @returns {string}
 */
function text(value, what) {
  if (typeof value !== "string") throw new TypeError(`${what} must be a string, not ${kind(value)}`);
  if (!value.isWellFormed()) throw new TypeError(`${what} has a lone surrogate and is not valid Unicode`);
  return value;
}

/**
 * Returns decimal digits. Drivers bind a number as a float, which a TEXT column would store as "501.0".
 * @param {unknown} value
 * @param {string} what
 * @returns {string}
 */
function digits(value, what) {
  if (typeof value === "bigint" || Number.isSafeInteger(value)) return String(value);
  const found = typeof value === "number" ? "a fractional or unsafe number" : kind(value);
  throw new TypeError(`${what} must be a safe integer or a bigint, not ${found}`);
}

/**
 * The inverse of `digits`.
 * @param {string | null} value
 * @returns {number | bigint | null}
 */
function integer(value) {
  if (value === null) return null;
  return Number.isSafeInteger(Number(value)) ? Number(value) : BigInt(value);
}

/**
 * @param {unknown} value
 * @param {string} what
 * @returns {number}
 */
function time(value, what) {
  const ms = types.isDate(value) ? value.getTime() : value;
  if (typeof ms !== "number" || !Number.isSafeInteger(ms)) {
    throw new TypeError(`${what} must be a valid Date, or integer milliseconds since the Unix epoch`);
  }

  if (typeof value === "number" && isBefore2000(value)) {
    const problem = `${what}: ${value} is a time before the year 2000, because a number counts from the Unix epoch`;
    const example = `${what}: new Date(Date.now() + 3_600_000)`;
    throw new TypeError(`${problem}; for an hour from now, write ${example}`);
  }
  return ms;
}

/**
 * As in the SQL contract, a number's size gives its unit.
 * @param {number} stored
 * @returns {Date}
 */
function storedTime(stored) {
  if (stored >= 1e9 && stored < 1e11) return new Date(stored * 1000);
  if (stored >= 1.2e15 && stored < 4e15) return new Date(stored / 1e3);
  if (stored >= 1.2e18 && stored < 4e18) return new Date(stored / 1e6);
  return new Date(stored);
}

/**
 * For a job, whose other queues take a delay in milliseconds. `time` refuses smaller numbers.
 * @param {unknown} value
 * @param {string} what
 * @returns {void}
 */
function refuseUnixSeconds(value, what) {
  if (typeof value !== "number" || !(value >= 1e9 && value < 1e11)) return;

  const problem = `${what}: ${value} would be read as seconds since the Unix epoch, not as a delay`;
  const example = `${what}: new Date(Date.now() + 14 * 86_400_000)`;
  throw new TypeError(`${problem}; pass a Date, such as ${example} for two weeks from now`);
}

/**
 * The SQL contract reads 0 or less as no time, and the numbers from 1e9 to 1e11 as seconds, from 2001 on.
 * @param {number} number
 * @returns {boolean}
 */
function isBefore2000(number) {
  return (number > 0 && number < 1e9) || (number >= 1e11 && number < YEAR_2000_MS);
}

/**
 * Describes a value that JSON would drop or change; returns undefined for any other.
 * @param {unknown} value The value after `toJSON`.
 * @param {unknown} original
 * @returns {string | undefined}
 */
function loss(value, original) {
  if (types.isDate(original) && Number.isNaN(original.getTime())) return "an invalid Date";
  switch (typeof value) {
    case "undefined":
      return "undefined; use null";
    case "number":
      return Number.isFinite(value) ? undefined : "NaN or infinite";
    case "bigint":
      return Number.isSafeInteger(Number(value)) ? undefined : "a bigint that JSON.parse would round; use a string";
    case "string":
      return value.isWellFormed() ? undefined : "a string with a lone surrogate";
    default:
      if (["Object", "Array", "Boolean", "Null"].includes(kind(value))) return undefined;
      return `of type ${kind(value)}, which JSON cannot represent`;
  }
}

/**
 * @param {unknown} document
 * @param {string} what
 * @param {{ keepsNumbers?: boolean }} [options] whether Node.js must read a large Number back as one; other readers need its digits
 * @returns {string}
 */
function json(document, what, { keepsNumbers = false } = {}) {
  /** @type {(this: Record<string, unknown>, name: string, value: unknown) => unknown} */
  const replacer = function (name, value) {
    // An undefined property is omitted. An undefined array element would become null, and is refused.
    if (value === undefined && this[name] === undefined && !Array.isArray(this)) return undefined;
    const problem = loss(value, this[name]);
    if (problem !== undefined) {
      // Names that are not identifiers may be user data.
      const place = /^[A-Za-z_]\w{0,39}$/.test(name) ? `the property ${name}` : "a value";
      throw new TypeError(`${what}: ${place} is ${problem}`);
    }
    text(name, `${what}: a property name`);
    if (typeof value === "bigint") return Number(value);
    return keepsNumbers && isUnsafeInteger(value) ? rawNumber(value) : value;
  };
  return JSON.stringify(document, replacer);
}

/**
 * @param {unknown} value
 * @returns {string | Uint8Array}
 */
function payload(value) {
  if (typeof value === "string") return text(value, "payload");
  // A copy: the caller may reuse its buffer before the statement runs.
  if (types.isUint8Array(value)) return Buffer.from(value);
  if (["Object", "Array"].includes(kind(value))) return json(value, "payload");
  throw new TypeError(`payload must be a string, a Uint8Array, or an object or array for JSON, not ${kind(value)}`);
}

/**
 * @param {unknown} value
 * @returns {string}
 */
function headers(value) {
  if (kind(value) !== "Object") throw new TypeError(`headers must be an object, not ${kind(value)}`);
  return json(value, "headers");
}

module.exports = {
  checkOptions,
  digits,
  headers,
  integer,
  json,
  kind,
  payload,
  refuseUnixSeconds,
  storedTime,
  text,
  time,
  warnOnce,
};
