/** The nodes that work together. */

/** @import {ClusterShown, GroupSeen, NodeSeen} from "./operations.js" */

import { ask } from "./api.js";
import { confirm } from "./confirm.js";
import { action } from "./detail.js";
import { h, named, put, update } from "./dom.js";
import { bytes, count, several } from "./format.js";
import { Polled } from "./polled.js";

const ALONE = "This node works on its own. With a section cluster, mesh, bus or redis in the configuration, several nodes are one: docs/cluster.md.";

/** @type {Record<string, string>} */
const BY = { redis: ", over Redis", bus: ", over a broker", mesh: ", in a mesh", workers: ": the processes of this machine" };

export class Cluster extends Polled {
  constructor() {
    super("Cluster", 2000);
    this.body = h("div", { class: "cards stack" });
    this.element.append(this.body);
    void this.read();
  }

  async look() {
    const [found, { troubles }] = await Promise.all([ask("cluster.show", {}), ask("cluster.status", {})]);
    if (this.closed) return;
    const up = found.nodes.filter((each) => each.up).length;
    put(this.under, found.by === "alone" ? ALONE : `${found.name && `${found.name} · `}${count(up)} of ${several(found.nodes.length, "node")} there${BY[found.by] ?? ""}`);
    update(this.body, [found, troubles], () => (found.by === "alone" ? [] : [
      troubles.length > 0 && wrong(troubles), this.#nodes(found), found.groups.length > 0 && this.#groups(found), found.by === "cluster" && state(found)]));
  }

  /** @param {ClusterShown} found */
  #nodes(found) {
    const raft = found.by === "cluster";
    /** @type {[string, string, (each: NodeSeen) => import("./dom.js").Child][]} title, classes, and what stands there */
    const columns = [
      ["Address", "wide", (each) => named(each.address)],
      ...(raft ? [/** @type {typeof columns[0]} */ (["Part", "node", part])] : []),
      ["Round trip", "number wide", trip],
      ["Sent to it", "number wide extra", (each) => (each.here ? "–" : count(each.sent))],
      ["Left out", "number wide", (each) => (each.here ? "–" : h("span", { class: each.dropped ? "bad" : "none", title: `${bytes(each.waiting_bytes)} wait for the link` }, count(each.dropped)))],
      ...(raft && found.begun ? [/** @type {typeof columns[0]} */ (["", "number acts", (each) => this.#actions(found, each)])] : []),
    ];
    return h("section", { class: "card sheet" }, h("table", {},
      h("thead", {}, h("tr", {}, h("th", { scope: "col", class: "short" }, h("span", { class: "cell" }, "Node")), ...columns.map(([title, kind]) => h("th", { scope: "col", class: kind }, h("span", { class: "cell" }, title))))),
      h("tbody", {}, ...found.nodes.map((each) => h("tr", {},
        h("th", { scope: "row" }, h("a", { href: `#/overview?node=${each.node}`, "data-row": each.node }, h("span", { class: "who" },
          h("span", { class: each.up ? "dot" : "dot bad", title: each.up ? "there" : "not reached" }), each.node, each.here && h("small", {}, "this one")))),
        ...columns.map(([, kind, cell]) => h("td", { class: kind }, cell(each))))))));
  }

  /** @param {ClusterShown} found @param {NodeSeen} each */
  #actions(found, each) {
    /** @param {string} label @param {"add" | "promote" | "remove"} change @param {string} title @param {import("./dom.js").Child[]} happens @param {string} done */
    const change = (label, change, title, happens, done) => action(`${label} …`, async () => {
      if (await confirm(title, happens, label) !== null) await this.change(() => ask(`cluster.${change}`, { node: Number(each.node) }), done);
    }, { needs: "admin", bad: change === "remove" });
    const node = `node ${each.node}`;
    const still = "Until then it follows the replicated state without a vote.";
    return h("span", { class: "actions" },
      !each.member && each.up && change("Add", "add", `Add ${node} to the cluster?`, ["It gets a copy of the replicated state and follows it, without a vote. When it has caught up, you can give it one.", "Its number must be new: a node that was removed, or that lost its disk, needs another one."], `Node ${each.node} is a member now.`),
      each.member === "learner" && change("Let it vote", "promote", `Give ${node} a vote?`, [votes(found, each, true), `This is refused while it has not caught up. ${still}`, "Then write voter: true for it into the files of all nodes: a node does not start if its file names other voters."], `Node ${each.node} votes now.`),
      each.member && each.member !== "member" && !each.leads && change("Remove", "remove", `Remove ${node} from the cluster for good?`, [
        each.member === "voter" && votes(found, each, false), "It is cut off from the other nodes, and so are its clients: drain it first, and stop it afterwards.",
        `It cannot come back as ${node}: a new node needs a new number.`, "Then remove it from the files of all nodes."], `Node ${each.node} is no member any more.`));
  }

  /** @param {ClusterShown} found */
  #groups(found) {
    /** @param {GroupSeen} group */
    const successors = (group) => found.nodes.filter((each) => each.up && each.node !== group.leader && group.voters.includes(each.node));
    /** @type {[string, string, (each: GroupSeen) => import("./dom.js").Child][]} */
    const columns = [
      ["Holds", "", (each) => (each.slots ? several(each.slots, "slot") : "keys")],
      ["Leader", "", (each) => each.leader || h("span", { class: "bad" }, "none")],
      ["Voters", "wide", (each) => each.voters.join(", ")],
      ["Entries", "number wide", (each) => count(each.committed)],
      ["Applied here", "number wide", (each) => count(each.applied)],
      ["Behind", "wide", (each) => each.behind.map(({ of, entries }) => `${of}: ${count(entries)}`).join(", ") || "–"],
      ["Hand over", "number acts", (group) => h("span", { class: "actions" },
        ...(group.leader ? successors(group) : []).map((each) => action(`To ${each.node} …`, () => this.#handOver(group, each), { needs: "admin" })))],
    ];
    return h("section", { class: "card sheet", "data-part": "groups" }, h("table", {},
      h("thead", {}, h("tr", {}, h("th", { scope: "col" }, h("span", { class: "cell" }, "Group")), ...columns.map(([title, kind]) => h("th", { scope: "col", class: kind }, h("span", { class: "cell" }, title))))),
      h("tbody", {}, ...found.groups.map((each) => h("tr", { "data-group": String(each.group) },
        h("th", { scope: "row" }, h("span", { class: "cell" }, String(each.group))),
        ...columns.map(([, kind, cell]) => h("td", { class: kind }, cell(each))))))));
  }

  /** @param {GroupSeen} group @param {NodeSeen} node */
  async #handOver(group, node) {
    const sure = await confirm(`Hand group ${group.group} to node ${node.node}?`, ["Its writes wait for a moment, usually less than a second. Clients notice nothing of it.",
      "A node that leads more than its share of the groups passes one on by itself."], "Hand over");
    if (sure === null) return;
    await this.change(() => ask("cluster.transfer", { node: Number(node.node), group: group.group }), `Node ${node.node} leads group ${group.group} now.`);
  }
}

/**
 * What a change means for writes.
 * @param {ClusterShown} found @param {NodeSeen} node @param {boolean} comes with a vote, or goes
 */
function votes(found, node, comes) {
  const voters = found.nodes.filter((each) => (each === node ? comes : each.member === "voter"));
  const up = voters.filter((each) => each.up).length;
  const needed = Math.floor(voters.length / 2) + 1;
  const text = `Then ${several(voters.length, "node votes", "nodes vote")}, and writes need ${needed} of them.`;
  return up < needed ? h("strong", {}, `${text} Only ${count(up)} can be reached: nothing could be written.`) : text;
}

/** @param {NodeSeen} each */
const part = (each) => (each.leads ? h("strong", {}, "leads") : each.member === "voter" ? "votes" : each.member === "learner" ? "learns" : each.member || "–");

/** @param {NodeSeen} each */
const trip = (each) => (each.round_trip_us ? `${(each.round_trip_us / 1000).toFixed(1)} ms${each.via.length ? ` via ${each.via.join(", ")}` : ""}` : "–");

/** @param {readonly string[]} troubles */
const wrong = (troubles) => h("section", { class: "card", "data-part": "troubles" }, h("h2", {}, "Not well"), ...troubles.map((each) => h("p", { class: "bad" }, each)));

/** @param {ClusterShown} found */
function state(found) {
  /** @type {[string, string][]} */
  const facts = [
    ["Begun", found.begun ? "yes" : "no: the founding nodes wait for one another"], ["Elections", count(found.term)], ["Log entries", count(found.committed)],
    ["Applied here", count(found.applied)], ["Keys", count(found.keys)], ["Size", bytes(found.bytes)],
  ];
  return h("section", { class: "card" }, h("h2", {}, "Replicated state"), h("dl", { class: "facts" }, ...facts.map(([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value)))));
}
