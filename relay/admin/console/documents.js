/** The list of application configuration on the page for keys, and its editor. */

/**
 * @import {DocumentListed, DocumentShown} from "./operations.js"
 * @import {KeyToolbar} from "./key_toolbar.js"
 * @import {Listed} from "./list.js"
 */

import { ask } from "./api.js";
import { action, Detail } from "./detail.js";
import { h, named, notify, put, update } from "./dom.js";
import { count } from "./format.js";
import { NEW_DOCUMENT } from "./key_toolbar.js";

const FORMATS = { json: "JSON", yaml: "YAML", toml: "TOML", xml: "XML", text: "Text" };
/** @type {DocumentShown} */
const EMPTY = { name: "", revision: 0, format: "json", text: "", read_only: false };

/** @param {KeyToolbar} toolbar @returns {Listed<DocumentListed>} */
export const documentList = (toolbar) => ({
  path: "keys",
  title: "Keys",
  one: "document",
  order: "by name",
  empty: "This realm has no application configuration.",
  read: async ({ search }, limit, after) => {
    const page = await ask("kv.documents", { realm: toolbar.chosen, prefix: search, limit, after });
    toolbar.showStale(page.stale);
    toolbar.showChoices(page.realms);
    return { rows: page.documents, next: page.next, from: {} };
  },
  id: (row) => row.name,
  columns: [
    { name: "name", title: "Document", order: (row) => row.name, cell: (row) => named(row.name) },
    { name: "writes", title: "Writes", kind: "number wide", order: (row) => row.version, cell: (row) => count(row.version) },
    { name: "revision", title: "Revision", kind: "number", order: (row) => row.revision, cell: (row) => String(row.revision) },
  ],
  filters: [],
});

/**
 * Return the line end that all lines of a text have, or undefined if they differ. A text area turns each into \n.
 * @param {string} text
 */
function lineEndOf(text) {
  const ends = new Set(text.match(/\r\n|\r|\n/g));
  return ends.size > 1 ? undefined : [...ends][0] ?? "\n";
}

/** @extends {Detail<DocumentListed>} */
export class DocumentDetail extends Detail {
  /** @type {DocumentShown | undefined} the revision on which the text in the form is based */
  base = undefined;
  isNew = this.id === NEW_DOCUMENT;
  realm = this.list.state.get("realm") ?? "";
  name = h("input", { id: "document-name", required: true, autocomplete: "off", spellcheck: "false", dir: "auto" });
  area = h("textarea", { id: "document-text", rows: 10, spellcheck: "false", dir: "auto" });
  format = h("select", { id: "document-format", "aria-label": "Format" }, ...Object.entries(FORMATS).map(([value, label]) => h("option", { value }, label)));
  buttons = h("span", { class: "actions" });
  newer = h("div", { role: "status" });
  refused = h("p", { class: "failed", role: "alert", hidden: true });

  async load() {
    const latest = this.isNew ? EMPTY : await ask("kv.document", { realm: this.realm, name: this.id });
    if (this.closed) return;
    if (!this.base) this.#drawForm();
    if (!this.base || (latest.revision > this.base.revision && !this.#isEdited())) this.#edit(latest);
    this.#offerNewer(latest);
  }

  #drawForm() {
    if (this.isNew) put(this.title, "New document");
    const submit = (/** @type {Event} */ event) => {
      event.preventDefault();
      void this.#save();
    };
    const nameField = this.isNew ? [h("label", { for: this.name.id }, "Name"), this.name] : [];
    this.body.append(h("form", { class: "document", submit },
      ...nameField, h("label", { for: this.area.id }, "Text"), this.area, this.newer, this.refused, h("div", { class: "actions" }, this.format, this.buttons)));
  }

  /** Replace the contents of the form. @param {DocumentShown} shown */
  #edit(shown) {
    this.base = shown;
    this.area.value = shown.text;
    this.format.value = shown.format;
    this.refused.hidden = true;
    const cannot = shown.read_only ? "It comes from a read-only source. Change it there."
      : lineEndOf(shown.text) === undefined && "Its lines end in different ways, which this editor would change. Use relay kv save.";
    this.area.readOnly = Boolean(cannot);
    this.show([["Realm", named(this.realm || "default")], ["Revision", this.isNew ? null : String(shown.revision)]]);
    update(this.buttons, action("Save", null, { needs: "admin", cannot }), cannot && h("span", { class: "about" }, cannot));
  }

  #text() {
    const original = this.base?.text ?? "";
    const lineEnd = lineEndOf(original);
    return lineEnd === undefined ? original : this.area.value.replaceAll("\n", lineEnd);
  }

  #isEdited() {
    return this.#text() !== this.base?.text || this.format.value !== this.base.format;
  }

  /** Say that somebody else has saved the document, without discarding the user's edits. @param {DocumentShown} latest */
  #offerNewer(latest) {
    if (latest.revision <= (this.base?.revision ?? 0)) {
      update(this.newer);
      return;
    }
    const discard = () => {
      this.#edit(latest);
      update(this.newer);
    };
    update(this.newer,
      h("p", { class: "about" }, `Somebody else has saved revision ${latest.revision}, so your changes cannot be saved. Copy them first if you need them.`),
      h("button", { type: "button", click: discard }, "Load their text"));
  }

  async #save() {
    const name = this.isNew ? this.name.value.trim() : this.id;
    const edited = { name, text: this.#text(), format: /** @type {keyof typeof FORMATS} */ (this.format.value) };
    try {
      if (/\p{Surrogate}/u.test(edited.text)) throw new Error("The text contains half of a surrogate pair. Remove it.");
      const { revision } = await ask("kv.save", { ...edited, realm: this.realm, revision: this.base?.revision ?? 0 });
      notify(`Saved as revision ${revision}.`);
      // The user may have typed on, so the form keeps its text.
      this.base = { ...edited, revision, read_only: false };
      this.refused.hidden = true;
      this.show([["Realm", named(this.realm || "default")], ["Revision", String(revision)]]);
      if (this.isNew) location.assign(this.list.address(name));
    } catch (error) {
      this.refused.textContent = /** @type {Error} */ (error).message;
      this.refused.hidden = false;
    }
    if (!this.closed) await this.read();
    await this.list.refresh();
  }
}
