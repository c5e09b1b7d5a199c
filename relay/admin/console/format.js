/** Formats numbers, sizes and times in the viewer's locale and time zone. */

import { h } from "./dom.js";

const whole = new Intl.NumberFormat(undefined, { maximumFractionDigits: 0 });
const tenths = new Intl.NumberFormat(undefined, { minimumFractionDigits: 1, maximumFractionDigits: 1 });
const clock = new Intl.DateTimeFormat(undefined, { hour: "2-digit", minute: "2-digit" });
const clockSeconds = new Intl.DateTimeFormat(undefined, { hour: "2-digit", minute: "2-digit", second: "2-digit" });
const moment = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "medium" });
const day = new Intl.DateTimeFormat(undefined, { dateStyle: "medium" });
const DAY_MS = 86_400_000;
const SIZES = ["B", "KB", "MB", "GB", "TB"];

/** @param {number} value */
export const count = (value) => whole.format(value);

/**
 * Format a rate, with one decimal if it is below ten.
 * @param {number} value
 */
export const rate = (value) => (value > 0 && value < 9.95 ? tenths : whole).format(value);

/**
 * Format a size in bytes. 1 KB is 1024 bytes.
 * @param {number} value
 */
export function bytes(value) {
  let size = 0;
  for (; value >= 1024 && size < SIZES.length - 1; size++) value /= 1024;
  return `${size && value < 99.95 ? tenths.format(value) : whole.format(value)} ${SIZES[size]}`;
}

/** @param {number} value */
export const milliseconds = (value) => `${value < 99.95 ? tenths.format(value) : whole.format(value)} ms`;

/**
 * Format the time of day.
 * @param {number} ms Unix time
 * @param {boolean} [seconds]
 */
export const timeOfDay = (ms, seconds = false) => (seconds ? clockSeconds : clock).format(ms);

/** @param {number} ms Unix time */
export const date = (ms) => day.format(ms);

/** @param {number} ms Unix time */
export const dateAndTime = (ms) => moment.format(ms);

/** Render a timestamp as a time if it is less than a day old, else as a date. The tooltip shows it in full. @param {number} ms Unix time */
export const since = (ms) => h("time", { title: `${moment.format(ms)}\n${new Date(ms).toISOString()}`, datetime: new Date(ms).toISOString() },
  Date.now() - ms < DAY_MS ? clock.format(ms) : day.format(ms));

/** Format microseconds in the most compact unit. @param {number} us */
export const micros = (us) => (us < 1000 ? `${whole.format(us)} µs` : us < 1e6 ? `${(us < 1e5 ? tenths : whole).format(us / 1000)} ms` : `${tenths.format(us / 1e6)} s`);

/**
 * Format a duration in its two largest units.
 * @param {number} ms
 */
export function duration(ms) {
  const seconds = Math.max(0, Math.floor(ms / 1000));
  const parts = [Math.floor(seconds / 86400), Math.floor(seconds / 3600) % 24, Math.floor(seconds / 60) % 60, seconds % 60];
  const first = parts.findIndex((each) => each > 0);
  if (first < 0) return "0 s";
  const units = ["d", "h", "min", "s"];
  return [first, first + 1].flatMap((each) => (parts[each] ? [`${parts[each]}\u00a0${units[each]}`] : [])).join(" ");
}

/** Render a listener's address, which may be broken only after a colon. @param {string} text */
export const address = (text) => h("bdi", { class: "address" }, ...text.split(/(?<=:)/).flatMap((each) => [each, h("wbr")]));

/**
 * Format a count with a singular or plural noun.
 * @param {number} value
 * @param {string} one
 * @param {string} [many]
 */
export const several = (value, one, many = `${one}s`) => `${count(value)} ${value === 1 ? one : many}`;

/** The nodes' names by number. Those of lost nodes are kept, because pages still mention them. @type {Map<string, string>} */
export const nodeNames = new Map();

/** Replace the number in each "node 3" of a message from the node with the name, if it is known. @param {string} text */
export const withNodeNames = (text) => text.replace(/(?<=\bnode )\d+\b/g, (node) => nodeNames.get(node) ?? node);

/** Say what keeps a queue's due jobs from starting, or return "". @param {import("./operations.js").QueueShown} queue */
export function heldBack({ paused, held_by }) {
  if (paused) return "paused";
  if (!held_by) return "";
  return held_by === "results" ? "no room for results" : `held back by ${held_by}`;
}
