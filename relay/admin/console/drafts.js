/**
 * Keeps what the user has typed or ticked, so that it survives leaving the page, a reload and a new sign-in.
 *
 * Drafts may hold secrets. They stay in the browser tab's own storage, return only to the same caller, and are discarded at "Sign out".
 */

import { realm, who } from "./api.js";
import { notify } from "./dom.js";

const PREFIX = "relay-console-draft ";

/** @typedef {HTMLInputElement | HTMLTextAreaElement | HTMLSelectElement} Field */

export class Draft {
  #hasWarned = false;

  /** @param {...string} names identify the draft among those of the caller in the chosen realm */
  constructor(...names) {
    this.key = PREFIX + JSON.stringify([who(), realm(), ...names]);
  }

  /** @returns {any} undefined if there is no draft */
  read() {
    return JSON.parse(sessionStorage.getItem(this.key) ?? "null") ?? undefined;
  }

  /** @param {unknown} value */
  write(value) {
    try {
      if (who()) sessionStorage.setItem(this.key, JSON.stringify(value));
    } catch {
      this.discard();
      if (!this.#hasWarned) notify("The browser has no room to keep this text, so it will be lost if you leave the page.", "refused");
      this.#hasWarned = true;
    }
  }

  discard() {
    sessionStorage.removeItem(this.key);
  }

  /** Fill in some fields from the draft, and keep their values in it from now on. @param {...Field} fields */
  bind(...fields) {
    /** @type {string[] | undefined} */
    const values = this.read();
    fields.forEach((field, index) => {
      if (values) field.value = values[index];
      if (values) field.dispatchEvent(new Event("input"));
      for (const type of ["input", "change"]) field.addEventListener(type, () => this.write(fields.map(({ value }) => value)));
    });
    return this;
  }
}

export function discardDrafts() {
  for (const key of Object.keys(sessionStorage)) if (key.startsWith(PREFIX)) sessionStorage.removeItem(key);
}
