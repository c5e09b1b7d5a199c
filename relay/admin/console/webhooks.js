/** The Webhooks page: the configured webhooks and their delivery state. */

/**
 * @import {WebhookShown} from "./operations.js"
 * @import {List, Listed} from "./list.js"
 */

import { action, onAllNodes, readOnlyNotice, send } from "./actions.js";
import { ask } from "./api.js";
import { Detail, Split } from "./detail.js";
import { h, named } from "./dom.js";
import { count, dateAndTime, duration, several } from "./format.js";

/** @param {WebhookShown} each */
const state = (each) => h("span", { class: each.state === "up" ? "dot" : "dot bad", title: each.state });

/** @type {Listed<WebhookShown>} */
const KIND = {
  path: "webhooks", title: "Webhooks", one: "webhook", order: "in configuration order", empty: "No webhooks are configured.", settings: "webhooks",
  read: async ({ search }) => {
    const part = search.toLowerCase();
    const page = await ask("webhook.list", {});
    return { rows: page.webhooks.filter((each) => `${each.webhook} ${each.url}`.toLowerCase().includes(part)), next: "", from: page };
  },
  id: (each) => each.webhook,
  columns: [
    { name: "webhook", title: "Webhook", order: (each) => each.webhook, cell: (each) => h("span", { class: "who" }, state(each), named(each.webhook)) },
    { name: "url", title: "URL", kind: "wide", order: (each) => each.url, cell: (each) => named(each.url) },
    { name: "delivered", title: "Delivered", kind: "number wide", order: (each) => each.delivered, cell: (each) => count(each.delivered) },
    { name: "failures", title: "Failures", kind: "number", order: (each) => each.failures, cell: (each) => h("span", { class: each.failures ? "bad" : "none" }, count(each.failures)) },
    { name: "waiting", title: "Waiting", kind: "number", order: (each) => each.waiting, cell: (each) => count(each.waiting) },
  ],
  filters: [],
};

/** @param {string} id @param {URLSearchParams} state */
export const webhooks = (id, state) => new Split(KIND, WebhookDetail, id, state);

/** @extends {Detail<WebhookShown>} */
class WebhookDetail extends Detail {
  /** @param {string} id @param {List<WebhookShown>} list */
  constructor(id, list) {
    super(id, list);
    this.actions.append(action("Send now", async () => {
      const reply = await send("webhook.retry", { webhook: id });
      return onAllNodes(reply, reply.waiting ? `Sending ${several(reply.waiting, "event")}.` : "No events are waiting.");
    }));
    const note = readOnlyNotice();
    if (note) this.actions.after(note);
  }

  async load() {
    const page = await ask("webhook.list", {});
    const found = page.webhooks.find((each) => each.webhook === this.id);
    if (this.closed) return;
    if (!found) throw new Error("There is no such webhook in the configuration.");
    const left = found.next_at_ms - Date.now();
    this.show([
      ["State", h("span", {}, state(found), found.state === "up" ? "up" : `down; retrying${left > 0 ? ` in ${duration(left + 999)}` : ""}`)],
      ["URL", h("bdi", {}, found.url)], ["Waiting", count(found.waiting)], ["Delivered", count(found.delivered)],
      ["Last delivery", found.taken_at_ms ? dateAndTime(found.taken_at_ms) : "none since the node started"], ["Failed requests", count(found.failures)],
      ["Last failure", found.error ? h("span", { class: "bad" }, found.error, h("small", {}, dateAndTime(found.error_at_ms))) : "none"],
      ["Dropped", count(found.dropped)], ["Events", found.events.join(", ")], ["Channels", h("bdi", {}, found.channels.join(", "))], ["Realm", h("bdi", {}, found.realm)],
    ], page);
  }
}
