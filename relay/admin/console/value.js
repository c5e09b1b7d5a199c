/** Displays message bodies, and parses the ones that users type. */

import { h, named } from "./dom.js";
import { bytes, count, since } from "./format.js";

const CHARS_MAX = 2000;

/** @typedef {{body?: unknown, text?: string, data?: string, codec?: string}} Content as the node sends it; `data` is base64 */

/** Render the heading of a stored message. @param {{offset: number, at_ms?: number}} message @param {string} [name] */
export const heading = ({ offset, at_ms }, name) => h("small", {}, `Offset ${count(offset)}`, ...(at_ms ? [" · ", since(at_ms)] : []), ...(name ? [" · ", named(name)] : []));

/**
 * Format a body as a single line.
 * @param {Content} content
 */
export function line(content) {
  if (content.body !== undefined) return JSON.stringify(content.body);
  if (content.text !== undefined) return content.text;
  return content.data === undefined ? "" : size(content);
}

/**
 * Render a body in full, truncated after CHARS_MAX characters.
 * @param {Content} content
 */
export function whole(content) {
  if (content.data !== undefined) return h("p", { class: "about" }, size(content));
  const text = content.text ?? (content.body === undefined ? "" : JSON.stringify(content.body, null, 2));
  if (!text) return h("p", { class: "about" }, "No body.");
  const cut = text.length > CHARS_MAX;
  return h("pre", { class: "value", dir: "auto", tabindex: 0 }, cut ? `${text.slice(0, CHARS_MAX)} …` : text);
}

/** @param {Content} content */
const size = ({ data = "", codec }) => `${bytes(Math.floor((data.length * 3) / 4) - (data.match(/=*$/)?.[0].length ?? 0))} of ${codec === "raw" || !codec ? "binary data" : codec}`;

/**
 * Parse input as JSON if possible and as text otherwise, as the HTTP API does for curl.
 * @param {string} typed
 * @returns {{body: unknown} | {text: string} | {}}
 */
export function typed(typed) {
  if (!typed) return {};
  try {
    return { body: JSON.parse(typed) };
  } catch {
    return { text: typed };
  }
}
