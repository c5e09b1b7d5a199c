/** Displays message bodies. */

import { toBytes, toWritten } from "./body.js";
import { h, named, save } from "./dom.js";
import { bytes, count, since } from "./format.js";
import { compact, indented } from "./json.js";

const CHARS_MAX = 20_000;

/** @typedef {import("./body.js").Content} Content */

/** Render the heading of a stored message. @param {{offset: number, at_ms?: number}} message @param {string} [name] */
export const heading = ({ offset, at_ms }, name) => h("small", {}, `Offset ${count(offset)}`, ...(at_ms ? [" · ", since(at_ms)] : []), ...(name ? [" · ", named(name)] : []));

/**
 * Format a body as a single line.
 * @param {Content} content
 */
export function line(content) {
  if (content.data !== undefined && content.codec !== "json") return size(content);
  const { format, value } = toWritten(content);
  if (format === "hex") return size(content);
  return format === "json" ? compact(value) : value;
}

/**
 * Render a body in full. One of more than CHARS_MAX characters is truncated, and can be downloaded.
 * @param {Content} content
 */
export function whole(content) {
  const { format, value } = toWritten(content);
  if (!value) return h("p", { class: "about" }, format === "text" ? "Empty text." : "No body.");
  const text = format === "json" ? indented(value) : value;
  const cut = text.length > CHARS_MAX;
  const caption = { hex: `${size(content)}, in hex`, escaped: "Text, with its control characters escaped" }[format];
  const download = () => save("relay-body", "application/octet-stream", toBytes(content));
  return h("div", { "data-format": format },
    h("pre", { class: "value", dir: "auto", tabindex: 0 }, cut ? `${text.slice(0, CHARS_MAX)} …` : text),
    caption && h("small", {}, caption),
    cut && h("p", { class: "actions" }, h("button", { type: "button", click: download }, "Download the whole body")));
}

/** @param {Content} content */
const size = ({ data = "", codec }) => `${bytes(Math.floor((data.length * 3) / 4) - (data.match(/=*$/)?.[0].length ?? 0))} of ${codec === "raw" || !codec ? "binary data" : codec}`;
