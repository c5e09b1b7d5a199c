/** The page of one queue: its jobs, and below them its charts and consumers. */

/** @import {QueueShown, WorkerPage, WorkerShown} from "./operations.js" */

import { action, confirm, readOnlyNotice, send } from "./actions.js";
import { ask } from "./api.js";
import { Chart, last, SAMPLES, STEP_MS } from "./chart.js";
import { h, named, put, update } from "./dom.js";
import { bytes, count, duration, rate, several } from "./format.js";
import { targetOf } from "./job_copy.js";
import { JobBrowser } from "./jobs.js";
import { answered, describeNode, nodeLabel } from "./nodes.js";
import { pluginName } from "./procedures.js";
import { Polled } from "./reader.js";

const EACH_MS = 2000;
const WORKERS_SHOWN = 50;

/** @param {WorkerShown} worker */
function workerRow(worker) {
  const label = worker.plugin ? pluginName(worker.plugin) : named(worker.user, worker.worker);
  const name = worker.worker.startsWith("$")
    ? "inside the node"
    : h("a", { href: `#/sessions/${encodeURIComponent(worker.worker)}` }, label);
  const notes = [worker.plugin && worker.user, worker.node && nodeLabel(worker.node), !worker.connected && "disconnected"];
  return h(
    "tr",
    { "data-id": worker.worker },
    h("td", {}, name, h("small", {}, notes.filter(Boolean).join(" · "))),
    h("td", { class: "number" }, `${count(worker.running)} of ${count(worker.prefetch)}`),
  );
}

/** @param {WorkerPage | undefined} page */
function workerTable(page) {
  if (!page?.workers.length) return [h("h2", {}, "Consumers"), h("p", { class: "warn" }, "This queue has no consumer.")];
  const { workers, next } = page;
  const titles = h("tr", {}, h("th", { scope: "col" }, "Consumer"), h("th", { scope: "col", class: "number" }, "Running"));
  return [
    h("h2", {}, next ? `Consumers, the first ${workers.length}` : `Consumers (${workers.length})`),
    h("table", { class: "small" }, h("thead", {}, titles), h("tbody", {}, ...workers.map(workerRow))),
  ];
}

/** @param {QueueShown} queue */
function explainHold({ paused, held_by }) {
  if (paused) return "Paused: nothing is delivered";
  if (held_by === "results") return "No room for results: purge them, or raise the quota";
  return held_by && `Jobs are held back by ${held_by}`;
}

/** @param {QueueShown | undefined} queue */
function summarize(queue) {
  if (!queue) return ["Empty, with no consumers"];
  const facts = [
    queue.running_max && `at most ${count(queue.running_max)} running`,
    queue.starts_per_s_max && `at most ${queue.starts_per_s_max} started per second`,
    several(queue.consumers, "consumer"),
    bytes(queue.bytes),
    queue.oldest_ms && `oldest job: ${duration(queue.oldest_ms)}`,
  ];
  const hold = explainHold(queue);
  return [hold && h("strong", { class: "warn" }, `${hold} · `), facts.filter(Boolean).join(" · ")];
}

export class QueuePage extends Polled {
  /** @param {string} name @param {URLSearchParams} state */
  constructor(name, state) {
    super(name, EACH_MS);
    this.name = name;
    this.jobs = new JobBrowser(this, name, state);
    this.search = this.jobs.search;
    this.workers = h("section", { class: "card workers" });
    this.depth = new Chart({
      title: "Depth",
      about: "all jobs, even if delayed or in flight",
      write: count,
      least: 10,
      lines: [{ name: "queued", now: last }],
    });
    this.rates = new Chart({
      title: "Rates",
      about: "jobs per second",
      unit: "/s",
      write: rate,
      least: 1,
      lines: [{ name: "enqueued", now: last }, { name: "acknowledged", now: last }],
    });
    // The summary changes at every refresh, which a screen reader should not announce.
    this.under.removeAttribute("role");
    put(/** @type {HTMLElement} */ (this.element.querySelector("h1")), h("a", { href: "#/queues" }, "Queues"), " / ", named(name));
    this.element.classList.add("queue");
    const cards = h("div", { class: "cards charts more" }, this.depth.element, this.rates.element, this.workers);
    this.element.append(readOnlyNotice() ?? "", this.jobs.element, cards);
    void this.read();
  }

  async load() {
    const page = await ask("queue.list", { pattern: this.name, samples: SAMPLES, limit: 1 });
    const [queue] = page.queues;
    if (this.closed) return;
    update(this.under, ...(queue || !page.missing.length ? summarize(queue) : ["Not found"]), answered(page));
    this.#drawActions(queue);
    this.depth.show([queue?.depths ?? []], STEP_MS, Date.now(), SAMPLES);
    this.rates.show([queue?.enqueued ?? [], queue?.acked ?? []], STEP_MS, Date.now(), SAMPLES);
    await this.jobs.refresh(queue, page.separate);

    const request = { queue: this.name, node: this.jobs.node.value, limit: WORKERS_SHOWN };
    update(this.workers, ...workerTable(queue?.consumers ? await ask("queue.workers", request) : undefined));
  }

  /** @param {QueueShown | undefined} queue */
  #drawActions(queue) {
    const pause = queue?.paused ? action("Resume", () => this.#resume()) : action("Pause", () => this.#pause());
    pause.dataset.id = "pause";
    const push = new URLSearchParams([["what", "push"], ...Object.entries(targetOf(this.name))]);
    update(
      this.tools,
      pause,
      h("a", { class: "button", href: `#/try?${push}` }, "Enqueue a job"),
      h("a", { class: "button", href: `#/trace?queue=${encodeURIComponent(this.name)}` }, "Trace"),
      action("Purge …", () => this.#purge(), { bad: true, cannot: !queue?.waiting && "Nothing is queued." }),
      action("Purge results …", () => this.#purgeResults(), { bad: true }),
    );
  }

  /** The node on which changes act if each node has its own queues, which is the one that serves the console. */
  get #onlyNode() {
    return this.jobs.localNode || undefined;
  }

  get #subject() {
    return this.#onlyNode ? `${this.name} on ${describeNode(this.#onlyNode)}` : this.name;
  }

  async #pause() {
    await send("queue.pause", { queue: this.name });
    return `${this.#subject} is paused, and stays paused if the node restarts.`;
  }

  async #resume() {
    await send("queue.resume", { queue: this.name });
    return `${this.#subject} was resumed.`;
  }

  async #purgeResults() {
    const consequences = [
      "The results of all its finished jobs will be deleted permanently, and their followers will see them as gone.",
      "Queued jobs and dead letters are not affected.",
    ];
    await confirm(`Purge the results of ${this.name}?`, consequences, "Purge results", { node: this.#onlyNode });
    const { messages } = await send("queue.forget", { queue: this.name });
    return `${several(messages, "result")} of ${this.#subject} deleted.`;
  }

  async #purge() {
    const [queue] = (await ask("queue.list", { pattern: this.name, node: this.#onlyNode, limit: 1 })).queues;
    const consequences = [
      `${several(queue?.waiting ?? 0, "job")} will be deleted permanently, including any that consumers have not acknowledged yet.`,
      "So will any that arrive before you confirm.",
      "Dead letters are not affected.",
    ];
    await confirm(`Purge ${this.name}?`, consequences, "Purge", { node: this.#onlyNode });
    const { messages } = await send("queue.purge", { queue: this.name });
    this.jobs.isLive = true;
    return `${several(messages, "job")} deleted.`;
  }
}
