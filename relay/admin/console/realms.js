/** The choice of realm above every page, and the Realms page, which lists the tenants and deletes their data. */

/** @import {RealmShown} from "./operations.js" */

import { action, confirm, onAllNodes, send } from "./actions.js";
import { ask, ownRealm, realm } from "./api.js";
import { Detail, Split } from "./detail.js";
import { h, named, put } from "./dom.js";
import { bytes, count, several } from "./format.js";

/** Return the URL of a page in a realm. @param {string} name @param {string} page the URL's fragment */
export const addressIn = (name, page) => `${location.pathname}${name === "default" ? "" : `?${new URLSearchParams({ realm: name })}`}${page}`;

/** Render the chosen realm, with a field for choosing another if the login may. */
export function realmChooser() {
  if (ownRealm()) return h("span", {}, "Realm ", h("strong", {}, named(realm())));
  const known = h("datalist", { id: "realms" });
  const suggest = async () => {
    const search = field.value === realm() ? "" : field.value;
    const { realms } = await listRealms({ search, limit: 100 }).catch(() => ({ realms: [] })); // Any name can still be typed.
    put(known, h("option", { value: "*" }, "all realms"), ...realms.map(({ name }) => h("option", { value: name })));
  };
  const change = () => {
    const chosen = field.value.trim() || "default";
    field.value = realm(); // This page stays in its realm, and Back shows it again as it was left.
    // An open item belongs to the previous realm, so only the page is kept.
    location.assign(addressIn(chosen, /^#\/\w+/.exec(location.hash)?.[0] ?? ""));
  };
  /** @type {HTMLInputElement} */
  const field = h("input", { id: "realm", value: realm(), list: known.id, dir: "auto", autocomplete: "off", spellcheck: "false", focus: suggest, input: suggest, change });
  return h("span", { class: "realm" }, h("label", { for: field.id }, "Realm"), field, known, h("a", { href: "#/realms" }, "List"));
}

/** @type {[Exclude<keyof RealmShown, "name">, string, string][]} each figure's field, title and CSS classes */
const FIGURES = [
  ["sessions", "Sessions", ""], ["queues", "Queues", "wide"], ["waiting", "Queued", ""], ["dead", "Dead", "wide"],
  ["queue_bytes", "Size of jobs", "extra"], ["histories", "Histories", "wide"], ["last_values", "Last values", "extra"],
];

/** @param {RealmShown} row @param {typeof FIGURES[number][0]} field */
const figure = (row, field) => (field === "queue_bytes" ? bytes : count)(row[field]);

/** @param {{search: string, limit: number, after?: string}} request */
const listRealms = (request) => ask("realm.list", { ...request, realm: ownRealm() || "*" });

/** @type {import("./list.js").Listed<RealmShown>} */
const KIND = {
  path: "realms",
  title: "Realms",
  one: "realm",
  order: "by name",
  empty: "No realm has sessions, queues, histories or last values.",
  read: async ({ search }, limit, after) => {
    const page = await listRealms({ search, limit, after });
    return { rows: page.realms, next: page.next, from: page };
  },
  other: (term) => `Open “${term}” anyway`,
  id: (row) => row.name,
  columns: [
    { name: "realm", title: "Realm", order: (row) => row.name, cell: (row) => named(row.name) },
    ...FIGURES.map(([name, title, kind]) =>
      ({ name, title, kind: `number ${kind}`, order: (/** @type {RealmShown} */ row) => row[name], cell: (/** @type {RealmShown} */ row) => figure(row, name) })),
  ],
  filters: [],
};

/** @extends {Detail<RealmShown>} */
class RealmDetail extends Detail {
  /** @param {string} id @param {import("./list.js").List<RealmShown>} list */
  constructor(id, list) {
    super(id, list);
    this.actions.append(h("a", { class: "button", href: addressIn(id, "#/queues") }, "Open"), action("Delete …", () => this.#delete(), { bad: true, needs: "admin" }));
  }

  async #readUsage() {
    const page = await ask("realm.list", { realm: this.id });
    const idle = { name: this.id, sessions: 0, queues: 0, waiting: 0, dead: 0, queue_bytes: 0, histories: 0, last_values: 0 };
    return { page, row: page.realms[0] ?? idle };
  }

  async load() {
    const { page, row } = await this.#readUsage();
    this.show(FIGURES.map(([field, title]) => [title, figure(row, field)]), page);
  }

  async #delete() {
    const { row } = await this.#readUsage();
    const data = [several(row.waiting + row.dead, "job"), several(row.histories, "history", "histories"), several(row.last_values, "last value")];
    const happens = [`All of its tokens are revoked, and ${several(row.sessions, "session")} will end.`, `Its data is deleted permanently, including ${data.join(", ")}.`];
    await confirm(`Delete the realm ${this.id}?`, happens, "Delete", { realm: this.id, wanted: "Type the realm's name to confirm", exactly: this.id });
    return onAllNodes(await send("realm.delete", { realm: this.id, confirm: this.id }), `The data of the realm ${this.id} is deleted.`);
  }
}

/** @param {string} id @param {URLSearchParams} state */
export const realms = (id, state) => new Split(KIND, RealmDetail, id, state);
