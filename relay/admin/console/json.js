/**
 * Reads and writes JSON without changing it.
 *
 * `JSON.parse` rounds large integers, forgets how a number was written, moves keys that look like integers to the front
 * and drops duplicate keys. So JSON that belongs to a user is kept as text, and only its white space is ever changed.
 */

/** Matches a string, a punctuation mark, or a number or keyword. The text must be known to be valid JSON. */
const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[{}[\]:,]|[^\s"{}[\]:,]+/g;
const INTEGER = /^-?\d+$/;
const INDENT = "  ";
/** Deeper levels are not indented further, because the white space would grow with the square of the depth. */
const INDENT_LEVELS_MAX = 32;

/** The text from which `parse` read each object and array. @type {WeakMap<object, string>} */
const sources = new WeakMap();

/** JSON text that `stringify` writes as it is. */
export class JsonText {
  /** @param {string} text valid JSON */
  constructor(text) {
    this.text = text;
  }
}

/** @param {string} text */
export function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/** @param {string} token */
const opens = (token) => token === "{" || token === "[";

/** @param {string} token */
const closes = (token) => token === "}" || token === "]";

/** @param {string} token a string, a number or a keyword */
function parseScalar(token) {
  const value = JSON.parse(token);
  const isRounded = typeof value === "number" && !Number.isSafeInteger(value) && INTEGER.test(token);
  return isRounded ? BigInt(token) : value;
}

/**
 * Like `JSON.parse`, but an integer that a number cannot hold becomes a BigInt, and each object and array remembers its
 * text for `sourceOf`.
 * @param {string} text
 * @returns {any}
 */
export function parse(text) {
  JSON.parse(text); // This throws for invalid text, which the loop below does not detect.
  /** @type {{items: any[], start: number}[]} the open containers; an object's keys and values alternate */
  const stack = [{ items: [], start: 0 }];
  for (const { 0: token, index = 0 } of text.matchAll(TOKEN)) {
    const { items, start } = stack[stack.length - 1];
    if (opens(token)) {
      stack.push({ items: [], start: index });
    } else if (closes(token)) {
      const container = token === "]" ? items : Object.fromEntries(inPairs(items));
      sources.set(container, text.slice(start, index + 1));
      stack.pop();
      stack[stack.length - 1].items.push(container);
    } else if (token !== "," && token !== ":") {
      items.push(parseScalar(token));
    }
  }
  return stack[0].items[0];
}

/** @param {any[]} items @returns {[string, any][]} */
const inPairs = (items) => Array.from({ length: items.length / 2 }, (_, pair) => [items[2 * pair], items[2 * pair + 1]]);

/**
 * Like `JSON.stringify`, but it also writes a BigInt and a `JsonText`.
 * @param {unknown} value
 * @returns {string}
 */
export function stringify(value) {
  if (value instanceof JsonText) return value.text;
  if (typeof value === "bigint") return String(value);
  if (Array.isArray(value)) return `[${value.map(stringify).join(",")}]`;
  if (value === null || typeof value !== "object") return JSON.stringify(value) ?? "null";
  const entries = Object.entries(value).filter(([, item]) => item !== undefined);
  return `{${entries.map(([key, item]) => `${JSON.stringify(key)}:${stringify(item)}`).join(",")}}`;
}

/** Return the text from which `parse` read an object or array, or else write the value. @param {object} value */
export const sourceOf = (value) => sources.get(value) ?? stringify(value);

/**
 * Return the keys of a JSON object with the text of their values, in their order and including duplicates.
 * @param {string} text
 * @returns {[string, string][]}
 */
export function members(text) {
  /** @type {[string, string][]} */
  const found = [];
  let depth = 0;
  let previous = "";
  let key = "";
  let start = 0;
  for (const { 0: token, index = 0 } of text.matchAll(TOKEN)) {
    if (depth === 1 && token === ":") {
      key = JSON.parse(previous);
      start = index + 1;
    } else if (depth === 1 && start && (token === "," || token === "}")) {
      found.push([key, text.slice(start, index).trim()]);
    }
    if (opens(token)) depth += 1;
    if (closes(token)) depth -= 1;
    previous = token;
  }
  return found;
}

/** Remove the white space between the tokens of valid JSON. @param {string} text */
export const compact = (text) => (text.match(TOKEN) ?? []).join("");

/** Lay out valid JSON with one member on each line. @param {string} text */
export function indented(text) {
  let result = "";
  let depth = 0;
  let previous = "";
  for (const token of text.match(TOKEN) ?? []) {
    if (closes(token)) depth -= 1;
    // An empty container, in which the closing token follows the opening one, stays on one line.
    if (previous === "," || opens(previous) !== closes(token)) {
      result += `\n${INDENT.repeat(Math.min(depth, INDENT_LEVELS_MAX))}`;
    }
    result += token === ":" ? ": " : token;
    if (opens(token)) depth += 1;
    previous = token;
  }
  return result;
}
