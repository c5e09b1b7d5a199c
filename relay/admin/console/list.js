/**
 * A table with search, filters, sorting and pagination. Its state is stored in the URL.
 *
 * The node does the searching and filtering, and some of the sorting. For other orders, up to ROWS_MAX rows are fetched and sorted here.
 * The rows are reloaded every two seconds, or less often if loading them takes long.
 */

import { action, onAllNodes } from "./actions.js";
import { Problem } from "./api.js";
import { withReadableBody } from "./body.js";
import { h, save, searchField, settingsLink, share, toolbar, update } from "./dom.js";
import { count, several, timeOfDay } from "./format.js";
import { indented, stringify } from "./json.js";
import { answered, nodesOf } from "./nodes.js";
import { Freshness } from "./reader.js";
import { Rows, ROWS_MAX } from "./rows.js";

const PAGE = 100;
const TYPING_MS = 150;
const REFRESH_MS = 2000;
/** The pause after a reload is at least this many times its duration, which limits the load on the nodes. */
const REST = 5;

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
 * @property {(row: Row) => string} [exported] the text for a CSV file, if it is not the sort key
 * @property {string} [largest] the API's name for descending order by this column
 * @property {boolean} [clustered] shown only if there are several nodes
 * @property {string} [kind] CSS classes: number, time, wide (hidden on phones), extra (shown if there is space)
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
 * @property {string} [settings] the section of the configuration to which an empty list refers
 * @property {(asked: Asked, limit: number, after: string) => Promise<import("./rows.js").Found<Row>>} read
 * @property {(term: string) => Promise<readonly Row[]>} [find] finds exact matches, which are listed first
 * @property {(term: string) => string} [other] the text of a link that opens the search term's details if nothing matches
 * @property {(row: Row) => string} id
 * @property {Column<Row>[]} columns the first one links to the detail panel
 * @property {Filter[]} filters
 * @property {Child[]} [tools] extra controls next to the search field
 */

