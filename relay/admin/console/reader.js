/** Polls the node for as long as the browser tab is visible, and marks a view whose data may be old. */

/** @import {Page} from "./main.js" */

import { h, update } from "./dom.js";
import { timeOfDay } from "./format.js";

const RETRY_MS = 2000;

/** Says why a view could not be loaded, and how old its data is. Meanwhile the view is grey, and its actions are disabled. */
export class Freshness {
  loadedAt = 0;

  /** @param {"alert" | "status"} role the ARIA role of the message */
  constructor(role) {
    this.element = h("p", { class: "failed", role, hidden: true });
  }

  /** @param {Element} view @param {Error} [error] why the latest attempt failed, if it did */
  record(view, error) {
    if (!error) this.loadedAt = Date.now();
    const age = this.loadedAt > 0 && h("small", {}, `What is shown is from ${timeOfDay(this.loadedAt, true)}, and may be out of date.`);
    update(this.element, error?.message, error && age);
    this.element.hidden = !error;
    view.classList.toggle("stale", Boolean(error));
    for (const button of view.querySelectorAll(error ? "[data-action]:enabled" : "[data-stale]")) {
      for (const name of ["disabled", "data-stale"]) button.toggleAttribute(name, Boolean(error));
    }
  }
}

/** Base class of polling views. Subclasses load and render their data in `load`. */
export class Reader {
  /** @type {HTMLElement} */
  element = h("div");
  /** The latest load, which may be waiting for the one before it. */
  #latest = Promise.resolve();
  #isWaiting = false;

  /**
   * @param {number} everyMs the poll interval, or 0 to load only once
   * @param {"alert" | "status"} role the ARIA role of the error message
   */
  constructor(everyMs, role) {
    this.everyMs = everyMs;
    this.closed = false;
    /** @type {ReturnType<typeof setTimeout> | undefined} */
    this.timer = undefined;
    this.freshness = new Freshness(role);
    this.failed = this.freshness.element;
    this.wake = () => document.hidden || this.read();
    for (const type of ["visibilitychange", "acted"]) document.addEventListener(type, this.wake);
  }

  /** Fetch the data and render it. @returns {Promise<void>} */
  async load() {}

  /** Load the view. Loads run one after another, so that an older reply never replaces a newer one. */
  read() {
    if (!this.#isWaiting) this.#latest = this.#latest.then(() => this.#loadOnce());
    this.#isWaiting = true;
    return this.#latest;
  }

  async #loadOnce() {
    this.#isWaiting = false;
    clearTimeout(this.timer);
    if (this.closed) return;
    const error = await this.load().then(() => undefined, (/** @type {Error} */ failure) => failure);
    this.finish(error);
    const waitMs = this.everyMs || (error && RETRY_MS);
    clearTimeout(this.timer);
    if (!this.closed && !document.hidden && waitMs) this.timer = setTimeout(() => this.read(), waitMs);
  }

  /** Show how a load has ended. @param {Error} [error] */
  finish(error) {
    this.freshness.record(this.element, error);
  }

  close() {
    this.closed = true;
    clearTimeout(this.timer);
    for (const type of ["visibilitychange", "acted"]) document.removeEventListener(type, this.wake);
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
    this.element.append(h("header", { class: "head" }, h("div", {}, h("h1", {}, title), this.under), this.tools), this.failed);
    this.element.ariaBusy = "true";
  }

  /** @param {Error} [error] */
  finish(error) {
    super.finish(error);
    if (error) update(this.under, "State unknown");
    this.element.ariaBusy = null;
  }
}
