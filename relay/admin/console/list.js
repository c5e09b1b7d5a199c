/**
 * A table with search, filters, sorting and pagination. Its state is stored in the URL.
 *
 * The node does the searching and filtering, and some of the sorting. For other orders, up to ROWS_MAX rows are fetched and sorted here.
 */

import { h, put } from "./dom.js";
import { count, several, timeOfDay } from "./format.js";
import { answered, nodesOf } from "./nodes.js";
import { Rows, ROWS_MAX } from "./rows.js";

const PAGE = 100;
const TYPING_MS = 150;

/** @typedef {import("./dom.js").Child} Child */

/**
 * @typedef {object} Asked the query for a list
 * @property {string} search
 * @property {string} order the API's name for the order, or '' for the default
 * @property {Record<string, string>} filters
 */

/**
 * @template Row
 * @typedef {object} Column
 * @property {string} name also used in the URL
 * @property {string} title
 * @property {(row: Row) => Child} cell
 * @property {(row: Row) => string | number} order the sort key
 * @property {string} [largest] the API's name for descending order by this column
 * @property {boolean} [clustered] shown only if there are several nodes
 * @property {string} [kind] CSS classes: number, time, short (fixed width), wide (hidden on phones), extra (shown if there is space)
 */

/**
 * @typedef {object} Filter
 * @property {string} name also used in the URL
 * @property {string} title
 * @property {[string, string][]} choices value and label
 */

/**
 * @template Row
 * @typedef {object} Listed
 * @property {string} path the page's path in the URL
 * @property {string} title
 * @property {string} one the singular noun for a row
 * @property {string} [many]
 * @property {string} order describes the default order, such as "newest first"
 * @property {string} empty the text for an empty list
 * @property {(asked: Asked, limit: number, after: string) => Promise<import("./rows.js").Found<Row>>} read
 * @property {(term: string) => Promise<readonly Row[]>} [find] finds exact matches, which are listed first
 * @property {(term: string) => string} [other] the text of a link that opens the search term's details if nothing matches
 * @property {() => Promise<number>} [size] returns the total number of rows
 * @property {(row: Row) => string} id
 * @property {Column<Row>[]} columns the first one links to the detail panel
 * @property {Filter[]} filters
 * @property {Child[]} [tools] extra controls next to the search field
 */

