/** The Network page: peer-to-peer connections, TURN allocations and tunnels. */

/**
 * @import {AllocationShown, ConversationShown, TunnelShown} from "./operations.js"
 * @import {Child} from "./dom.js"
 * @import {Found} from "./rows.js"
 * @import {Column} from "./table.js"
 */

import { action, confirm, onAllNodes, send } from "./actions.js";
import { ask } from "./api.js";
import { h, named, searchField, toolbar, update } from "./dom.js";
import { address, bytes, count, duration, several } from "./format.js";
import { answered, loadNames, nodeName, nodesOf } from "./nodes.js";
import { Polled } from "./reader.js";
import { table } from "./table.js";

const PAGE = 20;
const TYPING_MS = 150;

/** The label and the dot's classes for each path. */
const PATHS = {
  direct: ["direct", "dot"],
  turn: ["relayed by TURN", "dot away"],
  node: ["relayed by the nodes", "dot away"],
  unknown: ["unknown", "dot unknown"],
};
const NOT_REPORTED = "Not reported: the conversation has just begun, or its clients do not report their path.";
const TUNNEL_STATES = {
  up: ["up", "dot"],
  down: ["service down", "dot bad"],
  away: ["client away", "dot away"],
};

/** @param {string[]} state a label and the classes of its dot */
const status = ([label, dot]) => h("span", { class: "state" }, h("span", { class: dot }), " ", label);

/** Render a user, with the realm unless it is the default one. @param {string} user @param {string} realm */
const owner = (user, realm) => h("span", {}, named(user, "anonymous"), inRealm(realm));

/** @param {string} realm */
const inRealm = (realm) => realm !== "default" && h("small", {}, " in ", named(realm));

/**
 * One of the page's lists, which remembers the page that it shows.
 * @template Row
 */
class Section {
  /**
   * @param {object} kind
   * @param {string} kind.name
   * @param {string} kind.title
   * @param {string} kind.empty
   * @param {(search: string, after: string) => Promise<Found<Row>>} kind.read
   * @param {(row: Row) => string} kind.id
   * @param {(isClustered: boolean) => (Column<Row> | false)[]} kind.columns
   */
  constructor(kind) {
    this.kind = kind;
    /** The cursors of the pages up to the current one. */
    this.cursors = [""];
  }

  /** Fetch and render the current page. @param {string} search @param {() => void} reload */
  async render(search, reload) {
    const { name, title, empty, read, id, columns } = this.kind;
    const { rows, next, from } = await read(search, this.cursors.at(-1) ?? "");
    const isClustered = nodesOf(from) > 1;
    if (isClustered) await loadNames();

    /** @param {string} label @param {boolean} works @param {string[]} cursors */
    const turnTo = (label, works, cursors) => h("button", { type: "button", disabled: !works, click: () => {
      this.cursors = cursors;
      reload();
    } }, label);
    const isFirst = this.cursors.length === 1;
    const pages = h("nav", { class: "pages", "aria-label": `Pages of ${title}` },
      turnTo("Previous", !isFirst, this.cursors.slice(0, -1)), turnTo("Next", Boolean(next), [...this.cursors, next]));
    const nothing = h("p", { class: "card none" }, search ? "No matches." : isFirst ? empty : "No more.");

    return h("section", { "data-id": name, "aria-labelledby": `${name}-title` },
      h("h2", { id: `${name}-title` }, title, answered(from)),
      rows.length ? table(name, rows, columns(isClustered), id) : nothing,
      (!isFirst || Boolean(next)) && pages);
  }
}

/** @returns {Section<ConversationShown>} */
const conversations = () => new Section({
  name: "conversations",
  title: "Conversations",
  empty: "No clients are in a peer-to-peer conversation.",
  read: async (search, after) => {
    const page = await ask("direct.list", { search, after, limit: PAGE });
    return { rows: page.conversations, next: page.next, from: page };
  },
  id: (row) => row.call,
  columns: (isClustered) => [
    ["Between", "", (row) => h("span", { class: "cell" }, side(row, 0), " and ", side(row, 1), inRealm(row.realm))],
    ["Path", "", (row) => status(PATHS[row.path])],
    ["Why", "text", (row) => (row.path === "unknown" ? h("span", { class: "none" }, NOT_REPORTED) : named(row.reason))],
    ["Through the nodes", "number", (row) => bytes(row.relayed_bytes)],
    isClustered && ["Nodes", "", (row) => [...new Set(row.sides.map(({ node }) => nodeName(node)))].join(", ")],
  ],
});

