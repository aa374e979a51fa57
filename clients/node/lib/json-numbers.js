// Keeps the integers of JSON that a Number cannot hold exactly.
// Invariant: such an integer is read as a string of its digits, and a job's Number of that size is written with an exponent.
"use strict";

// The smallest unsafe integer has this many digits.
const LONG_DIGITS = /\d{16}/;
// An escape, a quote, or a long integer that is neither part of another number nor in the place of a name.
// With `\d{15,}`, a long run of digits would overflow the stack.
const TOKEN = /\\.|"|(?<![\d.eE+-])-?[1-9]\d{15}\d*(?![\d.eE]|\s*:)/g;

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
 * Puts each unsafe integer of a JSON text in quotes. A reviver would overflow the stack in a deeply nested value.
 * @param {string} text
 */
function quoteUnsafeIntegers(text) {
  let isInString = false;
  return text.replace(TOKEN, (token) => {
    if (token === '"') isInString = !isInString;
    const isInteger = !isInString && /^-?\d/.test(token);
    return isInteger && !Number.isSafeInteger(Number(token)) ? `"${token}"` : token;
  });
}

/**
 * As `JSON.parse`, but rounds no integer.
 * @param {string} text
 * @returns {any}
 */
function parseJson(text) {
  return JSON.parse(LONG_DIGITS.test(text) ? quoteUnsafeIntegers(text) : text);
}

module.exports = { isUnsafeInteger, parseJson, rawNumber };
