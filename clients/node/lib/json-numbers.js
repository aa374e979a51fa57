// Keeps the integers of JSON that a Number cannot hold exactly.
// Invariant: such an integer is read as a string of its digits, and a job's Number of that size is written with an exponent.
"use strict";

// The smallest unsafe integer has this many digits.
const LONG_DIGITS = /\d{16}/;
const INTEGER = /^-?\d+$/;

/**
 * @param {unknown} value
 * @returns {value is number}
 */
function isUnsafeInteger(value) {
  return Number.isInteger(value) && !Number.isSafeInteger(value);
}

/**
 * A value that `JSON.stringify` writes with an exponent.
 * @param {number} number
 * @returns {unknown}
 */
function rawNumber(number) {
  return Reflect.get(JSON, "rawJSON")(number.toExponential());
}

/**
 * @param {string} _name
 * @param {unknown} value
 * @param {{ source?: string }} [context]
 */
function keepDigits(_name, value, context) {
  const source = typeof value === "number" && !Number.isSafeInteger(value) ? (context?.source ?? "") : "";
  return INTEGER.test(source) ? source : value;
}

/**
 * As `JSON.parse`, but rounds no integer.
 * @param {string} text
 * @returns {any}
 */
function parseJson(text) {
  // A reviver makes parsing several times slower.
  return LONG_DIGITS.test(text) ? JSON.parse(text, keepDigits) : JSON.parse(text);
}

module.exports = { isUnsafeInteger, parseJson, rawNumber };
