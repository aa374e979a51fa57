"use strict";
// Recognises a handler's failure to connect, through the errors that libraries wrap it in.
// Invariant: an error after which the service may have acted, such as a reset or a read timeout, is not recognised.

const CODES = new Set([
  "ECONNREFUSED",
  "EHOSTDOWN",
  "EHOSTUNREACH",
  "ENETDOWN",
  "ENETUNREACH",
  "ENOTFOUND",
  "EAI_AGAIN",
  "ERR_SOCKET_CONNECTION_TIMEOUT",
  "UND_ERR_CONNECT_TIMEOUT",
]);
// Nodemailer replaces `code`, but keeps `syscall`.
const CONNECTING_CALL = /^(connect|getaddrinfo|query[A-Z]\w*)$/;
const DEPTH_MAX = 16;

/**
 * Whether a connection was refused or timed out, or its host was unknown or unreachable.
 * @param {any} error
 * @returns {boolean}
 */
function isConnectFailure(error, depth = 0) {
  if (typeof error !== "object" || error === null || depth > DEPTH_MAX) return false;
  const { code, syscall, errors, cause } = error;
  if (code === "ECONNRESET") return false;
  if (typeof syscall === "string") return CONNECTING_CALL.test(syscall);
  if (CODES.has(code)) return true;
  // Nodemailer's other timeouts have the same code.
  if (code === "ETIMEDOUT" && error.message === "Connection timeout") return true;
  const wrapped = Array.isArray(errors) && errors.length > 0 ? errors : [cause];
  return wrapped.every((inner) => isConnectFailure(inner, depth + 1));
}

module.exports = { isConnectFailure };