/** Format a CSV cell, escaping text that a spreadsheet would run as a formula. @param {string | number} value */
export const cell = (value) => (typeof value === "number" ? String(value) : `"${(/^[\s=+\-@|%]/.test(value) ? `'${value}` : value).replaceAll('"', '""')}"`);

/** @template Row */
export class List {
  /**
   * @param {Listed<Row>} kind
   * @param {URLSearchParams} state
   */
  constructor(kind, state) {
    this.kind = kind;
    this.state = state;
    this.open = "";
    /** @type {Rows<Row>} */
    this.rows = new Rows(async () => ({ rows: [], next: "", from: {} }));
    this.asked = "";
    /** @type {readonly Row[]} */
    this.found = [];
    this.sought = "";
    this.size = 0;
    /** @type {ReturnType<typeof setTimeout> | undefined} */
    this.typing = undefined;
    this.search = h("input", {
      type: "search", class: "search", placeholder: `Search ${this.many}`, "aria-label": `Search ${this.many}`, "aria-keyshortcuts": "/", dir: "auto",
      autocomplete: "off", spellcheck: "false", input: () => this.#typed(),
    });
    this.search.value = state.get("q") ?? "";
    this.state_ = h("p", { class: "under", role: "status" }, "\u00a0");
    this.failed = h("p", { class: "failed", role: "alert", hidden: true });
    this.headings = h("tr");
    this.body = h("tbody", { keydown: (/** @type {KeyboardEvent} */ event) => this.#key(event) });
    this.empty = h("p", { class: "empty", hidden: true });
    this.pages = h("nav", { class: "pages", "aria-label": "Pages" });
    this.element = h(
      "div",
      { class: "list" },
      h("header", { class: "head" }, h("div", {}, h("h1", {}, kind.title), this.state_),
        h("div", { class: "actions" }, h("button", { type: "button", class: "csv", title: "Download this list as CSV", click: () => void this.download() }, "CSV"), h("button", { type: "button", click: () => this.again() }, "Refresh"))),
      h("div", { class: "tools" }, h("div", { class: "seek" }, this.search, h("kbd", { "aria-hidden": "true" }, "/")), ...kind.filters.map((each) => this.#filter(each)), ...(kind.tools ?? [])),
      this.failed,
      h("div", { class: "card sheet" }, h("table", {}, h("thead", {}, this.headings), this.body), this.empty),
      this.pages,
    );
    this.again();
  }

  get many() {
    return this.kind.many ?? `${this.kind.one}s`;
  }

  /** The visible columns. */
  get columns() {
    return this.kind.columns.filter((each) => !each.clustered || nodesOf(this.rows.from) > 1);
  }

  /** Return the URL of the list or of a row's details, including the list's state. @param {string} [id] */
  address(id = "") {
    const state = this.state.toString();
    return `#/${this.kind.path}${id && `/${encodeURIComponent(id)}`}${state && `?${state}`}`;
  }

  /** Reload the list. */
  again() {
    this.asked = "";
    this.sought = "";
    this.found = [];
    void this.kind.size?.().then((size) => {
      this.size = size;
      this.draw();
    }, () => {});
    this.update();
  }

  /** Start a new query if the search, filters or order have changed. */
  #ask() {
    const { kind, state } = this;
    const [column, down] = this.#order();
    /** @type {Asked} */
    const asked = {
      search: state.get("q") ?? "", order: (down && column?.largest) || "",
      filters: Object.fromEntries(kind.filters.map((each) => [each.name, state.get(each.name) ?? ""])),
    };
    const text = JSON.stringify(asked);
    if (text === this.asked) return;
    this.asked = text;
    const before = this.rows;
    before.stop();
    this.rows = new Rows((limit, after) => kind.read(asked, limit, after));
    // Keep the old rows visible until the response arrives.
    this.rows.all = [...before.all];
    this.rows.from = before.from;
    this.rows.old = before.all.length > 0;
    this.rows.changed = () => this.draw();
  }

  close() {
    clearTimeout(this.typing);
    this.rows.stop();
  }

  /** Download the list as CSV, up to ROWS_MAX rows. */
  async download() {
    await this.rows.until(ROWS_MAX);
    const rows = this.#shown().map((row) => this.columns.map(({ kind, order }) => (kind?.includes("time") ? new Date(Number(order(row))).toISOString() : order(row))));
    const text = [this.columns.map((each) => each.title), ...rows].map((row) => row.map(cell).join(",")).join("\r\n");
    const file = URL.createObjectURL(new Blob(["\ufeff", text, "\r\n"], { type: "text/csv;charset=utf-8" }));
    h("a", { href: file, download: `relay-${this.kind.path}.csv` }).click();
    URL.revokeObjectURL(file);
  }

  /** Highlight the selected row. @param {string} id */
  mark(id) {
    this.open = id;
    this.draw();
  }

  /** Remove rows that no longer exist. @param {(row: Row) => boolean} gone */
  drop(gone) {
    this.rows.all = this.rows.all.filter((each) => !gone(each));
    this.found = this.found.filter((each) => !gone(each));
    this.draw();
  }

  /** @param {string} name @param {string} value */
  set(name, value) {
    if (value) this.state.set(name, value);
    else this.state.delete(name);
    if (name !== "page") this.state.delete("page");
    history.replaceState(null, "", this.address(this.open));
    this.update();
  }

  #typed() {
    clearTimeout(this.typing);
    this.typing = setTimeout(() => this.set("q", this.search.value.trim()), TYPING_MS);
  }

  /** @param {Filter} filter */
  #filter(filter) {
    const select = h("select", { "aria-label": filter.title, change: () => this.set(filter.name, select.value) },
      h("option", { value: "" }, filter.title), ...filter.choices.map(([value, label]) => h("option", { value }, label)));
    select.value = this.state.get(filter.name) ?? "";
    return select;
  }

  /** The zero-based index of the current page. */
  get page() {
    return Math.max(0, (Number.parseInt(this.state.get("page") ?? "1") || 1) - 1);
  }

  /** Whether a search or filter is active. */
  get filtered() {
    return ["q", ...this.kind.filters.map((each) => each.name)].some((name) => this.state.has(name));
  }

  /** Whether the rows are sorted in the browser, which requires fetching all of them. */
  get sorted() {
    const [column, down] = this.#order();
    return column !== undefined && !(down && column.largest);
  }

  /** Render the loaded rows, and fetch any that are missing. */
  async update() {
    this.#ask();
    const rows = this.rows;
    this.draw();
    try {
      await Promise.all([this.#seek(), rows.until(this.sorted ? ROWS_MAX : (this.page + 1) * PAGE + 1)]);
      if (rows === this.rows) this.failed.hidden = true;
    } catch (error) {
      this.failed.textContent = /** @type {Error} */ (error).message;
      this.failed.hidden = false;
    }
    if (rows === this.rows) this.draw();
  }

  /** Fetch exact matches for the search term, so that they come before partial matches. */
  async #seek() {
    const term = this.state.get("q") ?? "";
    if (!this.kind.find || term === this.sought) return;
    this.sought = term;
    this.found = [];
    const found = term ? await this.kind.find(term) : [];
    if (term !== this.sought) return;
    this.found = found;
    this.draw();
  }

  /** Return the rows in display order. */
  #shown() {
    const { kind } = this;
    const known = new Set(this.found.map(kind.id));
    const rows = known.size ? [...this.found, ...this.rows.all.filter((row) => !known.has(kind.id(row)))] : this.rows.all;
    const [column, down] = this.#order();
    if (!column || !this.sorted) return rows;
    const compare = new Intl.Collator(undefined, { numeric: true }).compare;
    const keyed = rows.map((row) => ({ row, key: column.order(row) }));
    keyed.sort((one, two) =>
      (down ? -1 : 1) * (typeof one.key === "number" ? one.key - Number(two.key) : compare(one.key, String(two.key))));
    return keyed.map((each) => each.row);
  }

  /** @returns {[Column<Row> | undefined, boolean]} the sort column, and whether the order is descending */
  #order() {
    const sort = this.state.get("sort") ?? "";
    return [this.kind.columns.find((each) => each.name === sort.replace("-", "")), sort.startsWith("-")];
  }

  draw() {
    const { kind } = this;
    const rows = this.#shown();
    const from = Math.min(this.page, Math.max(0, Math.ceil(rows.length / PAGE) - 1)) * PAGE;
    const reading = this.rows.reading !== undefined && !this.rows.ended;
    const focused = /** @type {HTMLElement | null} */ (document.activeElement)?.dataset.row;
    this.#drawHeadings();
    put(this.body, ...rows.slice(from, from + PAGE).map((row) => this.#row(row)));
    if (focused) /** @type {HTMLElement | null} */ (this.body.querySelector(`[data-row="${CSS.escape(focused)}"]`))?.focus({ preventScroll: true });
    this.empty.hidden = rows.length > 0 || !this.rows.ended;
    this.#drawEmpty();
    this.#drawState(rows.length, reading);
    this.#drawPages(from, rows.length);
  }

  #drawHeadings() {
    const [sorted, down] = this.#order();
    const focused = document.activeElement instanceof HTMLButtonElement ? document.activeElement.name : "";
    put(this.headings, ...this.columns.map((column) => {
      const here = column === sorted;
      // The first click sorts names ascending and numbers descending. The third restores the default order.
      const first = column.kind && /number|time/.test(column.kind) ? "-" : "";
      const next = !here ? first + column.name : down === (first === "-") ? (first ? "" : "-") + column.name : "";
      return h("th", { class: column.kind ?? "", scope: "col", "aria-sort": here ? (down ? "descending" : "ascending") : null },
        h("button", { type: "button", name: column.name, click: () => this.set("sort", next) }, column.title,
          h("span", { class: "arrow", "aria-hidden": "true" }, here ? (down ? "↓" : "↑") : "")));
    }));
    if (focused) this.headings.querySelector(`button[name="${CSS.escape(focused)}"]`)?.closest("button")?.focus({ preventScroll: true });
  }

  /** @param {Row} row */
  #row(row) {
    const id = this.kind.id(row);
    return h("tr", { "data-id": id, "aria-current": id === this.open ? "true" : null, click: (/** @type {MouseEvent} */ event) => {
      if (!(event.target instanceof Element && event.target.closest("a")) && !getSelection()?.toString()) location.hash = this.address(id);
    } }, ...this.columns.map((column, number) => number
      ? h("td", { class: column.kind ?? "" }, column.cell(row))
      : h("th", { scope: "row", class: column.kind ?? "" }, h("a", { href: this.address(id), "data-row": id }, column.cell(row)))));
  }

  #drawEmpty() {
    const { kind, state } = this;
    const term = state.get("q") ?? "";
    put(this.empty, this.filtered ? `No matching ${this.many}.` : kind.empty, term && kind.other
      ? h("a", { href: this.address(term) }, kind.other(term)) : null);
  }

  /** @param {number} shown @param {boolean} reading */
  #drawState(shown, reading) {
    const { all, ended, full, at, old } = this.rows;
    const { one, order } = this.kind;
    const size = Math.max(this.size, shown);
    const whole = this.size ? several(size, one, this.many) : `more than ${count(shown)} ${this.many}`;
    /** @type {string} */
    let text;
    if (old || (!all.length && !ended)) text = "loading …";
    else if (this.sorted && reading) text = `${count(shown)}${this.size ? ` of ${whole}` : ""} loaded …`;
    else if (full || (ended && !this.filtered && this.#order()[0] && size > shown)) text = `the first ${count(all.length)} of ${whole}`;
    else if (this.filtered && this.size) text = ended ? `${count(shown)} of ${whole}` : `more than ${count(shown)} of ${whole}`;
    else text = ended ? several(shown, one, this.many) : whole;
    if (!this.state.has("sort") && shown > 1) text += `, ${order}`;
    put(this.state_, text, all.length || ended ? ` · updated ${timeOfDay(at, true)}` : "", answered(this.rows.from));
  }

  /** @param {number} from @param {number} length */
  #drawPages(from, length) {
    const more = from + PAGE < length || (!this.sorted && !this.rows.ended && !this.rows.full);
    this.pages.hidden = !from && !more;
    /** @param {string} label @param {number} page @param {boolean} works */
    const button = (label, page, works) =>
      h("button", { type: "button", disabled: !works, click: () => {
        this.set("page", page ? String(page + 1) : "");
        this.element.scrollIntoView();
      } }, label);
    const page = from / PAGE;
    const focused = [...this.pages.querySelectorAll("button")].findIndex((each) => each === document.activeElement);
    put(this.pages, button("Previous", page - 1, page > 0), h("span", {}, `${count(from + 1)} – ${count(Math.min(from + PAGE, length))}`),
      button("Next", page + 1, more));
    this.pages.querySelectorAll("button")[focused]?.focus({ preventScroll: true });
  }

  /** Move between rows with the arrow keys. @param {KeyboardEvent} event */
  #key(event) {
    const links = [...this.body.querySelectorAll("a")];
    const at = links.findIndex((each) => each === document.activeElement);
    const to = { ArrowDown: at + 1, ArrowUp: at - 1, Home: 0, End: links.length - 1 }[event.key];
    if (at < 0 || to === undefined || !links[to]) return;
    event.preventDefault();
    links[to].focus();
  }
}
