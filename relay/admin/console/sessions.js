/** The Sessions page: the list, and a session's details. */

/**
 * @import {SessionSeen, SessionShown} from "./operations.js"
 * @import {List, Listed} from "./list.js"
 */

import { action, confirm, onAllNodes, readOnlyNotice, send } from "./actions.js";
import { ask, Problem } from "./api.js";
import { Detail, Split } from "./detail.js";
import { breakable, h, named, update } from "./dom.js";
import { bytes, count, dateAndTime, duration, rate, several, since } from "./format.js";
import { nodeColumn, nodeName } from "./nodes.js";

const OTHERS_MAX = 50;
const ADDRESS = /^(\d+\.\d+\.\d+\.\d+|[\da-f]*:[\da-f:]+)(\/\d+)?$/i;
const ID = /^[\w-]*-[\da-f]+$/;
const TRANSPORTS = ["tcp", "tls", "ws", "wss", "unix", "udp", "kcp", "quic", "secure", "http", "https", "grpc"];

/** @param {SessionShown} session */
const over = (session) => (session.transport ? `${session.transport} · ${session.dialect}` : "");

/** Return where a session comes from, unless its transport has the same name. @param {SessionShown} session */
function origin(session) {
  const place = session.address || session.listener;
  return place === session.transport ? "" : place;
}

/** Render the dot that shows whether a session is connected. @param {{connected: boolean}} session */
export const state = (session) =>
  h("span", { class: session.connected ? "dot" : "dot away", title: session.connected ? "connected" : "disconnected, can be resumed" },
    h("span", { class: "unseen" }, session.connected ? "connected " : "disconnected "));

/** @param {SessionShown} session */
const user = (session) => named(session.user, "no user");

/**
 * Render sessions as a list of links.
 * @param {readonly SessionShown[]} sessions
 * @param {(id: string) => string} address
 */
export const links = (sessions, address) => h("ul", { class: "others" }, ...sessions.map((each) =>
  h("li", { "data-id": each.session }, h("a", { href: address(each.session) }, state(each), named(each.device, each.session)),
    h("small", {}, over(each), " ", since(each.started_at_ms)))));

/** Find sessions by an exact user name, session ID, address or network. @param {string} term */
async function find(term) {
  /** @type {Promise<{sessions: readonly SessionShown[]}>[]} */
  const asked = [ask("session.list", { user: term, limit: 1000 })];
  if (ID.test(term)) asked.push(ask("session.list", { session: term }));
  if (ADDRESS.test(term)) asked.push(ask("session.list", { address: term, limit: 1000 }).catch(() => ({ sessions: [] })));
  const found = new Map((await Promise.all(asked)).flatMap((page) => page.sessions.map((each) => [each.session, each])));
  return [...found.values()];
}

/** @type {Listed<SessionShown>} */
const KIND = {
  path: "sessions", title: "Sessions", one: "session", order: "newest first", empty: "No clients are connected.",
  read: async ({ search, order, filters }, limit, after) => {
    const state = /** @type {"" | "connected" | "away" | "slow"} */ (filters.state);
    const page = await ask("session.list", order
      ? { search, state, transport: filters.transport, order: "waiting", limit: 1000 }
      : { search, state, transport: filters.transport, limit, after });
    return { rows: page.sessions, next: page.next, from: page, isCut: Boolean(order) && page.sessions.length === 1000 };
  },
  find,
  id: (each) => each.session,
  columns: [
    {
      name: "user", title: "User", order: (each) => each.user,
      cell: (each) => h("span", { class: "who" }, state(each), user(each), h("small", { class: "narrow" }, h("bdi", {}, origin(each)), ` ${over(each)}`)),
    },
    { name: "device", title: "Device", kind: "wide", order: (each) => each.device, cell: (each) => named(each.device) },
    { name: "address", title: "Address", kind: "wide", order: (each) => each.address, cell: (each) => named(each.address) },
    { name: "over", title: "Transport", kind: "wide", order: over, cell: (each) => over(each) || h("span", { class: "none" }, "disconnected") },
    nodeColumn(),
    { name: "since", title: "Started", kind: "time", order: (each) => each.started_at_ms, cell: (each) => since(each.started_at_ms) },
    { name: "channels", title: "Channels", kind: "number wide extra", order: (each) => each.subscriptions, cell: (each) => count(each.subscriptions) },
    {
      name: "waiting", title: "Send buffer", kind: "number", largest: "waiting", order: (each) => each.queued_bytes,
      cell: (each) => h("span", { class: each.queued_bytes ? "" : "none" }, bytes(each.queued_bytes)),
    },
  ],
  filters: [
    { name: "state", title: "Any state", choices: [["connected", "Connected"], ["away", "Disconnected"], ["slow", "Slow (data buffered)"]] },
    { name: "transport", title: "Any transport", choices: TRANSPORTS.map((each) => [each, each]) },
  ],
};

/** @param {string} id @param {URLSearchParams} state */
export const sessions = (id, state) => new Split(KIND, SessionDetail, id, state);

/** @extends {Detail<SessionShown>} */
class SessionDetail extends Detail {
  /** @param {string} id @param {List<SessionShown>} list */
  constructor(id, list) {
    super(id, list);
    this.title.textContent = "\u00a0";
    /** @type {SessionShown | undefined} */
    this.session = undefined;
    /** @type {readonly SessionShown[]} */
    this.others = [];
    /** @type {{received: number, sent: number, at: number} | undefined} */
    this.before = undefined;
    this.#actions("Loading …");
    const note = readOnlyNotice();
    if (note) this.actions.after(note);
    this.names = h("div");
    this.rest = h("div");
  }

