/** Polls the node for as long as the browser tab is visible. */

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
