/** Base class of pages that poll the node and display the response. */

/** @import {Page} from "./main.js" */

import { h } from "./dom.js";
import { Reader } from "./reader.js";

/** @implements {Page} */
export class Polled extends Reader {
  /**
   * @param {string} title
   * @param {number} everyMs
   */
  constructor(title, everyMs) {
    super(everyMs, "alert");
    this.title = title;
    this.under = h("p", { class: "under", role: "status" }, "\u00a0");
    this.tools = h("div", { class: "actions" });
    this.element = h("div", {}, h("header", { class: "head" }, h("div", {}, h("h1", {}, title), this.under), this.tools), this.failed);
  }
}