  /** @param {string | false} cannot why the session cannot be changed */
  #actions(cannot) {
    const id = encodeURIComponent(this.id);
    update(this.actions, action("End session …", () => this.disconnect(), { bad: true, cannot }), action("Request a new token …", () => this.refresh(), { cannot }),
      h("a", { class: "button", href: `#/try?what=push&session=${id}` }, "Send a message"), h("a", { class: "button", href: `#/trace?session=${id}` }, "Trace"));
  }

  async load() {
    const found = await ask("session.list", { session: this.id });
    const [session] = found.sessions;
    if (!session && found.missing.length) throw new Problem(`Not found; no answer from node ${found.missing.map((each) => nodeName(each.node)).join(", ")}.`, 404);
    if (!session) return this.#gone();
    const seen = await ask("session.show", { session: this.id });
    this.others = session.user ? (await ask("session.list", { user: session.user, limit: OTHERS_MAX })).sessions.filter((each) => each.session !== this.id) : [];
    if (this.closed) return;
    this.session = session;
    this.#draw(seen);
  }

  /** Report that the session has ended, leaving its last known details visible. */
  #gone() {
    if (!this.session) this.title.textContent = this.id;
    this.#actions("This session has ended.");
    this.list.drop((each) => each.session === this.id);
    throw new Problem("This session has ended.", 404);
  }

  /** @param {SessionSeen} seen */
  #draw(seen) {
    const { session } = seen;
    const now = performance.now();
    const { before } = this;
    /** Render a message count and its rate. @param {"received" | "sent"} what */
    const many = (what) => {
      const each = before ? ((seen[what] - before[what]) * 1000) / (now - before.at) : 0;
      return h("span", {}, count(seen[what]), each > 0 && h("small", {}, `${rate(each)} per second`));
    };
    if (this.title.textContent !== (session.user || "no user")) this.title.replaceChildren(session.user
      ? h("a", { href: `#/users/${encodeURIComponent(session.user)}` }, breakable(session.user)) : user(session));
    this.#actions(false);
    this.show([
      ["State", h("span", {}, state(session), session.connected ? "connected" : "disconnected, can be resumed")],
      ["Started", h("span", {}, `${dateAndTime(session.started_at_ms)}`, h("small", {}, duration(Date.now() - session.started_at_ms)))],
      ["Device", named(session.device)],
      ["Client", session.client ? named(session.client) : null],
      ["Address", session.address || "–"],
      ["Transport", over(session) || "–"],
      ["Listener", named(session.listener)],
      ["Node", nodeName(session.node) || null],
      ["Auth method", h("bdi", {}, session.method)],
      ["Token", session.token ? named(session.token) : null],
      ["Expires", session.expires_at_ms ? dateAndTime(session.expires_at_ms) : "never"],
      ["Realm", h("bdi", {}, session.realm)],
      ["Messages from client", many("received")],
      ["Messages to client", many("sent")],
      ["Idle for", session.idle_s >= 1 ? duration(session.idle_s * 1000) : null],
      ["Pending calls", seen.calls + seen.pending ? `${count(seen.calls)} outgoing, ${count(seen.pending)} incoming` : "none"],
      ["Send buffer", bytes(session.queued_bytes)],
      ["Session ID", h("code", {}, session.session)],
    ]);
    this.before = { received: seen.received, sent: seen.sent, at: now };
    /** @param {string} title @param {readonly string[]} names @param {string} path @param {number} all */
    const list = (title, names, path, all) => (names.length ? [h("h3", {}, `${title} (${count(all)})`), h("p", { class: "names" },
      ...names.map((each) => h("a", { href: `#/${path}/${encodeURIComponent(each)}`, "data-id": `${path} ${each}` }, named(each))))] : []);
    this.part(this.names, [
      ...list("Channels", seen.channels, "channels", session.subscriptions),
      ...list("Procedures", seen.procedures, "procedures", session.registrations),
    ]);
    this.part(this.rest, (this.others.length ? [h("h3", {}, "Other sessions of this user"), links(this.others, (id) => this.list.address(id))] : []));
  }

  async disconnect() {
    const session = this.session;
    if (!session) return;
    const text = await confirm(
      session.user ? `End this session of ${session.user}?` : "End this session?",
      [
        h("span", {}, "The session ", session.device && "on ", session.device && named(session.device), session.device && " ", "ends permanently. Its client is notified and does not reconnect automatically."),
        session.subscriptions > 0 && `It is unsubscribed from ${several(session.subscriptions, "channel or pattern", "channels and patterns")}.`,
        session.registrations > 0 && `${several(session.registrations, "procedure loses", "procedures lose")} a provider.`,
        session.queued_bytes > 0 && `${bytes(session.queued_bytes)} of buffered data will be discarded.`,
        this.others.length > 0 && `${several(this.others.length, "other session", "other sessions")} of this user ${this.others.length === 1 ? "stays" : "stay"} connected.`,
        "A client with a valid token can still sign in again.",
      ],
      "End session",
      { wanted: "Reason sent to the client (optional)", node: session.node, realm: session.realm },
    );
    const reply = await send("session.end", { session: session.session, ...(text && { text }) });
    if (reply.sessions) return "The session was ended.";
    if (reply.missing?.length) throw new Problem("Its node may be among those that did not answer.", 0, "unknown");
    return "The session had already ended.";
  }

  async refresh() {
    const session = this.session;
    if (!session) return;
    await confirm(
      `Ask ${session.user || "this session"} for a new token?`,
      ["The client has 60 seconds to send a new token.", "If it does not, it is disconnected."],
      "Request",
      { node: session.node, realm: session.realm },
    );
    const reply = await send("session.refresh", { session: session.session, within_s: 60 });
    if (!reply.sessions) throw new Error("The session was not found, or cannot renew a token.");
    return "The client was asked for a new token.";
  }
}
