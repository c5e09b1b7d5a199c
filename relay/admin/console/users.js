/** The Users page: the list of online users, and the details of any user. */

/**
 * @import {UserSeen, UserShown} from "./operations.js"
 * @import {List, Listed} from "./list.js"
 */

import { action, confirm, onAllNodes, readOnlyNotice, send } from "./actions.js";
import { ask } from "./api.js";
import { Detail, Split } from "./detail.js";
import { h, named } from "./dom.js";
import { count, dateAndTime, several, since } from "./format.js";
import { nodeColumn } from "./nodes.js";
import { links } from "./sessions.js";

const SESSIONS_MAX = 50;

/** @type {Listed<UserShown>} */
const KIND = {
  path: "users", title: "Users", one: "user", order: "by name", empty: "No users are online. Anonymous clients are listed under Sessions.",
  read: async ({ search, order }, limit, after) => {
    const page = await ask("user.list", { search, order: order ? "sessions" : "name", limit, after });
    return { rows: page.users, next: page.next, from: page };
  },
  other: (term) => `See when “${term}” was last online`,
  id: (each) => each.user,
  columns: [
    {
      name: "user", title: "User", order: (each) => each.user,
      cell: (each) => h("span", { class: "who" }, h("span", { class: each.connected ? "dot" : "dot away", title: each.connected ? "connected" : "disconnected" }), named(each.user)),
    },
    { name: "since", title: "Online since", kind: "time", order: (each) => each.since_at_ms, cell: (each) => since(each.since_at_ms) },
    nodeColumn(),
    { name: "connected", title: "Connected", kind: "number wide", order: (each) => each.connected, cell: (each) => count(each.connected) },
    { name: "sessions", title: "Sessions", kind: "number", largest: "sessions", order: (each) => each.sessions, cell: (each) => count(each.sessions) },
  ],
  filters: [],
};

/** @param {string} id @param {URLSearchParams} state */
export const users = (id, state) => new Split(KIND, UserDetail, id, state);

/** @extends {Detail<UserShown>} */
class UserDetail extends Detail {
  /** @param {string} id @param {List<UserShown>} list */
  constructor(id, list) {
    super(id, list);
    this.sessions = h("div");
    this.memberships = h("div");
    const encoded = encodeURIComponent(id);
    this.actions.append(
      h("a", { class: "button", href: `#/try?what=push&user=${encoded}` }, "Send a message"),
      h("a", { class: "button", href: `#/trace?user=${encoded}` }, "Trace"),
      action("End sessions …", () => this.disconnect(), { bad: true }), action("Revoke tokens …", () => this.revoke(), { bad: true }),
    );
    const note = readOnlyNotice();
    if (note) this.actions.after(note);
  }

  async load() {
    const [seen, page] = await Promise.all([ask("user.show", { user: this.id }), ask("session.list", { user: this.id, limit: SESSIONS_MAX })]);
    if (this.closed) return;
    this.show([
      ["State", seen.online ? "online" : "offline"],
      ["Last seen", seen.online ? "now" : seen.last_seen_at_ms ? dateAndTime(seen.last_seen_at_ms) : "unknown"],
      ["Sessions", count(seen.sessions)],
      ["Inbox", seen.inbox || seen.inbox_dead ? `${several(seen.inbox, "message")}${seen.inbox_dead ? `, ${several(seen.inbox_dead, "dead letter")}` : ""}` : "empty"],
    ], seen);
    this.part(this.sessions, (page.sessions.length
      ? [h("h3", {}, "Sessions"), links(page.sessions, (each) => `#/sessions/${encodeURIComponent(each)}`)] : []));
    this.#members(seen);
  }

  /** @param {UserSeen} seen */
  #members(seen) {
    this.part(this.memberships, (seen.memberships.length ? [
      h("h3", {}, "Server-side subscriptions"),
      h("ul", { class: "others" }, ...seen.memberships.map((each) => h("li", { "data-id": each.channel },
        h("a", { href: `#/channels/${encodeURIComponent(each.channel)}` }, named(each.channel)),
        action("Remove", () => this.#unsubscribe(each.channel))))),
    ] : []));
  }

  /** @param {string} channel */
  async #unsubscribe(channel) {
    const { changed } = await send("channel.unsubscribe", { channel, user: this.id });
    return changed ? `${this.id} was unsubscribed from ${channel}.` : `${this.id} was no longer subscribed to ${channel}.`;
  }

  async #countSessions() {
    return several((await ask("user.show", { user: this.id })).sessions, "session");
  }

  async disconnect() {
    const text = await confirm(`End all sessions of ${this.id}?`, [
      `${await this.#countSessions()} will end permanently, on all devices. The clients are notified and do not reconnect automatically.`,
      "A client with a valid token can still sign in again. Revoke the user's tokens to prevent that.",
    ], "End sessions", { wanted: "Reason sent to the clients (optional)" });
    const reply = await send("session.end", { user: this.id, ...(text && { text }) });
    return onAllNodes(reply, `${several(reply.sessions, "session")} of ${this.id} ended.`);
  }

  async revoke() {
    await confirm(`Revoke the tokens of ${this.id}?`, [
      "All tokens issued to this user so far stop working.",
      `The user has ${await this.#countSessions()}. Those that signed in with such a token are closed.`, "Tokens issued later are not affected.",
    ], "Revoke");
    const reply = await send("token.revoke", { user: this.id });
    const scope = reply.realm === "*" ? "in all realms" : `in realm ${reply.realm}`;
    return onAllNodes(reply, `The tokens of ${this.id} are revoked ${scope}; ${several(reply.sessions, "session")} ended.`);
  }
}
