/** The Queues page: the list, and a queue's details and dead letters. */

/**
 * @import {QueuedShown, QueueShown} from "./operations.js"
 * @import {List, Listed} from "./list.js"
 */

import { ask } from "./api.js";
import { Chart, last, latestRate, SAMPLES, spark, SPARK, STEP_MS } from "./chart.js";
import { confirm } from "./confirm.js";
import { action, Detail, readOnlyNotice, Split } from "./detail.js";
import { h, named, notify, update } from "./dom.js";
import { bytes, count, duration, rate, several } from "./format.js";
import { JobBrowser, jobItem } from "./jobs.js";
import { nodeColumn } from "./nodes.js";

const PAGE = 20;
/** The prefix of a user's inbox queue. */
const INBOX = "$inbox.";

/** @param {QueueShown} [queue] */
const oldest = (queue) => (queue?.oldest_ms ? (queue.oldest_ms < 1000 ? "< 1 s" : duration(queue.oldest_ms)) : named(""));

/** @type {Listed<QueueShown>} */
const KIND = {
  path: "queues", title: "Queues", one: "queue", order: "by name", empty: "No queue that you may manage has messages or consumers.",
  read: async ({ search, order }, limit, after) => {
    const page = await ask("queue.list", { search, order: order === "waiting" || order === "dead" ? order : "name", samples: SPARK, limit, after });
    return { rows: page.queues, next: page.next, from: page };
  },
  find: async (term) => (await ask("queue.list", { pattern: term, samples: SPARK, limit: 1000 }).catch(() => ({ queues: [] }))).queues,
  size: async () => (await ask("node.show", { node: "all" })).queues,
  id: (each) => each.queue,
  columns: [
    { name: "queue", title: "Queue", order: (each) => each.queue, cell: (each) => h("span", { class: "who" }, named(each.queue), each.paused && h("small", { class: "warn" }, "paused")) },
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

/** @param {string} id @param {URLSearchParams} state */
export const queues = (id, state) => new Split(KIND, QueueDetail, id, state);

/** @extends {Detail<QueueShown>} */
class QueueDetail extends Detail {
  /** @param {string} id @param {List<QueueShown>} list */
  constructor(id, list) {
    super(id, list);
    /** @type {QueueShown | undefined} */
    this.queue = undefined;
    this.deadLimit = PAGE;
    this.dead = h("div");
    this.jobs = new JobBrowser(this);
    this.depth = new Chart({ title: "Depth", about: "all messages, even if delayed or in flight", write: count, least: 10, place: "inset", lines: [{ name: "queued", now: last }] });
    this.rates = new Chart({ title: "Rates", about: "messages per second", unit: "/s", write: rate, least: 1, place: "inset", lines: [{ name: "enqueued", now: last }, { name: "acknowledged", now: last }] });
    this.body.append(this.depth.element, this.rates.element, this.dead, this.jobs.element);
    const note = readOnlyNotice();
    if (note) this.actions.after(note);
  }

  async load() {
    const [queue] = (await ask("queue.list", { pattern: this.id, samples: SAMPLES, limit: 1 })).queues;
    const dead = queue?.dead ? await ask("queue.peek", { queue: this.id, dead: true, limit: this.deadLimit }) : { messages: [], more: false };
    if (this.closed) return;
    this.queue = queue;
    const encoded = encodeURIComponent(this.id);
    const to = this.id.startsWith(INBOX) ? `user=${encodeURIComponent(this.id.slice(INBOX.length))}` : `queue=${encoded}`;
    const pause = action(queue?.paused ? "Resume" : "Pause", () => this.stop());
    pause.dataset.id = "pause";
    update(this.actions, pause, h("a", { class: "button", href: `#/try?what=push&${to}` }, "Enqueue a message"), h("a", { class: "button", href: `#/trace?queue=${encoded}` }, "Trace"),
      action("Purge …", () => this.purge(), { bad: true, cannot: !queue?.waiting && "Nothing is queued." }));
    this.depth.show([queue?.depths ?? []], STEP_MS, Date.now(), SAMPLES);
    this.rates.show([queue?.enqueued ?? [], queue?.acked ?? []], STEP_MS, Date.now(), SAMPLES);
    this.show([
      ["State", queue ? (queue.paused ? h("span", { class: "warn" }, "paused: nothing is delivered") : "active") : "empty, with no consumers"],
      ["Consumers", count(queue?.consumers ?? 0)], ["Queued", count(queue?.waiting ?? 0)], ["In flight", count(queue?.in_flight ?? 0)],
      ["Oldest message", oldest(queue)], ["Dead letters", count(queue?.dead ?? 0)], ["Size", bytes(queue?.bytes ?? 0)],
    ]);
    this.#drawDead(dead, queue?.dead ?? 0);
    await this.jobs.refresh(queue);
  }

  /** @param {{messages: readonly QueuedShown[], more: boolean}} found @param {number} total */
  #drawDead({ messages, more }, total) {
    const item = (/** @type {QueuedShown} */ each) =>
      jobItem(each, action("Requeue", () => this.requeue([each.offset])), action("Delete …", () => this.remove([each.offset]), { bad: true }));
    this.part(this.dead, (messages.length ? [
      h("h3", {}, `Dead letters (${count(total)})`),
      h("p", { class: "actions" }, action("Requeue all", () => this.requeue([])), action("Delete all …", () => this.remove([]), { bad: true })),
      h("ol", { class: "said" }, ...messages.map(item)),
      more && h("button", { type: "button", click: () => {
        this.deadLimit = Math.min(1000, this.deadLimit * 3);
        void this.read();
      } }, "Show more"),
    ] : []));
  }

  stop() {
    const paused = this.queue?.paused;
    void this.change(async () => {
      await ask(paused ? "queue.resume" : "queue.pause", { queue: this.id });
      notify(paused ? `${this.id} was resumed.` : `${this.id} is paused, and stays paused if the node restarts.`);
    });
  }

  /** @param {number[]} offsets empty for all dead letters */
  requeue(offsets) {
    void this.change(async () => {
      const { messages } = await ask("queue.requeue", { queue: this.id, offsets });
      notify(`${several(messages, "message")} requeued.`);
    });
  }

  /** @param {number[]} offsets as in `requeue` */
  async remove(offsets) {
    const sure = await confirm(offsets.length ? "Delete this dead letter?" : `Delete all dead letters in ${this.id}?`, ["This cannot be undone."], "Delete");
    if (sure === null) return;
    await this.change(async () => {
      const { messages } = await ask("queue.remove", { queue: this.id, offsets });
      notify(`${several(messages, "message")} deleted.`);
    });
  }

  async purge() {
    const sure = await confirm(`Purge ${this.id}?`, [
      `${several(this.queue?.waiting ?? 0, "message")} will be deleted permanently, including any that consumers have not acknowledged yet.`,
      "Dead letters are not affected.",
    ], "Purge");
    if (sure === null) return;
    await this.change(async () => {
      const { messages } = await ask("queue.purge", { queue: this.id });
      notify(`${several(messages, "message")} deleted.`);
    });
  }
}
