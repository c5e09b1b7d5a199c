/** Polls the node for as long as the browser tab is visible. */

/** @import {Page} from "./main.js" */

import { h, notify } from "./dom.js";

/** Base class of polling views. Subclasses load and render their data in `load`. */
export class Reader {
  /**
   * @param {number} everyMs the poll interval, or 0 to load only once
   * @param {"alert" | "status"} role the ARIA role of the error message
   */
  constructor(everyMs, role) {
    this.everyMs = everyMs;
    this.closed = false;
    /** @type {ReturnType<typeof setTimeout> | undefined} */
    this.timer = undefined;
    this.failed = h("p", { class: "failed", role, hidden: true });
    this.wake = () => document.hidden || this.read();
    document.addEventListener("visibilitychange", this.wake);
  }

  /** Fetch the data and render it. @returns {Promise<void>} */
  async load() {}

  async read() {
    clearTimeout(this.timer);
    try {
      await this.load();
      this.failed.hidden = true;
    } catch (error) {
      this.fail(/** @type {Error} */ (error).message);
    }
    clearTimeout(this.timer);
    if (!this.closed && !document.hidden && this.everyMs) this.timer = setTimeout(() => this.read(), this.everyMs);
  }

  /** Apply a change, show the result, and refresh. @param {() => Promise<unknown>} change @param {string} done */
  async change(change, done) {
    try {
      await change();
      notify(done);
    } catch (error) {
      notify(/** @type {Error} */ (error).message, true);
    }
    await this.read();
  }

  /** @param {string} text */
  fail(text) {
    if (this.failed.textContent !== text) this.failed.textContent = text;
    this.failed.hidden = false;
  }

  close() {
    this.closed = true;
    clearTimeout(this.timer);
    document.removeEventListener("visibilitychange", this.wake);
  }
}

/** Base class of pages that poll the node and display the response. @implements {Page} */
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
    this.element.ariaBusy = "true";
  }

  async read() {
    await super.read();
    this.element.ariaBusy = null;
  }
}
