/**
 * Converts a message's body between the API's fields and the text that a user reads and edits, without loss.
 *
 * The node would decode a `body` field and encode it again, so the console sends and receives JSON as `data`.
 */

import { compact, isJson, JsonText, members, parse, sourceOf, stringify } from "./json.js";

/** @typedef {{body?: unknown, text?: string, data?: string, codec?: string}} Content as in the API; `data` is base64 */

/**
 * @typedef {object} Written a body as text
 * @property {string} format json, text, escaped (text as a JSON string), hex, or auto (JSON if valid, else text)
 * @property {string} value
 * @property {string} [codec] the codec of hexadecimal bytes
 */

/** Matches the control characters that a page does not show, or that a text area changes, as it does a carriage return. */
const INVISIBLE = /[^\P{Cc}\n\t]|\ufeff/gu;
const LONE_SURROGATE = /\p{Surrogate}/u;

/** @param {string} data */
export const fromBase64 = (data) => Uint8Array.from(atob(data), (character) => character.charCodeAt(0));

/** @param {Uint8Array} bytes */
const toBase64 = (bytes) => btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));

/** @param {Uint8Array} bytes */
const toHex = (bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join(" ");

/** @param {string} text */
function fromHex(text) {
  const digits = text.replace(/\s/g, "");
  if (digits.length % 2 || /[^\da-f]/i.test(digits)) throw new Error("Write each byte as two hexadecimal digits, as in 00 ff.");
  return Uint8Array.from(digits.match(/../g) ?? [], (pair) => Number.parseInt(pair, 16));
}

/** Decode UTF-8, or return undefined if the bytes are not valid. @param {Uint8Array} bytes */
export function decodeText(bytes) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
  } catch {
    return undefined;
  }
}

/** @param {string} text */
function checkUnicode(text) {
  if (LONE_SURROGATE.test(text)) throw new Error("The text contains half of a surrogate pair. Remove it, or send bytes.");
  return text;
}

/** @param {string} character */
const escapeSequence = (character) => `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`;

/** @param {string} text @returns {Written} */
function writeText(text) {
  if (text.search(INVISIBLE) < 0) return { format: "text", value: text };
  return { format: "escaped", value: JSON.stringify(text).replace(INVISIBLE, escapeSequence) };
}

/**
 * Return a body in the most readable format that keeps all of it.
 * @param {Content} content
 * @returns {Written}
 */
export function toWritten(content) {
  if (content.text !== undefined) return writeText(content.text);
  if (content.body !== undefined) {
    return { format: "json", value: new Map(members(sourceOf(content))).get("body") ?? stringify(content.body) };
  }
  if (content.data === undefined) return { format: "auto", value: "" };

  const bytes = fromBase64(content.data);
  const text = content.codec === "json" ? decodeText(bytes) : undefined;
  if (text !== undefined && isJson(text)) return { format: "json", value: text };
  return { format: "hex", value: toHex(bytes), codec: content.codec ?? "raw" };
}

/**
 * Return the fields with which a request sends a body. Throws an Error for the user if it is not valid in its format.
 * @param {Written} written
 * @returns {{text?: string, data?: string, codec?: any}}
 */
export function toContent({ format, value, codec = "raw" }) {
  if (format === "hex") return { data: toBase64(fromHex(value)), codec };
  if (format === "escaped") {
    const text = isJson(value) ? JSON.parse(value) : undefined;
    if (typeof text !== "string") throw new Error('Put the text in double quotes, as in "one\\r\\ntwo".');
    return { text: checkUnicode(text) };
  }
  if (format === "auto" && !value) return {};
  if (format !== "text" && isJson(value)) {
    return { data: toBase64(new TextEncoder().encode(checkUnicode(value))), codec: "json" };
  }
  if (format === "json") throw new Error("This is not valid JSON. Correct it, or choose another format.");
  return { text: checkUnicode(value) };
}

/** Return the bytes of a body. @param {Content} content */
export function toBytes(content) {
  if (content.data !== undefined) return fromBase64(content.data);
  return new TextEncoder().encode(content.text ?? toWritten(content).value);
}

/**
 * Return a row or request for `stringify`, in which a JSON body is a readable `body` field instead of base64.
 * @param {object} row
 * @returns {unknown}
 */
export function withReadableBody(row) {
  const { format, value } = toWritten(row);
  if (format !== "json") return new JsonText(sourceOf(row));
  const others = members(sourceOf(row)).filter(([key]) => !["body", "data", "codec"].includes(key));
  const fields = [...others, ["body", compact(value)]];
  return Object.fromEntries(fields.map(([key, text]) => [key, new JsonText(text)]));
}

/**
 * Write a request for a code sample. It has a readable `body` if decoding and encoding that changes only white space.
 * @param {Content} request
 */
export function sampleRequest(request) {
  const { format, value } = toWritten(request);
  const survives = format === "json" && stringify(parse(value)) === compact(value);
  return stringify(survives ? withReadableBody(request) : request);
}
