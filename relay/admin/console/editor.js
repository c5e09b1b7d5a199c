/** The form field in which a user writes or edits a message's body. */

/** @import {Written} from "./body.js" */

import { toContent } from "./body.js";
import { h } from "./dom.js";

const FORMATS = { auto: "JSON or text", json: "JSON", text: "Text", escaped: "Text with escapes", hex: "Bytes in hex" };

export class BodyEditor {
  /**
   * @param {string} id the ID of the text area, for its label
   * @param {Written} initial
   * @param {() => void} [changed]
   */
  constructor(id, initial, changed = () => {}) {
    this.initial = initial;
    const input = () => {
      this.#describe();
      changed();
    };
    this.area = h("textarea", { id, rows: 6, dir: "auto", spellcheck: "false", "aria-describedby": `${id}-note`, input });
    this.area.value = initial.value;
    /** The initial text as the text area has it, with its line ends normalized. */
    this.untouched = this.area.value;
    const options = Object.entries(FORMATS).map(([value, label]) => h("option", { value, selected: value === initial.format }, label));
    this.format = h("select", { id: `${id}-format`, "aria-label": "Format", change: input }, ...options);
    this.note = h("small", { id: `${id}-note` });
    this.element = h("div", { class: "editor" }, this.area, h("div", {}, this.format, this.note));
    this.#describe();
  }

  /** Return the fields for a request. Throws an Error for the user if the body is not valid in the chosen format. */
  content() {
    const value = this.area.value === this.untouched ? this.initial.value : this.area.value;
    return toContent({ format: this.format.value, value, codec: this.initial.codec });
  }

  /** Replace the body with a JSON text. @param {string} text */
  fill(text) {
    this.area.value = text;
    this.format.value = "auto";
    this.#describe();
  }

  clear() {
    this.area.value = "";
    this.#describe();
  }

  #describe() {
    try {
      const { text, codec } = this.content();
      const name = text === undefined ? { json: "JSON", raw: "bytes" }[String(codec)] ?? codec : "text";
      this.note.textContent = name ? `Sent as ${name}` : "Sent without a body";
      this.note.className = "";
    } catch (error) {
      this.note.textContent = /** @type {Error} */ (error).message;
      this.note.className = "bad";
    }
  }
}

/** Return the name in a field. Spaces around a typed name are a slip, but a name that was filled in may have them. @param {HTMLInputElement} field */
export const nameIn = (field) => (field.value === field.defaultValue ? field.value : field.value.trim());
