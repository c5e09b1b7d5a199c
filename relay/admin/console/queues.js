/** The Queues page: the list, which leads to the page of each queue. */

/**
 * @import {QueueShown} from "./operations.js"
 * @import {Listed} from "./list.js"
 */

import { ask } from "./api.js";
import { last, latestRate, spark, SPARK } from "./chart.js";
import { h, named } from "./dom.js";
import { bytes, count, duration, heldBack } from "./format.js";
import { List } from "./list.js";
import { nodeColumn } from "./nodes.js";
import { QueuePage } from "./queue.js";

/** @param {QueueShown} [queue] */
const oldest = (queue) => (queue?.oldest_ms ? (queue.oldest_ms < 1000 ? "< 1 s" : duration(queue.oldest_ms)) : named(""));

/** @type {Listed<QueueShown>} */
const KIND = {
  path: "queues", title: "Queues", one: "queue", order: "by name", empty: "No queue that you may manage has jobs or consumers.",
  read: async ({ search, order }, limit, after) => {
    const page = await ask("queue.list", { search, order: order === "waiting" || order === "dead" ? order : "name", samples: SPARK, limit, after });
    return { rows: page.queues, next: page.next, from: page };
  },
  find: async (term) => (await ask("queue.list", { pattern: term, samples: SPARK, limit: 1000 }).catch(() => ({ queues: [] }))).queues,
  id: (each) => each.queue,
  columns: [
    { name: "queue", title: "Queue", order: (each) => each.queue, cell: (each) => h("span", { class: "who" }, named(each.queue), heldBack(each) && h("small", { class: "warn" }, heldBack(each)),
      each.retrying > 0 && h("small", {}, `${count(each.retrying)} retrying`)) },
    { ...nodeColumn(), kind: "extra node" },
    { name: "consumers", title: "Consumers", kind: "number wide", order: (each) => each.consumers, cell: (each) => h("span", { class: each.consumers ? "" : "warn" }, count(each.consumers)) },
    { name: "waiting", title: "Queued", kind: "number", largest: "waiting", order: (each) => each.waiting, cell: (each) => count(each.waiting) },
    { name: "depth", title: "Depth, 2 min", kind: "number wide", order: (each) => Math.max(0, ...each.depths), cell: (each) => spark(each.depths) },
    { name: "flight", title: "In flight", kind: "number extra", order: (each) => each.in_flight, cell: (each) => count(each.in_flight) },
    { name: "oldest", title: "Oldest", kind: "number", order: (each) => each.oldest_ms, cell: oldest },
    { name: "in", title: "In/s", kind: "number wide", order: (each) => last(each.enqueued), cell: (each) => latestRate(each.enqueued) },
    { name: "out", title: "Acked/s", kind: "number wide", order: (each) => last(each.acked), cell: (each) => latestRate(each.acked) },
    { name: "bytes", title: "Size", kind: "number extra", order: (each) => each.bytes, cell: (each) => bytes(each.bytes) },
    { name: "dead", title: "Dead", kind: "number", largest: "dead", order: (each) => each.dead, cell: (each) => h("span", { class: each.dead ? "bad" : "none" }, count(each.dead)) },
  ],
  filters: [],
  tools: [h("a", { class: "button", href: "#/schedules" }, "Schedules")],
};

/** @param {string} id @param {URLSearchParams} state @returns {import("./main.js").Page} */
export function queues(id, state) {
  if (id) return new QueuePage(id, state);
  const list = new List(KIND, state);
  return { title: KIND.title, element: list.element, search: list.search, close: () => list.close() };
}
