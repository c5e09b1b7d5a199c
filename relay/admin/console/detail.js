/** The split view: a list, and a detail panel for the selected row. */

/** @import {Page} from "./main.js" */

import { breakable, h, pairs, update } from "./dom.js";
import { List } from "./list.js";
import { answered } from "./nodes.js";
import { Reader } from "./reader.js";

/** A panel is refreshed together with its list, and after this time if the list is slow or not live. */
const EACH_MS = 3000;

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
    this.title = h("h2", { id: "detail-title" }, breakable(id));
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

  /**
   * Render label and value pairs, skipping those whose value is null.
   * @param {[string, Child][]} facts
   * @param {import("./nodes.js").Answered} [from] the reply, if it comes from all nodes
   */
  show(facts, from = {}) {
    update(this.facts, ...pairs([["Incomplete", answered(from, "")], ...facts]));
  }

  /** Render a section below the facts. @param {HTMLElement} place @param {Child[]} children */
  part(place, children) {
    if (!place.parentNode) this.body.append(place);
    update(place, ...children);
  }
}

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
    this.list.refreshing = () => void this.detail?.read();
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
