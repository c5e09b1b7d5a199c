/** Cluster helpers: which nodes answered, which node a row is on, and the node selector. */

/** @import {Missing, View} from "./operations.js" */

import { ask, clusterStatus } from "./api.js";
import { addressWith, h, put } from "./dom.js";
import { nodeNames as names } from "./format.js";

/** @typedef {{answered?: number, missing?: readonly Missing[]}} Answered the fields of a reply that say which nodes answered */

/** Return the number of nodes that were queried. @param {Answered} reply */
export const nodesOf = ({ answered = 1, missing = [] }) => answered + missing.length;

/** Render a warning such as "2 of 3 nodes answered", or null if all did. @param {Answered} reply */
export const answered = (reply, separator = " · ") => (reply.missing?.length ? h("span", {}, separator, h("strong", { class: "warn", title: reply.missing.map((each) => `node ${nodeName(each.node)}: ${each.why}`).join("\n") },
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
/** The ID of the node that serves the console. */
let servingId = "";
/** Whether the user has just used the node selector, which the new page replaces. */
let wasChoosing = false;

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

/** @param {string} id */
export function rememberServingNode(id) {
  servingId = id;
}

/** Name a node within a sentence. @param {string} [node] its number; by default, the node that serves the console */
export function describeNode(node) {
  const name = node ? nodeName(node) : namesById.get(servingId);
  return name ? `node ${name}` : `the node at ${location.host}`;
}

/**
 * Create the node selector, which stays hidden if there is only one node.
 * A choice opens the page anew, so that it never shows one node's data under the name of another.
 * @param {URLSearchParams} state
 * @param {string} [all] the label of the option for all nodes; omit it to require a single node
 * @param {boolean} [workers] whether individual workers can be selected
 */
export function chooser(state, all, workers = true) {
  const chosen = state.get("node") ?? "";
  const select = h("select", { "aria-label": "Node", hidden: !chosen, change: () => {
    const others = [...state].filter(([name]) => name !== "node" && name !== "page");
    wasChoosing = true;
    location.assign(addressWith(new URLSearchParams(select.value ? [...others, ["node", select.value]] : others)));
  } });
  /** @param {readonly {node: string, here: boolean}[]} nodes */
  const offer = (nodes) => {
    const isListed = !chosen || nodes.some(({ node }) => node === chosen);
    const options = [...nodes, ...(isListed ? [] : [{ node: chosen, here: false }])].map(({ node, here }) =>
      h("option", { value: here && !all && node !== chosen ? "" : node }, `${nodeLabel(node)}${here ? " (this node)" : ""}`));
    put(select, all && h("option", { value: "" }, all), ...options);
    select.value = chosen;
  };
  offer([]);
  void ask("cluster.show", {}).then(async ({ by, nodes }) => {
    if (!chosen && (nodes.length < 2 || (by === "workers" && !workers))) return;
    await loadNames();
    offer(nodes);
    select.hidden = false;
    if (wasChoosing) select.focus();
    wasChoosing = false;
  }).catch(() => {}); // The page shows the same failure.
  return select;
}
