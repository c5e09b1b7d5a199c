/** The Procedures page: the list, and a procedure's signature, providers and pending calls. */

/**
 * @import {ProcedureShown} from "./operations.js"
 * @import {List, Listed} from "./list.js"
 */

import { ask } from "./api.js";
import { Detail, Split } from "./detail.js";
import { h, named } from "./dom.js";
import { count, since } from "./format.js";
import { nodeColumn, nodeName } from "./nodes.js";
import { state } from "./sessions.js";
import { Signature } from "./signature.js";

/** @type {Record<string, string>} */
const POLICIES = {
  single: "single provider", round_robin: "round robin", random: "random", least_pending: "least pending", weighted: "weighted",
  sticky: "sticky by key", first: "oldest provider", last: "newest provider",
};

/** A tenant's key gets * instead of the name. @param {string} plugin */
export const pluginName = (plugin) => named(plugin === "*" ? "a plugin" : `plugin ${plugin}`);

/** @type {Listed<ProcedureShown>} */
const KIND = {
  path: "procedures", title: "Procedures", one: "procedure", order: "by name", empty: "No client or plugin provides a procedure.",
  read: async ({ search, order }, limit, after) => {
    const page = await ask("procedure.list", { search, order: order === "pending" || order === "providers" ? order : "name", plugins: true, limit, after });
    return { rows: page.procedures, next: page.next, from: page };
  },
  find: async (term) => (await ask("procedure.list", { pattern: term, plugins: true, limit: 1000 }).catch(() => ({ procedures: [] }))).procedures,
  id: (each) => each.procedure,
  columns: [
    { name: "procedure", title: "Procedure", order: (each) => each.procedure, cell: (each) => named(each.procedure) },
    { name: "policy", title: "Policy", kind: "wide", order: (each) => each.policy, cell: (each) => (each.plugin ? "in the node" : POLICIES[each.policy] ?? each.policy) },
    nodeColumn(),
    { name: "providers", title: "Providers", kind: "number", largest: "providers", order: (each) => each.provided, cell: (each) => (each.plugin ? pluginName(each.plugin) : count(each.provided)) },
    { name: "pending", title: "Pending", kind: "number", largest: "pending", order: (each) => each.pending, cell: (each) => h("span", { class: each.pending ? "" : "none" }, count(each.pending)) },
  ],
  filters: [],
};

/** @param {string} id @param {URLSearchParams} state */
export const procedures = (id, state) => new Split(KIND, ProcedureDetail, id, state);

/** @extends {Detail<ProcedureShown>} */
class ProcedureDetail extends Detail {
  /** @param {string} id @param {List<ProcedureShown>} list */
  constructor(id, list) {
    super(id, list);
    this.providers = h("div");
    this.calls = h("div");
    this.signature = new Signature("section");
    const encoded = encodeURIComponent(id);
    this.actions.append(h("a", { class: "button", href: `#/try?what=call&name=${encoded}` }, "Call"), h("a", { class: "button", href: `#/trace?procedure=${encoded}` }, "Trace"));
  }

  async load() {
    const seen = await ask("procedure.show", { procedure: this.id });
    const listed = seen.policy ? [] : (await ask("procedure.list", { pattern: this.id, plugins: true })).procedures;
    const plugin = listed.find((each) => each.procedure === this.id)?.plugin;
    if (this.closed) return;
    if (plugin) return this.#showPlugin(plugin);
    this.show([["Policy", seen.policy ? POLICIES[seen.policy] ?? seen.policy : "no provider"], ["Providers", count(seen.providers.length)], ["Pending calls", count(seen.calls.length)]], seen);
    this.part(this.providers, (seen.providers.length ? [h("h3", {}, "Providers"), h("ul", { class: "others" }, ...seen.providers.map((each) =>
      h("li", { "data-id": each.session }, h("a", { href: `#/sessions/${encodeURIComponent(each.session)}` }, state(each), named(each.user || each.session), each.device && h("small", {}, " ", h("bdi", {}, each.device)), each.node && h("small", {}, ` node ${nodeName(each.node)}`)),
        h("small", {}, each.pending ? `${count(each.pending)} pending · ` : "", since(each.since_at_ms)))))] : []));
    this.part(this.calls, (seen.calls.length ? [h("h3", {}, "Waiting callers"), h("ul", { class: "others" }, ...seen.calls.map((each) =>
      h("li", {}, each.caller ? h("a", { href: `#/sessions/${encodeURIComponent(each.caller)}` }, named(each.user || each.caller)) : "the node, the API, or another node")))] : []));
  }

  /** @param {string} plugin */
  async #showPlugin(plugin) {
    if (plugin === "*") return this.show([["Provider", pluginName(plugin)]]); // A tenant may not read the description.
    this.show([["Provider", h("a", { href: `#/application?name=${encodeURIComponent(plugin)}` }, pluginName(plugin))]]);
    if (this.signature.element.parentNode) return; // The description does not change while the node runs.

    /** @type {any} */
    const { openapi } = await ask("application.openapi", {});
    const path = Object.values(openapi.paths).find(({ post }) => post.operationId === this.id);
    this.signature.show(path?.post, openapi.components.schemas);
    this.body.append(this.signature.element);
  }
}
