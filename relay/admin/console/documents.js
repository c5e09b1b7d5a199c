/** The list of application configuration on the page for keys, and its editor. */

/**
 * @import {DocumentListed} from "./operations.js"
 * @import {KeyToolbar} from "./key_toolbar.js"
 * @import {Listed} from "./list.js"
 */

import { action, send, submitting } from "./actions.js";
import { ask } from "./api.js";
import { Detail } from "./detail.js";
import { h, named, put, update } from "./dom.js";
import { Draft } from "./drafts.js";
import { count } from "./format.js";
import { NEW_DOCUMENT } from "./key_toolbar.js";

const FORMATS = { json: "JSON", yaml: "YAML", toml: "TOML", xml: "XML", text: "Text" };
/** @typedef {Omit<import("./operations.js").DocumentShown, "realm">} DocumentShown */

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
    const page = await ask("kv.documents", { prefix: search, limit, after });
    toolbar.showStale(page.stale);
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

/** @typedef {{text: string, format: string}} Contents */

/** @param {Contents} one @param {Contents} [other] */
const isSame = (one, other) => one.text === other?.text && one.format === other.format;

/** @extends {Detail<DocumentListed>} */
export class DocumentDetail extends Detail {
  /** @type {DocumentShown | undefined} the revision on which the text in the form is based */
  base = undefined;
  /** @type {Contents | undefined} what the user last tried to save */
  sent = undefined;
  isNew = this.id === NEW_DOCUMENT;
  draft = new Draft("document", this.id);
  name = h("input", { id: "document-name", required: true, autocomplete: "off", spellcheck: "false", dir: "auto" });
  area = h("textarea", { id: "document-text", rows: 10, spellcheck: "false", dir: "auto" });
  format = h("select", { id: "document-format", "aria-label": "Format" }, ...Object.entries(FORMATS).map(([value, label]) => h("option", { value }, label)));
  buttons = h("span", { class: "actions" });
  newer = h("div", { role: "status" });

  async load() {
    const latest = this.isNew ? EMPTY : await ask("kv.document", { name: this.id });
    if (this.closed) return;
    const base = this.base ?? this.#drawForm(latest);
    if (latest.revision !== base.revision) {
      // The reply to the user's own save may have been lost.
      if (isSame(latest, this.sent) || isSame(latest, this.#contents())) this.#rebase(latest);
      else if (latest.revision > base.revision && isSame(base, this.#contents())) this.#edit(latest);
    }
    this.#offerNewer(latest);
  }

  /** Fill in the form from the draft or else from the document, and return the revision on which it is based. @param {DocumentShown} latest */
  #drawForm(latest) {
    const { base = latest, sent, values } = this.draft.read() ?? {};
    if (this.isNew) put(this.title, "New document");
    const nameField = this.isNew ? [h("label", { for: this.name.id }, "Name"), this.name] : [];
    const keep = () => this.#keepDraft();
    this.body.append(h("form", { class: "document", submit: submitting(() => this.#save()), input: keep, change: keep },
      ...nameField, h("label", { for: this.area.id }, "Text"), this.area, this.newer, h("div", { class: "actions" }, this.format, this.buttons)));
    [this.name.value, this.area.value, this.format.value] = values ?? ["", latest.text, latest.format];
    this.sent = sent;
    this.#rebase(base);
    return /** @type {DocumentShown} */ (base);
  }

  #keepDraft() {
    if (!this.name.value && isSame(this.#contents(), this.base)) return this.draft.discard();
    this.draft.write({ base: this.base, sent: this.sent, values: [this.name.value, this.area.value, this.format.value] });
  }

  /** Replace the contents of the form. @param {DocumentShown} shown */
  #edit(shown) {
    this.area.value = shown.text;
    this.format.value = shown.format;
    this.#rebase(shown);
  }

  /** Keep the contents of the form, as a change to this revision. @param {DocumentShown} shown */
  #rebase(shown) {
    this.base = shown;
    this.#keepDraft();
    const cannot = shown.read_only ? "It comes from a read-only source. Change it there."
      : lineEndOf(shown.text) === undefined && "Its lines end in different ways, which this editor would change. Use relay kv save.";
    this.area.readOnly = Boolean(cannot);
    this.show([["Revision", this.isNew ? null : String(shown.revision)]]);
    update(this.newer);
    update(this.buttons, action("Save", null, { needs: "admin", cannot }), cannot && h("span", { class: "about" }, cannot));
  }

  #contents() {
    const original = this.base?.text ?? "";
    const lineEnd = lineEndOf(original);
    const text = lineEnd === undefined ? original : this.area.value.replaceAll("\n", lineEnd);
    return { text, format: /** @type {keyof typeof FORMATS} */ (this.format.value) };
  }

  /** Show what somebody else has saved, without discarding the user's edits. @param {DocumentShown} latest */
  #offerNewer(latest) {
    if (latest.revision <= (this.base?.revision ?? 0)) return;
    update(this.newer,
      h("p", { class: "warn" }, `Somebody else has saved revision ${latest.revision}, shown below. To save yours over it, merge what you need and keep your text.`),
      h("pre", { class: "value", tabindex: 0 }, latest.text),
      h("div", { class: "actions" }, h("button", { type: "button", click: () => this.#rebase(latest) }, "Keep my text"),
        h("button", { type: "button", class: "bad", click: () => this.#edit(latest) }, "Load their text")));
  }

  async #save() {
    const name = this.isNew ? this.name.value.trim() : this.id;
    const contents = this.#contents();
    if (!this.isNew && isSame(contents, this.base)) return `This text is already saved, as revision ${this.base?.revision}.`;
    if (/\p{Surrogate}/u.test(contents.text)) throw new Error("The text contains half of a surrogate pair. Remove it.");
    this.sent = contents;
    this.#keepDraft();
    const { revision } = await send("kv.save", { name, ...contents, revision: this.base?.revision ?? 0 }).catch(async (error) => {
      // The conflict may be with an earlier attempt.
      const latest = error.status === 409 ? await ask("kv.document", { name }).catch(() => undefined) : undefined;
      if (latest && isSame(latest, contents)) return latest;
      throw error;
    });

    // The user may have typed on, so the form keeps its text.
    this.name.value = "";
    if (this.isNew) {
      this.draft.discard();
      this.draft = new Draft("document", name);
    }
    this.#rebase({ name, ...contents, revision, read_only: false });
    if (this.isNew && !this.closed) location.assign(this.list.address(name));
    return `Saved as revision ${revision}.`;
  }
}
