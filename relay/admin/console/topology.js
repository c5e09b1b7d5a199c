/** Draws the nodes and their links for the Cluster page. Shapes and words, not only colours, show each state. */

/** @import {ClusterShown, View} from "./operations.js" */

import { h, svg } from "./dom.js";
import { nodeLabel } from "./nodes.js";

/** With more nodes, the labels would overlap. The tables still list all of them. */
const NODES_MAX = 12;
const NODE_RADIUS = 17;
const LABEL_LETTERS_MAX = 16;
/** The space around the ring of nodes, for their labels. */
const MARGIN = { x: 70, y: 58 };

/**
 * @typedef {{id: string, role: string, state: "leader" | "up" | "dead", x: number, y: number, isAbove: boolean}} Vertex
 * @typedef {{from: Vertex, to: Vertex, state: "up" | "indirect" | "broken"}} Edge
 */

/** @type {Record<string, string>} */
const ROLES = { voter: "voter", learner: "non-voting", member: "non-voting" };

/** On Redis, a silent node soon drops out of all lists, and only a problem remains. @param {readonly View[]} views */
export const isNodeMissing = (views) => views.some(({ health }) => health.problems.some(({ kind }) => kind === "missing-node"));

/** @param {ClusterShown} found @param {readonly View[]} views */
export function topology(found, views) {
  const ids = [...new Set([...found.nodes, ...views].map(({ node }) => node))].sort((one, two) => Number(one) - Number(two));
  if (ids.length > NODES_MAX) return h("p", { class: "about" }, `The drawing of the links is left out with more than ${NODES_MAX} nodes.`);

  const radius = Math.max(90, 24 * ids.length);
  const vertices = ids.map((id, index) => {
    // One node is at the top, except that two lie side by side.
    const angle = (2 * Math.PI * index) / ids.length - (ids.length === 2 ? Math.PI : Math.PI / 2);
    const y = Math.round(radius * Math.sin(angle));
    return { id, ...describeNode(id, found, views), x: Math.round(radius * Math.cos(angle)), y, isAbove: y < 0 };
  });
  const edges = vertices.flatMap((from, index) => vertices.slice(index + 1).flatMap((to) => findEdge(from, to, views)));

  const top = Math.min(...vertices.map(({ y }) => y)) - MARGIN.y;
  const height = Math.max(...vertices.map(({ y }) => y)) + MARGIN.y - top;
  const width = 2 * (radius + MARGIN.x);
  const viewBox = `${-width / 2} ${top} ${width} ${height}`;
  return h("figure", { class: "card topology", "data-id": "topology" },
    svg("svg", { viewBox, width, height, role: "img", "aria-labelledby": "topology-text" }, ...edges.map(drawEdge), ...vertices.map(drawVertex)),
    h("figcaption", { id: "topology-text" }, h("h2", {}, "Nodes and links"), ...summarize(vertices, edges, found.by, views)));
}

/**
 * @param {string} id @param {ClusterShown} found @param {readonly View[]} views
 * @returns {Pick<Vertex, "role" | "state">}
 */
function describeNode(id, found, views) {
  const seen = found.nodes.find(({ node }) => node === id);
  // A node that another one still reaches is alive, even if it cannot answer this one.
  const isAlive = views.some(({ node, sees }) => node === id || sees.nodes.some((link) => link.node === id && link.up));
  if (!isAlive) return { state: "dead", role: "unreachable" };
  if (seen?.leads) return { state: "leader", role: "leader" };
  return { state: "up", role: ROLES[seen?.member ?? ""] ?? "up" };
}

/**
 * Return the link between two nodes, or nothing if neither has reported on it.
 * @param {Vertex} from @param {Vertex} to @param {readonly View[]} views
 * @returns {Edge[]}
 */
function findEdge(from, to, views) {
  const reports = [[from, to], [to, from]].flatMap(([one, other]) =>
    views.filter(({ node }) => node === one.id).map(({ sees }) => sees.nodes.find(({ node }) => node === other.id)));
  if (!reports.length) return [];
  // As in `cluster.status`, a detour is a fault only if the node has an address that should work.
  if (reports.some((link) => !link?.up || (link.via.length && link.address))) return [{ from, to, state: "broken" }];
  return [{ from, to, state: reports.some((link) => link?.via.length) ? "indirect" : "up" }];
}

/** @param {Edge} edge */
function drawEdge({ from, to, state }) {
  const middle = `${(from.x + to.x) / 2} ${(from.y + to.y) / 2}`;
  return svg("g", { class: `link ${state}`, "data-id": `${from.id}-${to.id}` },
    svg("line", { x1: from.x, y1: from.y, x2: to.x, y2: to.y }),
    state === "broken" && svg("path", { d: `M${middle}m-5-5 10 10m0-10-10 10` }));
}

/** @param {Vertex} vertex */
function drawVertex({ id, role, state, x, y, isAbove }) {
  const label = [...nodeLabel(id)];
  const shortened = label.length > LABEL_LETTERS_MAX ? `${label.slice(0, LABEL_LETTERS_MAX - 1).join("")}…` : label.join("");
  const labelY = isAbove ? -NODE_RADIUS - 22 : NODE_RADIUS + 16;
  return svg("g", { class: `vertex ${state}`, "data-id": id, transform: `translate(${x} ${y})` },
    svg("title", {}, nodeLabel(id)),
    svg("circle", { r: NODE_RADIUS }),
    state === "leader" && svg("path", { d: "M0-9 2.6-3.1 9-2.5 4.2 1.7 5.6 8 0 4.7-5.6 8-4.2 1.7-9-2.5-2.6-3.1z" }),
    state === "dead" && svg("path", { d: "M-6-6 6 6M6-6-6 6" }),
    svg("text", { y: labelY }, shortened),
    svg("text", { y: labelY + 15, class: "role" }, role));
}

/** Say in words what the drawing shows. @param {Vertex[]} vertices @param {Edge[]} edges @param {string} by @param {readonly View[]} views */
function summarize(vertices, edges, by, views) {
  const leader = vertices.find(({ state }) => state === "leader");
  const faults = [
    ...vertices.filter(({ state }) => state === "dead").map(({ id }) => `${nodeLabel(id)} is unreachable.`),
    ...edges.filter(({ from, to, state }) => state === "broken" && from.state !== "dead" && to.state !== "dead")
      .map(({ from, to }) => `The link between ${nodeLabel(from.id)} and ${nodeLabel(to.id)} is broken.`),
  ];
  if (by === "cluster" && !leader) faults.unshift("There is no leader.");
  if (!faults.length && isNodeMissing(views)) faults.push("At least one node has gone silent, and is not shown.");
  return [
    leader && h("p", {}, `${nodeLabel(leader.id)} is the leader.`),
    ...faults.map((fault) => h("p", { class: "bad" }, fault)),
    !faults.length && h("p", {}, "All nodes reach each other."),
    edges.some(({ state }) => state === "indirect") && h("p", { class: "about" }, "A dotted line goes through another node."),
  ];
}
