/** The page for keys. It has one list each for keys, locks, leases and application configuration. */

/**
 * @import {CandidateShown, ElectionShown, KeyListed, LeaseShown} from "./operations.js"
 * @import {Child} from "./dom.js"
 * @import {Listed} from "./list.js"
 * @import {Page} from "./main.js"
 */

import { ask, may } from "./api.js";
import { decodeText, fromBase64 } from "./body.js";
import { Detail, Split } from "./detail.js";
import { DocumentDetail, documentList } from "./documents.js";
import { h, named } from "./dom.js";
import { bytes, count, duration } from "./format.js";
import { addressOf, groupOf, KeyToolbar } from "./key_toolbar.js";
import { loadNames, nameOfNodeId } from "./nodes.js";
import { whole } from "./value.js";

/** Matches the key of a candidate, and captures the name of its election. */
const CANDIDACY = /^\$election\/([^/]+)\//;

/** @param {URLSearchParams} state @param {number} lease */
const leaseLink = (state, lease) => h("a", { href: addressOf(state, "leases", String(lease)) }, String(lease));

/** Link to a key, or to the lock for which it is a candidacy. @param {URLSearchParams} state @param {string} key */
function keyLink(state, key) {
  const election = CANDIDACY.exec(key)?.[1];
  if (election === undefined) return h("a", { href: addressOf(state, "", key) }, named(key));
  return h("a", { href: addressOf(state, "locks", election) }, "the lock ", named(election));
}

/** Render a list that may have been cut short. @param {Child[]} items @param {number} total */
function shortList(items, total) {
  const more = total > items.length && h("li", { class: "about" }, `and ${count(total - items.length)} more`);
  return h("ul", { class: "key-names" }, ...items.map((item) => h("li", {}, item)), more);
}

/** Say who a candidate is. The value of a singleton task's candidate is its node's ID. @param {CandidateShown} candidate */
function nameOf({ value, candidate }) {
  const node = nameOfNodeId(value);
  return node ? `node ${node}` : value || candidate;
}

/** @param {string} key */
function describeKey(key) {
  const election = CANDIDACY.exec(key)?.[1];
  return election === undefined ? key : `the lock ${election}`;
}

/** @param {KeyListed} row */
function preview(row) {
  if (row.size && !row.preview) return h("span", { class: "none" }, "binary data");
  return h("span", { class: "line", dir: "auto" }, row.preview);
}

/** @param {KeyToolbar} toolbar @returns {Listed<KeyListed>} */
const keyList = (toolbar) => ({
  path: "keys",
  title: "Keys",
  one: "key",
  order: "by name",
  empty: "This group has no keys. Locks count towards its quota, but have a list of their own.",
  read: async ({ search }, limit, after) => {
    const page = await ask("kv.list", { group: groupOf(toolbar.state), prefix: search, limit, after });
    toolbar.showStale(page.stale);
    return { rows: page.keys, next: page.next, from: {} };
  },
  id: (row) => row.key,
  columns: [
    { name: "key", title: "Key", order: (row) => row.key, cell: (row) => named(row.key) },
    { name: "value", title: "Start of value", kind: "preview", order: (row) => row.preview, cell: preview },
    { name: "size", title: "Size", kind: "number wide", order: (row) => row.size, cell: (row) => bytes(row.size) },
    { name: "lease", title: "Lease", kind: "number extra", order: (row) => row.lease, cell: (row) => row.lease || named("") },
  ],
  filters: [],
});

/** @extends {Detail<KeyListed>} */
class KeyDetail extends Detail {
  value = h("div");

  async load() {
    const { state } = this.list;
    const key = await ask("kv.show", { group: groupOf(state), key: this.id });
    if (this.closed) return;
    const data = fromBase64(key.data);
    this.show([
      ["Size", bytes(data.length)],
      ["Revision", String(key.revision)],
      ["Created at revision", String(key.create_revision)],
      ["Writes", count(key.version)],
      ["Lease", key.lease ? leaseLink(state, key.lease) : null],
    ]);
    // JSON is shown as text too, because laying it out would hide its white space.
    const text = decodeText(data);
    this.part(this.value, [h("h3", {}, "Value"), whole(text === undefined ? { data: key.data } : { text })]);
  }
}

/** @param {KeyToolbar} toolbar @returns {Listed<ElectionShown>} */
const lockList = (toolbar) => ({
  path: "keys",
  title: "Keys",
  one: "lock or election",
  many: "locks and elections",
  order: "by name",
  empty: "Nobody holds a lock or leads an election in this group.",
  read: async ({ search }, limit, after) => {
    await loadNames();
    const page = await ask("kv.elections", { group: groupOf(toolbar.state), prefix: search, limit, after });
    toolbar.showStale(page.stale);
    return { rows: page.elections, next: page.next, from: {} };
  },
  id: (row) => row.election,
  columns: [
    { name: "lock", title: "Name", order: (row) => row.election, cell: (row) => named(row.election) },
    { name: "holder", title: "Held by", order: (row) => nameOf(row.holder), cell: (row) => named(nameOf(row.holder)) },
    { name: "waiting", title: "Waiting", kind: "number wide", order: (row) => row.waiting_count, cell: (row) => count(row.waiting_count) },
    { name: "token", title: "Fencing token", kind: "extra", order: (row) => row.token, cell: (row) => row.token },
  ],
  filters: [],
});