/** Format a CSV cell, escaping text that a spreadsheet would run as a formula. @param {string | number} value */
export const cell = (value) => (typeof value === "number" ? String(value) : `"${(/^[\s=+\-@|%']/.test(value) ? `'${value}` : value).replaceAll('"', '""')}"`);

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
    /** @type {ReturnType<typeof setTimeout> | undefined} */
    this.typing = undefined;
    /** @type {ReturnType<typeof setTimeout> | undefined} */
    this.timer = undefined;
    this.closed = false;
    /** Called before each periodic reload. */
    this.refreshing = () => {};
    this.live = h("input", { type: "checkbox", id: "live", checked: true, change: () => (this.live.checked ? this.refresh() : this.draw()) });
    this.search = searchField(`Search ${this.many}`, state, () => this.#typed());
    this.state_ = h("p", { class: "under" }, "\u00a0");
    this.freshness = new Freshness("alert");
    this.failed = this.freshness.element;
    this.headings = h("tr");
    this.body = h("tbody", { keydown: (/** @type {KeyboardEvent} */ event) => this.#key(event) });
    this.empty = h("p", { class: "empty", hidden: true });
    this.pages = h("nav", { class: "pages", "aria-label": "Pages" });
    this.element = h(
      "div",
      { class: "list" },
      h("header", { class: "head" }, h("div", {}, h("h1", {}, kind.title), this.state_),
        h("div", { class: "actions" }, h("label", { class: "tick" }, this.live, "Live"),
          this.#exportButton("CSV", "Download this list as CSV", (rows) => this.#saveCsv(rows)),
          this.#exportButton("JSON", "Download this list as JSON, with exact values", (rows) => this.#saveJson(rows)))),
      toolbar(this.search, ...kind.filters.map((each) => this.#filter(each)), ...(kind.tools ?? [])),
      this.failed,
      h("div", { class: "card sheet" }, h("table", {}, h("thead", {}, this.headings), this.body), this.empty),
      this.pages,
    );
    this.wake = () => void this.refresh();
    document.addEventListener("acted", this.wake);
    void this.refresh();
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

  /** Reload the list, and schedule the next reload. */
  async refresh() {
    const started = performance.now();
    clearTimeout(this.timer);
    await this.update(true);
    this.#wait(Math.max(REFRESH_MS, REST * (performance.now() - started)));
  }

  /** @param {number} ms */
  #wait(ms) {
    clearTimeout(this.timer);
    if (!this.closed) this.timer = setTimeout(() => {
      if (document.hidden || !this.live.checked || this.rows.reading) return this.#wait(REFRESH_MS);
      this.refreshing();
      void this.refresh();
    }, ms);
  }

  /** Start a new query if the search, filters or order have changed, and return whether it did. */
  #ask() {
    const { kind, state } = this;
    const [column, down] = this.#order();
    /** @type {Asked} */
    const asked = {
      search: state.get("q") ?? "", order: (down && column?.largest) || "",
      filters: Object.fromEntries(kind.filters.map((each) => [each.name, state.get(each.name) ?? ""])),
    };
    const text = JSON.stringify(asked);
    if (text === this.asked) return false;
    this.asked = text;
    const before = this.rows;
    before.stop();
    this.rows = new Rows((limit, after) => kind.read(asked, limit, after));
    // Keep the old rows visible until the response arrives.
    this.rows.all = [...before.all];
    this.rows.from = before.from;
    this.rows.old = before.all.length > 0;
    this.rows.changed = () => this.draw();
    return true;
  }

  close() {
    this.closed = true;
    clearTimeout(this.timer);
    clearTimeout(this.typing);
    document.removeEventListener("acted", this.wake);
    this.rows.stop();
  }

  /** Create a button that downloads the list, up to ROWS_MAX rows. @param {string} label @param {string} title @param {(rows: Row[]) => void} write */
  #exportButton(label, title, write) {
    const download = async () => {
      await this.rows.until(ROWS_MAX);
      const rows = this.#shown();
      write(rows);
      const text = `Exported ${several(rows.length, this.kind.one, this.many)}.`;
      if (this.rows.full) throw new Problem(`${text} The list has more; search to narrow it down.`, 0, "partly");
      return onAllNodes(this.rows.from, text);
    };
    return Object.assign(action(label, download, { needs: "read" }), { className: "csv", title });
  }

  /** @param {Row[]} rows */
  #saveCsv(rows) {
    const cells = rows.map((row) => this.columns.map(({ kind, order, exported = order }) => (kind?.includes("time") ? new Date(Number(order(row))).toISOString() : exported(row))));
    const text = [this.columns.map((each) => each.title), ...cells].map((row) => row.map(cell).join(",")).join("\r\n");
    save(`relay-${this.kind.path}.csv`, "text/csv;charset=utf-8", "\ufeff", text, "\r\n");
  }

  /** Save the rows as the node sent them. @param {Row[]} rows */
  #saveJson(rows) {
    const readable = rows.map((row) => withReadableBody(/** @type {object} */ (row)));
    save(`relay-${this.kind.path}.json`, "application/json", indented(stringify(readable)), "\n");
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
    share(this.state, { page: "", [name]: value });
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

  /** Render the loaded rows, and fetch any that are missing. @param {boolean} [again] whether to replace the loaded ones too */
  async update(again = false) {
    const stale = !this.#ask() && again;
    const rows = this.rows;
    // The replacement is loaded out of sight, so that the table never shrinks meanwhile.
    const fresh = stale ? new Rows(rows.read) : rows;
    if (!stale) this.draw();
    try {
      await Promise.all([this.#seek(stale), fresh.until(this.sorted ? ROWS_MAX : (this.page + 1) * PAGE + 1)]);
      if (rows === this.rows) this.freshness.record(this.element);
      if (stale && rows === this.rows && !rows.reading && (fresh.ended || fresh.full || (!this.sorted && fresh.all.length > (this.page + 1) * PAGE))) {
        Object.assign(rows, { all: fresh.all, next: fresh.next, from: fresh.from, ended: fresh.ended, isCut: fresh.isCut, old: false, wanted: 0 });
      }
    } catch (error) {
      if (rows !== this.rows) return;
      if (rows.old) rows.all = []; // They belong to the previous query.
      this.freshness.record(this.element, /** @type {Error} */ (error));
    }
    if (rows === this.rows) this.draw();
  }

  /** Fetch exact matches for the search term, so that they come before partial matches. @param {boolean} again */
  async #seek(again) {
    const term = this.state.get("q") ?? "";
    if (!this.kind.find || (term === this.sought && !again)) return;
    if (term !== this.sought) this.found = [];
    this.sought = term;
    const found = term ? await this.kind.find(term) : [];
    if (term !== this.sought) return;
    this.found = found;
    if (!again) this.draw();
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
    this.#drawHeadings();
    update(this.body, ...rows.slice(from, from + PAGE).map((row) => this.#row(row)));
    this.empty.hidden = rows.length > 0 || !this.rows.ended;
    this.#drawEmpty();
    this.#drawState(rows.length, reading);
    this.#drawPages(from, rows.length);
  }

  #drawHeadings() {
    const [sorted, down] = this.#order();
    update(this.headings, ...this.columns.map((column) => {
      const here = column === sorted;
      // The first click sorts names ascending and numbers descending. The third restores the default order.
      const first = column.kind && /number|time/.test(column.kind) ? "-" : "";
      const next = !here ? first + column.name : down === (first === "-") ? (first ? "" : "-") + column.name : "";
      return h("th", { class: column.kind ?? "", scope: "col", "aria-sort": here ? (down ? "descending" : "ascending") : null },
        h("button", { type: "button", name: column.name, click: () => this.set("sort", next) }, column.title,
          h("span", { class: "arrow", "aria-hidden": "true" }, here ? (down ? "↓" : "↑") : "")));
    }));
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
    update(this.empty, this.filtered ? `No matching ${this.many}.` : kind.empty, term && kind.other
      ? h("a", { href: this.address(term) }, kind.other(term)) : null, !this.filtered && kind.settings && h("span", {}, " ", settingsLink(kind.settings)));
  }

  /** @param {number} shown @param {boolean} reading */
  #drawState(shown, reading) {
    const { all, ended, full, old } = this.rows;
    const { one, order } = this.kind;
    if (!this.failed.hidden) return update(this.state_, "State unknown");
    /** @type {string} */
    let text;
    if (old || (!all.length && !ended)) text = "loading …";
    else if (this.sorted && reading) text = `${count(shown)} loaded …`;
    else if (full) text = `only the first ${several(all.length, one, this.many)}`;
    else text = `${ended ? "" : "at least "}${several(shown, one, this.many)}`;
    if (!this.state.has("sort") && shown > 1) text += `, ${order}`;
    if (!this.live.checked) text += `, as of ${timeOfDay(this.freshness.loadedAt, true)}`;
    update(this.state_, text, answered(this.rows.from));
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
    update(this.pages, button("Previous", page - 1, page > 0), h("span", {}, `${count(from + 1)} – ${count(Math.min(from + PAGE, length))}`),
      button("Next", page + 1, more));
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
