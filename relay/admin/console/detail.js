/** The split view: a list, and a detail panel for the selected row. */

/** @import {Page} from "./main.js" */

import { may } from "./api.js";
import { h, named, put, notify, update } from "./dom.js";
import { List } from "./list.js";
import { Reader } from "./reader.js";

const EACH_MS = 2000;

/** @typedef {import("./dom.js").Child} Child */

/**
 * Base class of the detail panels. Subclasses load and render their data in `load`.
 * @template Row
 */
export class Detail extends Reader {
  /**
   * @param {string} id
   * @param {List<Row>} list
   */
  constructor(id, list) {
    super(EACH_MS, "status");
    this.id = id;
    this.list = list;
    this.title = h("h2", { id: "detail-title" }, named(id));
    this.facts = h("dl", { class: "facts" });
    this.actions = h("div", { class: "actions" });
    this.body = h("div");
    this.element = h(
      "aside",
      { class: "card detail", tabindex: -1, "aria-labelledby": "detail-title" },
      h("header", {}, this.title, h("a", { class: "close", href: list.address(), "aria-label": "Close", title: "Close (Esc)" }, "×")),
      this.failed, this.facts, this.actions, this.body,
    );
  }

  close() {
    super.close();
    this.element.remove();
  }

  /** Render label and value pairs, skipping those whose value is null. @param {[string, Child][]} facts */
  show(facts) {
    put(this.facts, ...facts.map(([name, value]) => value !== null && h("div", {}, h("dt", {}, name), h("dd", {}, value))));
  }

  /**
   * Render a section below the facts, updating it only when its data changes.
   * @param {HTMLElement} place
   * @param {unknown} data
   * @param {() => Child[]} make
   */
  part(place, data, make) {
    if (!place.isConnected) this.body.append(place);
    update(place, data, make);
  }

  /** Apply a change, report any error, and refresh the panel. @param {() => Promise<void>} change */
  async change(change) {
    try {
      await change();
    } catch (error) {
      notify(/** @type {Error} */ (error).message, true);
    }
    if (!this.closed) await this.read();
  }
}

/**
 * Create a button that is disabled unless the key has the required permission.
 * @param {string} label
 * @param {(() => void) | null} click null to submit the enclosing form
 * @param {{bad?: boolean, needs?: string}} [more]
 */
export function action(label, click, { bad = false, needs = "operate" } = {}) {
  const able = may(needs);
  return h("button", { type: click ? "button" : "submit", class: click ? (bad ? "bad" : "") : "main", disabled: !able, title: able ? null : `Requires a key with the role ${needs}.`, click }, label);
}

/** Return a notice for users with a read-only key, or null for others. */
export const readOnlyNotice = () => (may("operate") ? null : h("p", { class: "about" }, "Your key is read-only. Changes require a key with the role operate."));

/**
 * @template Row
 * @implements {Page}
 */
export class Split {
  /**
   * @param {import("./list.js").Listed<Row>} kind
   * @param {new (id: string, list: List<Row>) => Detail<Row>} kindOfDetail
   * @param {string} id the selected row, or ''
   * @param {URLSearchParams} state
   */
  constructor(kind, kindOfDetail, id, state) {
    this.title = kind.title;
    this.list = new List(kind, state);
    this.search = this.list.search;
    this.state = state;
    this.kindOfDetail = kindOfDetail;
    /** @type {Detail<Row> | undefined} */
    this.detail = undefined;
    this.element = h("div", { class: "split" }, this.list.element);
    this.open(id);
  }

  /** @param {string} id */
  open(id) {
    const before = this.list.open;
    this.detail?.close();
    this.detail = undefined;
    this.list.mark(id);
    if (id) {
      this.detail = new this.kindOfDetail(id, this.list);
      this.element.append(this.detail.element);
      this.detail.element.focus();
      void this.detail.read();
    } else if (before) {
      /** @type {HTMLElement | null} */ (this.list.body.querySelector(`[data-row="${CSS.escape(before)}"]`))?.focus();
    }
  }

  close() {
    this.detail?.close();
    this.list.close();
  }
}