/** Render a link to one side's session. @param {ConversationShown} row @param {number} index */
function side(row, index) {
  const client = row.sides.at(index);
  if (!client) return h("span", { class: "none" }, "a client that was not found");
  return h("a", { href: `#/sessions/${encodeURIComponent(client.session)}` }, named(client.user, "anonymous"));
}

/** @returns {Section<AllocationShown>} */
const allocations = () => new Section({
  name: "allocations",
  title: "TURN allocations",
  empty: "No client uses the nodes' TURN servers (direct.turn).",
  read: async (search, after) => {
    const page = await ask("turn.list", { search, after, limit: PAGE });
    return { rows: page.allocations, next: page.next, from: page };
  },
  id: (row) => row.allocation,
  columns: (isClustered) => [
    ["Relayed address", "", (row) => h("span", { class: "cell" }, address(row.allocation.split(" ")[0]))],
    ["Owner", "", (row) => owner(row.user, row.realm)],
    ["Client", "", (row) => address(row.allocation.split(" ")[1])],
    ["Peers", "number", (row) => count(row.peers)],
    ["In", "number", (row) => bytes(row.bytes_in)],
    ["Out", "number", (row) => bytes(row.bytes_out)],
    ["Expires in", "number", (row) => duration(row.expires_in_s * 1000)],
    isClustered && ["Node", "", (row) => nodeName(row.node)],
  ],
});

/** Complete the URL of a tunnel on a node that does not know its public host. @param {string} url */
const withHost = (url) => url.replace("://:", `://${location.hostname}:`);

/** @param {TunnelShown} row */
async function closeTunnel({ tunnel, streams, realm }) {
  const happens = ["It accepts no new connections, through any of the clients that serve it.", `${several(streams, "open connection continues", "open connections continue")}.`];
  await confirm(`Close the tunnel ${tunnel}?`, happens, "Close tunnel", { realm });
  return onAllNodes(await send("tunnel.close", { tunnel, realm }), `The tunnel ${tunnel} is closed.`);
}

/** @returns {Section<TunnelShown>} */
const tunnels = () => new Section({
  name: "tunnels",
  title: "Tunnels",
  empty: "No tunnels are open. The command relay expose opens one.",
  // The operation returns all tunnels, so the cursor is a position in its reply.
  read: async (search, after) => {
    const reply = await ask("tunnel.list", {});
    const found = reply.tunnels.filter((row) => `${row.tunnel} ${row.user}`.toLowerCase().includes(search.toLowerCase()));
    found.sort((one, two) => one.tunnel.localeCompare(two.tunnel));
    const end = Number(after) + PAGE;
    return { rows: found.slice(Number(after), end), next: end < found.length ? String(end) : "", from: reply };
  },
  id: (row) => row.tunnel,
  columns: (isClustered) => [
    ["Tunnel", "", (row) => h("span", { class: "cell" }, named(row.tunnel), h("small", { class: "route" }, named(withHost(row.url)), " → ", named(row.target)))],
    ["Owner", "", (row) => owner(row.user, row.realm)],
    ["State", "", (row) => status(TUNNEL_STATES[row.state])],
    ["Connections", "number", (row) => `${count(row.streams)} open, ${count(row.opened)} in all`],
    ["Rejected", "number", (row) => count(row.refused)],
    ["In", "number", (row) => bytes(row.bytes_in)],
    ["Out", "number", (row) => bytes(row.bytes_out)],
    isClustered && ["Node", "", (row) => nodeName(row.node)],
    ["Action", "number", (row) => action("Close …", () => closeTunnel(row), { bad: true })],
  ],
});

export class Network extends Polled {
  /** @param {URLSearchParams} state */
  constructor(state) {
    super("Network", 2000);
    this.state = state;
    this.sections = [conversations(), tunnels(), allocations()];
    this.search = searchField("Search users and tunnels", state, () => this.#typed());
    this.body = h("div", { class: "cards stack network" });
    this.element.append(toolbar(this.search), this.body);
    void this.read();
  }

  async load() {
    const search = this.state.get("q") ?? "";
    /** @type {Child[]} */
    const parts = await Promise.all(this.sections.map((section) => section.render(search, () => void this.read())));
    update(this.under, "How clients reach each other. The clients report their own paths and reasons.");
    update(this.body, ...parts);
  }

  #typed() {
    for (const section of this.sections) section.cursors = [""];
    clearTimeout(this.timer);
    this.timer = setTimeout(() => this.read(), TYPING_MS);
  }
}
