/**
 * Loads the rows of a long list from the node, one page at a time and only as needed.
 *
 * The first request fetches a page of 100 rows, and one more to see whether a page follows. Later ones fetch 1000 at a time, up to ROWS_MAX.
 */

import { loadNames, nodesOf } from "./nodes.js";

const FIRST = 101;
const MORE = 1000;
export const ROWS_MAX = 20_000;

/**
 * @template Row
 * @typedef {{rows: readonly Row[], next: string, from: import("./nodes.js").Answered, isCut?: boolean}} Found
 *   `from` is the reply itself. `isCut`: the node has more rows, but no further page in this order.
 */

/**
 * @template Row
 * @typedef {(limit: number, after: string) => Promise<Found<Row>>} Read
 */

/** @template Row */
export class Rows {
  /** @param {Read<Row>} read */
  constructor(read) {
    this.read = read;
    /** @type {Row[]} */
    this.all = [];
    this.next = "";
    /** @type {import("./nodes.js").Answered} */
    this.from = {};
    this.ended = false;
    this.isCut = false;
    /** Whether the rows are left over from the previous query. */
    this.old = false;
    this.wanted = 0;
    /** @type {Promise<void> | undefined} */
    this.reading = undefined;
    this.changed = () => {};
  }

  /** Whether loading stopped at a limit, with more rows remaining. */
  get full() {
    return this.isCut || (!this.ended && !this.old && this.all.length >= ROWS_MAX);
  }

  /**
   * Load at least `wanted` rows, calling `changed` after each page.
   * @param {number} wanted
   */
  until(wanted) {
    this.wanted = Math.max(this.wanted, Math.min(wanted, ROWS_MAX));
    this.reading ??= this.#read().finally(() => (this.reading = undefined));
    return this.reading;
  }

  async #read() {
    while (!this.ended && (this.old || this.all.length < this.wanted)) {
      const { rows, next, from, isCut = false } = await this.read(this.all.length && !this.old ? MORE : FIRST, this.next);
      if (nodesOf(from) > 1) await loadNames();
      if (this.old) this.all = [];
      this.old = false;
      this.all.push(...rows);
      this.next = next;
      this.from = from;
      this.ended = !next;
      this.isCut = isCut;
      this.changed();
    }
  }

  /** Stop loading. */
  stop() {
    this.wanted = 0;
    this.old = false;
    this.changed = () => {};
  }
}
