// The error codes by name (docs/reference/errors.md), and the errors that several parts of the client create.

import { RelayError, RequestError } from "./relay-form.js";

export const ErrorCode = Object.freeze({
  INTERNAL: 1,
  CONFIGURATION: 2,
  PROTOCOL: 10,
  TOO_LARGE: 11,
  UNSUPPORTED: 12,
  BAD_NAME: 13,
  BAD_BODY: 14,
  FILTER: 15,
  UNAUTHENTICATED: 20,
  DENIED: 21,
  EXPIRED: 22,
  AUTH_UNAVAILABLE: 23,
  REFUSED: 24,
  NO_RECEIVER: 30,
  NO_PROVIDER: 31,
  PROVIDER_LOST: 32,
  DEADLINE: 33,
  CANCELLED: 34,
  NOT_FOUND: 35,
  CONFLICT: 36,
  GONE: 37,
  RATE: 40,
  LIMIT: 41,
  FULL: 42,
  UNAVAILABLE: 43,
  CONNECTION_CLOSED: 44,
  APPLICATION: 1000,
});

/** Fails a request that does not move to the next session. */
export class SessionLost extends RequestError {
  constructor() {
    super("the session was lost", ErrorCode.CONNECTION_CLOSED, true, "unknown");
  }
}

/** Returns the error for a request that has had no effect. */
export function refusal(code, text, { temporary = false } = {}) {
  return new RequestError(text, code, temporary, "not_done");
}

/** Returns whether a token function that threw `error` must not be called again. */
export function isSignedOut(error) {
  return error instanceof RelayError && [ErrorCode.UNAUTHENTICATED, ErrorCode.DENIED].includes(error.code);
}
