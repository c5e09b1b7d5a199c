/** Cluster helpers: which nodes answered, which node a row is on, and the node selector. */

/** @import {Missing, View} from "./operations.js" */

import { ask, clusterStatus } from "./api.js";
import { h, put } from "./dom.js";
import { nodeNames as names } from "./format.js";

/** @typedef {{answered?: number, missing?: readonly Missing[]}} Answered the fields of a reply that say which nodes answered */

/** Return the number of nodes that were queried. @param {Answered} reply */
export const nodesOf = ({ answered = 1, missing = [] }) => answered + missing.length;

/**
 * Return the total count, or 0 if it is unknown because several nodes may have counted the same item.
 * @param {import("./operations.js").NodeShown} reply
 * @param {"users" | "channels" | "procedures"} what
 */
export const total = (reply, what) => (nodesOf(reply) > 1 ? 0 : reply[what]);

/** Render a warning such as "2 of 3 nodes answered", or null if all did. @param {Answered} reply */
export const answered = (reply) => (reply.missing?.length ? h("span", {}, " · ", h("strong", { class: "warn", title: reply.missing.map((each) => `node ${nodeName(each.node)}: ${each.why}`).join("\n") },
  `${reply.answered} of ${nodesOf(reply)} nodes answered`)) : null);

/**
 * Create the Node column, which is shown only if there are several nodes.
 * @template {{nodes?: readonly string[], node?: string}} Row
 * @returns {import("./list.js").Column<Row>}
 */
export const nodeColumn = () => ({
  name: "node", title: "Node", kind: "wide node", clustered: true, order: (each) => where(each), cell: (each) => where(each),
});

/** @param {{nodes?: readonly string[], node?: string}} each */
export const where = (each) => (each.node === undefined ? (each.nodes ?? []) : [each.node]).map(nodeName).join(", ");

/** The topologies in which a node's number changes whenever it starts. */
const RANDOM_NUMBERS = ["redis", "mesh", "bus"];

const NAMES_MAX = 1000;

let areNamesLoaded = false;

/** @type {Map<string, string>} */
const namesById = new Map();

/** Record the names in a reply to `cluster.status`. Workers have none of their own. @param {readonly View[]} views */
export function rememberNames(views) {
  areNamesLoaded = true;
  for (const { node, sees, health } of views) {
    if (!health.name) continue;
    names.delete(node);
    if (RANDOM_NUMBERS.includes(sees.by)) names.set(node, health.name);
    else if (sees.by === "cluster") names.set(node, `${health.name} (${node})`); // Raft's commands take the number.
    if (health.id) namesById.set(health.id, names.get(node) ?? health.name);
  }
  for (const id of [...namesById.keys()].slice(0, -NAMES_MAX)) namesById.delete(id);
  for (const node of [...names.keys()].slice(0, -NAMES_MAX)) names.delete(node);
}

/** Fetch the names, unless that has been done. The banner keeps them up to date afterwards. */
export async function loadNames() {
  if (!areNamesLoaded) rememberNames((await clusterStatus()).views);
}

/** Return a node's name, or its number if the name is unknown. @param {string} node */
export const nodeName = (node) => names.get(node) ?? node;

/** Return the name of the node that has this ID, or undefined if none is known to. @param {string} id */
export const nameOfNodeId = (id) => namesById.get(id);

/** Like `nodeName`, but for a label that stands alone, where a bare number would be unclear. @param {string} node */
export const nodeLabel = (node) => names.get(node) ?? `Node ${node}`;

/**
 * Create the node selector, which stays hidden if there is only one node.
 * @param {URLSearchParams} state
 * @param {() => void} changed
 * @param {string} [all] the label of the option for all nodes; omit it to require a single node
 * @param {boolean} [workers] whether individual workers can be selected
 */
export function chooser(state, changed, all, workers = true) {
  const select = h("select", { "aria-label": "Node", hidden: true, change: () => {
    if (select.value) state.set("node", select.value);
    else state.delete("node");
    changed();
  } });
  void ask("cluster.show", {}).then(async (cluster) => {
    const { by, nodes } = cluster;
    if (nodes.length < 2 || (by === "workers" && !workers)) return;
    await loadNames();
    put(select, all && h("option", { value: "" }, all), ...nodes.map((each) => h("option", { value: each.here && !all ? "" : each.node }, `${nodeLabel(each.node)}${each.here ? " (this node)" : ""}`)));
    select.value = state.get("node") ?? "";
    select.hidden = false;
  }).catch(() => {});
  return select;
}
