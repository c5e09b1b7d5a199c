/** The Cluster page: nodes, Raft groups, membership changes and leadership transfer. */

/** @import {ClusterShown, GroupSeen, NodeSeen, View} from "./operations.js" */

import { action, confirm, send } from "./actions.js";
import { ask } from "./api.js";
import { h, named, pairs, update } from "./dom.js";
import { bytes, count, duration, several } from "./format.js";
import { nodeLabel, nodeName, rememberNames } from "./nodes.js";
import { Polled } from "./reader.js";
import { table } from "./table.js";
import { isNodeMissing, topology } from "./topology.js";

const ALONE = "This node is standalone. To connect several nodes, add a cluster, mesh, bus or redis section to the configuration. The command relay init --nodes 3 writes an example.";

/** @type {Record<string, string>} */
const BY = { redis: ", connected through Redis", bus: ", connected through a broker", mesh: ", in a mesh", workers: " (worker processes on this host)" };

export class Cluster extends Polled {
  constructor() {
    super("Cluster", 2000);
    this.body = h("div", { class: "cards stack" });
    this.element.append(this.body);
    void this.read();
  }

  async load() {
    const [found, { views }] = await Promise.all([ask("cluster.show", {}), ask("cluster.status", {})]);
    if (this.closed) return;
    rememberNames(views);
    const up = found.nodes.filter((each) => each.up).length;
    const isListIncomplete = up === found.nodes.length && isNodeMissing(views);
    const tally = isListIncomplete ? `${several(up, "node")} up and at least 1 missing` : `${count(up)} of ${several(found.nodes.length, "node")} up`;
    update(this.under, found.by === "alone" ? ALONE : `${found.name && `${found.name} · `}${tally}${BY[found.by] ?? ""}`);
    update(this.body, found.by !== "alone" && topology(found, views), health(found, views), found.by !== "alone" && this.#links(found), perNode(views), found.groups.length > 0 && this.#groups(found, views), found.by === "cluster" && state(found));
  }

  /** @param {ClusterShown} found */
  #links(found) {
    const raft = found.by === "cluster";
    return table("links", found.nodes, [
      ["Link from this node to", "", (each) => h("a", { href: `#/overview?node=${each.node}`, "data-row": each.node }, h("span", { class: "who" },
        h("span", { class: each.up ? "dot" : "dot bad", title: each.up ? "up" : "unreachable" }), nodeName(each.node), each.here && h("small", {}, "this node")))],
      ["Address", "wide", (each) => named(each.address)],
      raft && ["Role", "node", part],
      ["Round trip", "number wide", trip],
      ["Sent", "number extra", (each) => (each.here ? "–" : count(each.sent))],
      ["Dropped", "number wide", (each) => (each.here ? "–" : h("span", { class: each.dropped ? "bad" : "none", title: `${bytes(each.waiting_bytes)} in the send buffer` }, count(each.dropped)))],
      raft && found.begun && ["Membership", "number", (each) => this.#actions(found, each)],
    ], (each) => each.node);
  }

  /** @param {ClusterShown} found @param {NodeSeen} each */
  #actions(found, each) {
    /** @param {string} label @param {"add" | "promote" | "remove"} change @param {string} title @param {import("./dom.js").Child[]} happens @param {string} done */
    const change = (label, change, title, happens, done) => action(`${label} …`, async () => {
      await confirm(title, happens, label, { realm: "*" });
      await send(`cluster.${change}`, { node: Number(each.node) });
      return done;
    }, { needs: "admin", cannot: change === "remove" && each.leads && "Transfer the leadership of group 1 first." });
    const node = `node ${each.node}`;
    const still = "Until then it remains a non-voting member.";
    return h("span", { class: "actions" },
      !each.member && each.up && change("Add", "add", `Add ${node} to the cluster?`, ["It joins as a non-voting member and receives a copy of the replicated state. You can promote it once it has caught up.", "Its number must be new: a node that was removed, or that lost its disk, needs another one."], `Node ${each.node} is now a member.`),
      each.member === "learner" && change("Promote", "promote", `Promote ${node} to a voter?`, [votes(found, each, true), `The node must have caught up first. ${still}`, "Afterwards, set voter: true for it in every node's configuration. A node does not start if its configuration lists different voters."], `Node ${each.node} is now a voter.`),
      each.member && each.member !== "member" && change("Remove", "remove", `Permanently remove ${node} from the cluster?`, [
        each.member === "voter" && votes(found, each, false), "The node and its clients are cut off from the other nodes. Drain it first, and stop it afterwards.",
        `It cannot rejoin as ${node}: a new node needs a new number.`, "Afterwards, remove it from every node's configuration."], `Node ${each.node} was removed.`));
  }

