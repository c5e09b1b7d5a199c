/** The Bridges page: the state and backlog of the sources and sinks that connect relay to brokers. */

/**
 * @import {BridgeShown} from "./operations.js"
 * @import {Listed} from "./list.js"
 */

import { ask } from "./api.js";
import { Detail, Split } from "./detail.js";
import { h, named } from "./dom.js";
import { count } from "./format.js";
import { nodeLabel, where } from "./nodes.js";

/** @param {BridgeShown} bridge */
const dot = ({ state }) => h("span", { class: state === "up" ? "dot" : "dot bad", title: state });

/** @param {BridgeShown} bridge */
const direction = (bridge) => `${bridge.direction === "sink" ? "to" : "from"} ${bridge.kind}`;

/** @param {BridgeShown} bridge */
function stateText({ state, outages, nodes }) {
  return state !== "up" && nodes.length > 1 ? `${state} on ${outages.length} of ${nodes.length} nodes` : state;
}

/** @type {Listed<BridgeShown>} */
const KIND = {
  path: "bridges",
  title: "Bridges",
  one: "bridge",
  order: "by name",
  empty: "No bridges are configured.",
  settings: "bridges",
  read: async ({ search }, limit, after) => {
    const page = await ask("bridge.list", { search, limit, after });
    return { rows: page.bridges, next: page.next, from: page };
  },
  id: (row) => row.bridge,
  columns: [
    { name: "bridge", title: "Bridge", order: (row) => row.bridge, cell: (row) => h("span", { class: "who" }, dot(row), named(row.bridge)) },
    { name: "state", title: "State", order: (row) => row.state, cell: (row) => h("span", { class: row.state === "up" ? "" : "bad" }, stateText(row)) },
    { name: "direction", title: "Direction", kind: "wide", order: direction, cell: direction },
    { name: "topic", title: "Topic", kind: "extra", order: (row) => row.topic, cell: (row) => named(row.topic) },
    { name: "delivered", title: "Forwarded", kind: "number wide", order: (row) => row.delivered, cell: (row) => count(row.delivered) },
    { name: "waiting", title: "Backlog", kind: "number", order: (row) => row.waiting, cell: (row) => count(row.waiting) },
  ],
  filters: [],
};

/** @extends {Detail<BridgeShown>} */
class BridgeDetail extends Detail {
  outages = h("div");

  async load() {
    const page = await ask("bridge.list", { search: this.id, limit: 1000 });
    const bridge = page.bridges.find((row) => row.bridge === this.id);
    if (this.closed) return;
    if (!bridge) throw new Error("There is no such source or sink in the configuration.");
    this.show([
      ["State", h("span", {}, dot(bridge), stateText(bridge))],
      ["Direction", direction(bridge)],
      ["Topic", named(bridge.topic)],
      ["Backlog", count(bridge.waiting)],
      ["Forwarded", count(bridge.delivered)],
      ["Failures", count(bridge.failures)],
      ["Dropped", count(bridge.dropped)],
      ["Realm", named(bridge.realm)],
      ["Nodes", where(bridge) || null],
    ], page);
    const outages = bridge.outages.map(({ node, error }) =>
      h("li", {}, node && h("small", {}, nodeLabel(node)), h("span", { class: "reason" }, error)),
    );
    this.part(this.outages, outages.length ? [h("h3", {}, bridge.state === "stalled" ? "Waiting for a retry" : "Not connected"), h("ul", { class: "said" }, ...outages)] : []);
  }
}

/** @param {string} id @param {URLSearchParams} state */
export const bridges = (id, state) => new Split(KIND, BridgeDetail, id, state);
