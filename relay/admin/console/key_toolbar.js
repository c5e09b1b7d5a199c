/** The controls that the lists of the page for keys share: the choice of the list, and of the key group. */

/** @import {KeyGroupShown} from "./operations.js" */

import { ask } from "./api.js";
import { h, update } from "./dom.js";
import { bytes, count } from "./format.js";

const VIEW_TITLES = { "": "Keys", locks: "Locks", leases: "Leases", documents: "App config" };
/** The ID in the URL of a document that does not exist yet. No name can contain it. */
export const NEW_DOCUMENT = "*";

/** @param {URLSearchParams} state */
export const groupOf = (state) => state.get("group") ?? "default";

/**
 * Return the URL of a view, or of an item in it. The group is kept, unless `changes` replaces it.
 * @param {URLSearchParams} state
 * @param {string} view
 * @param {string} [id]
 * @param {Record<string, string>} [changes]
 */
export function addressOf(state, view, id = "", changes = {}) {
  const wanted = { view, group: state.get("group") ?? "", ...changes };
  const query = new URLSearchParams(Object.entries(wanted).filter(([, value]) => value)).toString();
  return `#/keys${id && `/${encodeURIComponent(id)}`}${query && `?${query}`}`;
}

/** @param {KeyGroupShown} group */
function describeUsage({ error, keys, keys_max, size, size_max }) {
  if (error) return "";
  const usage = `${count(keys)} of ${count(keys_max)} keys and ${bytes(size)} of ${bytes(size_max)}`;
  return keys >= keys_max || size >= size_max ? `This group is full: it has ${usage}.` : `This group uses ${usage}.`;
}

export class KeyToolbar {
  /** @param {URLSearchParams} state */
  constructor(state) {
    this.state = state;
    this.view = state.get("view") ?? "";
    this.isForDocuments = this.view === "documents";

    const links = Object.entries(VIEW_TITLES).map(([view, title]) =>
      h("a", { href: addressOf(state, view), "aria-current": view === this.view && "page" }, title));
    this.views = h("nav", { class: "views", "aria-label": "Kinds of data" }, ...links);

    this.chosen = groupOf(state);
    this.choice = h("select", { "aria-label": "Key group", change: () => location.assign(addressOf(state, this.view, "", { group: this.choice.value })) });
    this.showChoices([]);
    const create = () => location.assign(addressOf(state, this.view, NEW_DOCUMENT));
    this.tools = [this.isForDocuments ? h("button", { type: "button", click: create }, "New document") : this.choice];

    this.stale = h("p", { class: "failed", role: "status", hidden: true }, "This node cannot reach the leader of these keys, so they may be out of date.");
    this.usage = h("p", { class: "about quota" });
    this.notes = h("div", {}, this.stale, this.usage);
  }

  /** Offer these groups. @param {readonly string[]} names */
  showChoices(names) {
    const options = [...new Set(["default", ...names, this.chosen])].map((name) =>
      h("option", { value: name, "data-id": name, selected: name === this.chosen }, `Group: ${name}`));
    update(this.choice, ...options);
  }

  /** @param {boolean} isStale */
  showStale(isStale) {
    this.stale.hidden = !isStale;
  }

  /** Load the groups and their usage. If that fails, so does the list, which shows the reason. */
  async readGroups() {
    if (this.isForDocuments) return;
    const { groups } = await ask("kv.groups", {}).catch(() => ({ groups: [] }));
    const current = groups.find(({ group }) => group === this.chosen);
    if (groups.length) this.showChoices(groups.map(({ group }) => group));
    update(this.usage, current && describeUsage(current));
  }
}