  /** @param {ClusterShown} found @param {readonly View[]} views */
  #groups(found, views) {
    /** @param {GroupSeen} group */
    const successors = (group) => found.nodes.filter((each) => each.up && each.node !== group.leader && group.voters.includes(each.node));
    return table("groups", found.groups, [
      ["Raft group", "", (each) => h("span", { class: "cell" }, each.group)],
      ["Data", "wide", (each) => (each.slots ? several(each.slots, "slot") : each.key_group ? `keys: ${each.key_group}` : "keys")],
      ["Leader", "", (each) => nodeName(each.leader) || h("span", { class: "bad" }, "none")],
      ["Voters", "wide", (each) => each.voters.join(", ")],
      ["Committed", "number wide", (each) => count(committed(each, views))],
      ["Applied on this node", "number wide", (each) => count(each.applied)],
      ["Lag", "wide", (each) => lag(each, views)],
      ["Transfer leadership", "number", (group) => h("span", { class: "actions" },
        ...(group.leader ? successors(group) : []).map((each) => action(`To ${each.node} …`, () => this.#handOver(group, each), { needs: "admin" })))],
    ], (each) => String(each.group));
  }

  /** @param {GroupSeen} group @param {NodeSeen} node */
  async #handOver(group, node) {
    await confirm(`Make node ${node.node} the leader of group ${group.group}?`, ["Writes to the group pause briefly, usually for less than a second. Clients stay connected.",
      "A node that leads more than its share of the groups transfers one automatically."], "Transfer", { realm: "*" });
    await send("cluster.transfer", { node: Number(node.node), group: group.group });
    return `Node ${node.node} now leads group ${group.group}.`;
  }
}

/** Return a node's replica of a group, if it has reported one. @param {GroupSeen} group @param {View} view */
const replicaOf = (group, view) => view.sees.groups.find((replica) => replica.group === group.group);

/** Return the highest commit index that any node knows. @param {GroupSeen} group @param {readonly View[]} views */
const committed = (group, views) => Math.max(0, ...views.map((view) => replicaOf(group, view)?.committed ?? 0));

/**
 * List the members that have not applied all committed entries, as `relay cluster status` does.
 * Each member reports for itself, because a new leader does not know how much a lost node has.
 * @param {GroupSeen} group @param {readonly View[]} views
 */
function lag(group, views) {
  const newest = committed(group, views);
  const lines = [];
  for (const node of [...group.voters, ...group.learners]) {
    const view = views.find((each) => each.node === node);
    const entries = newest - ((view && replicaOf(group, view)?.applied) ?? 0);
    if (!view) lines.push(h("div", { class: "bad" }, `${nodeLabel(node)}: no answer`));
    else if (entries > 0) lines.push(h("div", {}, `${nodeLabel(node)}: ${count(entries)}`));
  }
  return lines.length ? h("div", {}, ...lines) : "none";
}

/**
 * Describe how a membership change affects the write quorum.
 * @param {ClusterShown} found @param {NodeSeen} node @param {boolean} comes true if the node becomes a voter, false if it is removed
 */
function votes(found, node, comes) {
  const voters = found.nodes.filter((each) => (each === node ? comes : each.member === "voter"));
  const up = voters.filter((each) => each.up).length;
  const needed = Math.floor(voters.length / 2) + 1;
  const text = `The cluster will have ${several(voters.length, "voter")}, and writes will need ${needed} of them.`;
  if (up >= needed) return text;
  const force = h("span", {}, " To force it anyway, run ", h("code", {}, `relay cluster remove --node ${node.node} --force`), ".");
  return h("span", {}, h("strong", {}, `${text} Only ${count(up)} can be reached, so all writes would fail. The leader refuses such a change.`), !comes && force);
}

/** @param {NodeSeen} each */
const part = (each) => (each.leads ? h("strong", {}, "leader") : each.member === "voter" ? "voter" : each.member === "learner" ? "non-voting" : each.member || "–");

/** @param {NodeSeen} each */
const trip = (each) => (each.up && each.round_trip_us ? `${(each.round_trip_us / 1000).toFixed(1)} ms${each.via.length ? ` via ${each.via.join(", ")}` : ""}` : "–");

/** Render the features that the nodes do not share, if there are any. @param {readonly View[]} views */
function perNode(views) {
  const warnings = [...new Set(views.flatMap((view) => view.health.per_node))];
  return warnings.length > 0 && h("section", { class: "card", "data-id": "per-node", "data-part": "per-node" },
    h("h2", {}, "Not shared between nodes"), ...warnings.map((warning) => h("p", {}, warning)));
}

/** Render each node's readiness, problems and resource usage. @param {ClusterShown} found @param {readonly View[]} views */
function health(found, views) {
  const names = new Set([...found.nodes, ...views].map((each) => each.node).filter((each) => found.by !== "alone" || each === views[0]?.node));
  const rows = [...names].sort((one, two) => Number(one) - Number(two)).map((node) => ({ node, view: views.find((each) => each.node === node) }));
  /** @param {(each: View["health"]) => import("./dom.js").Child} cell @returns {(row: typeof rows[0]) => import("./dom.js").Child} */
  const known = (cell) => ({ view }) => (view?.health.state ? cell(view.health) : "–");
  return table("health", rows, [
    ["Node", "", ({ node }) => h("span", { class: "cell" }, node ? nodeLabel(node) : "This node")],
    ["State", "", ({ view }) => h("span", {}, h("span", { class: view && ["ready", ""].includes(view.health.state) ? "dot" : "dot bad" }), " ", view ? view.health.state || "up" : "no answer",
      ...(view?.health.problems ?? []).map(({ kind, message }) => h("span", { class: "bad", title: message }, ` · ${kind}`)))],
    ["ID", "", known((each) => h("code", {}, each.id || "–"))],
    ["Version", "", known((each) => each.version)],
    ["Uptime", "number", known((each) => duration(each.uptime_s * 1000))],
    ["Sessions", "number", known((each) => count(each.sessions))],
    ["Memory", "number", known((each) => bytes(each.resident_bytes))],
    ["Disk free", "number", known((each) => (each.disk_total_bytes ? `${bytes(each.disk_free_bytes)} of ${bytes(each.disk_total_bytes)}` : "–"))],
  ], (each) => each.node);
}

/** @param {ClusterShown} found */
function state(found) {
  /** @type {[string, string][]} */
  const facts = [
    ["Bootstrapped", found.begun ? "yes" : "no: waiting for the founding nodes"], ["Raft term", count(found.term)], ["Committed entries", count(found.committed)],
    ["Applied entries", count(found.applied)], ["Keys", count(found.keys)], ["Size", bytes(found.bytes)],
  ];
  return h("section", { class: "card" }, h("h2", {}, "Replicated state on this node"), h("dl", { class: "facts" }, ...pairs(facts)));
}