/** @extends {Detail<ElectionShown>} */
class LockDetail extends Detail {
  waiting = h("div");

  async load() {
    const { state } = this.list;
    const page = await ask("kv.elections", { group: groupOf(state), election: this.id });
    if (this.closed) return;
    const [lock] = page.elections;
    if (!lock) {
      this.show([["Held by", "nobody"]]);
      this.part(this.waiting, []);
      return;
    }
    this.show([
      ["Held by", named(nameOf(lock.holder))],
      ["Candidate", lock.holder.value ? named(lock.holder.candidate) : null],
      ["Fencing token", lock.token],
      ["Lease", leaseLink(state, lock.holder.lease)],
      ["Lifetime per renewal", duration(lock.holder.ttl_ms)],
    ]);
    const names = lock.waiting.map((candidate) => named(nameOf(candidate)));
    this.part(this.waiting, [
      h("h3", {}, "Waiting"),
      names.length ? shortList(names, lock.waiting_count) : h("p", { class: "about" }, "Nobody is waiting."),
    ]);
  }
}

/** @param {KeyToolbar} toolbar @returns {Listed<LeaseShown>} */
const leaseList = (toolbar) => ({
  path: "keys",
  title: "Keys",
  one: "lease",
  order: "oldest first",
  empty: "This group has no leases.",
  read: async ({ search }, limit, after) => {
    if (!/^\d{0,18}$/.test(search)) return { rows: [], next: "", from: {} };
    const page = await ask("kv.leases", { group: groupOf(toolbar.state), lease: Number(search), limit, after });
    toolbar.showStale(page.stale);
    return { rows: page.leases, next: page.next, from: {} };
  },
  id: (row) => String(row.lease),
  columns: [
    { name: "lease", title: "Lease", order: (row) => row.lease, cell: (row) => String(row.lease) },
    { name: "key", title: "Ends with it", kind: "preview", order: (row) => row.keys[0] ?? "", cell: (row) => h("span", { class: "line" }, row.keys.map(describeKey).join(", ")) },
    { name: "keys", title: "Keys", kind: "number wide", order: (row) => row.key_count, cell: (row) => count(row.key_count) },
    { name: "ttl", title: "Lifetime", kind: "number", order: (row) => row.ttl_ms, cell: (row) => duration(row.ttl_ms) },
  ],
  filters: [],
});

/** @extends {Detail<LeaseShown>} */
class LeaseDetail extends Detail {
  keys = h("div");

  async load() {
    const { state } = this.list;
    const page = await ask("kv.leases", { group: groupOf(state), lease: Number(this.id) });
    if (this.closed) return;
    const [lease] = page.leases;
    if (!lease) throw new Error("This lease has ended.");
    this.show([["Lifetime per renewal", duration(lease.ttl_ms)]]);
    const links = lease.keys.map((key) => keyLink(state, key));
    this.part(this.keys, [
      h("h3", {}, "Ends with it"),
      links.length ? shortList(links, lease.key_count) : h("p", { class: "about" }, "No key has this lease."),
    ]);
  }
}

/** @type {Record<string, [(toolbar: KeyToolbar) => Listed<any>, any, string]>} each view's list, detail panel and search label */
const VIEWS = {
  "": [keyList, KeyDetail, "Keys that start with"],
  locks: [lockList, LockDetail, "Names that start with"],
  leases: [leaseList, LeaseDetail, "ID of a lease"],
  documents: [documentList, DocumentDetail, "Names that start with"],
};

/** @returns {Page} */
function refusal() {
  const reason = "Keys may hold secrets, so this page requires an API key with the role admin for all realms.";
  const element = h("div", {}, h("header", { class: "head" }, h("h1", {}, "Keys")), h("p", { class: "about" }, reason));
  return { title: "Keys", element, close: () => {} };
}

/** @param {string} id @param {URLSearchParams} state @returns {Page} */
export function keys(id, state) {
  if (!may("admin")) return refusal();
  const view = state.get("view") ?? "";
  const [describeList, kindOfDetail, searchLabel] = VIEWS[Object.hasOwn(VIEWS, view) ? view : ""];
  const toolbar = new KeyToolbar(state);
  const page = new Split({ ...describeList(toolbar), tools: toolbar.tools }, kindOfDetail, id, state);
  page.search.placeholder = `${searchLabel} …`;
  page.search.setAttribute("aria-label", searchLabel);
  page.list.element.querySelector(".head")?.after(toolbar.views);
  page.list.failed.before(toolbar.notes);
  page.list.refreshing = () => {
    void page.detail?.read();
    void toolbar.readGroups();
  };
  void toolbar.readGroups();
  return page;
}
