/** The part of a queue's details that finds, cancels and runs single jobs, and lists the workers. */

/**
 * @import {JobPage, QueuedShown, QueueShown, WorkerPage, WorkerShown} from "./operations.js"
 * @import {Detail} from "./detail.js"
 */

import { ask } from "./api.js";
import { confirm } from "./confirm.js";
import { action } from "./detail.js";
import { h, named, notify, update } from "./dom.js";
import { count, dateAndTime, several } from "./format.js";
import { nodeLabel } from "./nodes.js";
import { heading, line, whole } from "./value.js";

const PAGE = 20;
const WORKERS_SHOWN = 50;
/** A search stops after this many requests, each of which examines up to 10,000 jobs. */
const REQUESTS_MAX = 10;
const STATES = /** @type {const} */ (["waiting", "delayed", "retrying", "running"]);
const OFFSET = /^#([1-9]\d{0,14})$/;

/**
 * Render a job or dead letter.
 * @param {QueuedShown} job
 * @param {...import("./dom.js").Child} actions
 */
export function jobItem(job, ...actions) {
  const facts = [
    job.user && `from ${job.user}`,
    job.deliveries && `delivered ${several(job.deliveries, "time")}`,
    job.worker && `worker ${job.worker}`,
    job.due_ms && `not before ${dateAndTime(job.due_ms)}`,
    job.expires_ms && `expires ${dateAndTime(job.expires_ms)}`,
    job.ordering_key && `ordering key ${job.ordering_key}`,
  ];
  const title = job.state && job.state !== "waiting" ? `${job.name} (${job.state})` : job.name;
  const summary = h(
    "summary",
    {},
    heading(job, title),
    job.reason && h("span", { class: "reason" }, job.reason),
    h("span", { class: "line", dir: "auto" }, line(job)),
  );
  return h(
    "li",
    { "data-id": job.offset },
    h("details", {}, summary, whole(job), h("p", { class: "about" }, facts.filter(Boolean).join(" · "))),
    actions.some(Boolean) && h("p", { class: "actions" }, ...actions),
  );
}

/** @param {WorkerShown} worker */
function workerRow(worker) {
  const name = worker.worker.startsWith("$")
    ? "inside the node"
    : h("a", { href: `#/sessions/${encodeURIComponent(worker.worker)}` }, named(worker.user, worker.worker));
  const notes = [worker.node && nodeLabel(worker.node), !worker.connected && "disconnected"];
  return h(
    "tr",
    { "data-id": worker.worker },
    h("td", {}, name, h("small", {}, notes.filter(Boolean).join(" · "))),
    h("td", { class: "number" }, `${count(worker.running)} of ${count(worker.prefetch)}`),
  );
}

/** @param {WorkerPage} page */
function workerTable({ workers, next }) {
  const titles = h("tr", {}, h("th", { scope: "col" }, "User"), h("th", { scope: "col", class: "number" }, "Running"));
  return [
    h("h3", {}, next ? `Workers, the first ${workers.length}` : `Workers (${workers.length})`),
    h("table", { class: "small" }, h("thead", {}, titles), h("tbody", {}, ...workers.map(workerRow))),
  ];
}

export class JobBrowser {
  /** @param {Detail<QueueShown>} detail the panel of the queue */
  constructor(detail) {
    this.detail = detail;
    this.queue = detail.id;
    /** The `after` of each page up to the current one. */
    this.cursors = [0];
    /** The search that was last submitted. */
    this.term = "";
    /** Counts the searches, so that an overtaken one is not shown. */
    this.searches = 0;

    const restart = (/** @type {Event} */ event) => {
      event.preventDefault();
      this.term = this.search.value.trim();
      this.#turnTo([0]);
    };
    const label = "Text, or #offset";
    this.search = h("input", {
      type: "search",
      id: "job-search",
      placeholder: label,
      "aria-label": `Find jobs: ${label}`,
      maxlength: 1000,
      dir: "auto",
      autocomplete: "off",
      input: (/** @type {Event} */ event) => this.search.value || restart(event),
    });
    const states = STATES.map((state) => h("option", {}, state));
    this.state = h("select", { id: "job-state", "aria-label": "State", change: restart }, h("option", { value: "" }, "Any state"), ...states);
    this.node = h("select", { id: "job-node", "aria-label": "Node", hidden: true, change: restart });
    this.workers = h("div", { class: "workers" });
    this.title = h("h3");
    this.results = h("div");
    const form = h("form", { class: "finder", submit: restart }, this.search, this.state, this.node, h("button", {}, "Find"));
    this.element = h("div", { class: "jobs" }, this.workers, this.title, form, this.results);
  }

  get #isFiltered() {
    return Boolean(this.term || this.state.value);
  }

  get #target() {
    return { queue: this.queue, node: this.node.value };
  }

  /**
   * Refresh the workers and the jobs. A search is not repeated, because it may read much of the queue.
   * @param {QueueShown | undefined} queue
   */
  async refresh(queue) {
    // A queue is on several nodes only if they do not share their queues.
    const nodes = queue?.nodes ?? [];
    update(this.node, ...nodes.map((node) => h("option", { value: node, "data-id": node }, nodeLabel(node))));
    this.node.hidden = nodes.length < 2;
    update(this.title, `Queued (${count(queue?.waiting ?? 0)})`);

    if (!this.#isFiltered) await this.#find();
    const page = queue?.consumers ? await ask("queue.workers", { ...this.#target, limit: WORKERS_SHOWN }) : undefined;
    update(this.workers, ...(page?.workers.length ? workerTable(page) : []));
  }

  /** @param {number[]} cursors */
  #turnTo(cursors) {
    this.cursors = cursors;
    void this.#find();
  }

  async #find() {
    const search = ++this.searches;
    const isCurrent = () => search === this.searches && !this.detail.closed;
    try {
      const page = await this.#read(isCurrent);
      if (isCurrent()) this.#draw(page);
    } catch (error) {
      if (isCurrent()) update(this.results, h("p", { class: "failed", role: "status" }, /** @type {Error} */ (error).message));
    }
  }

  /**
   * @param {() => boolean} isCurrent
   * @returns {Promise<Omit<JobPage, "node">>}
   */
  async #read(isCurrent) {
    const offset = OFFSET.exec(this.term)?.[1];
    if (offset) {
      const { job } = await ask("queue.job", { ...this.#target, offset: Number(offset) });
      return { jobs: [job], next: 0, examined: 1 };
    }

    const state = STATES.find((each) => each === this.state.value);
    /** @type {QueuedShown[]} */
    const jobs = [];
    let next = this.cursors.at(-1) ?? 0;
    let examined = 0;
    for (let requests = 0; requests < REQUESTS_MAX && isCurrent(); requests++) {
      const page = await ask("queue.jobs", { ...this.#target, state, search: this.term, after: next, limit: PAGE - jobs.length });
      jobs.push(...page.jobs);
      examined += page.examined;
      next = page.next;
      if (!next || jobs.length === PAGE || !this.#isFiltered) break;
    }
    return { jobs, next, examined };
  }

  /** @param {Omit<JobPage, "node">} page */
  #draw({ jobs, next, examined }) {
    const { cursors } = this;
    const nothing = this.#isFiltered ? `No match among ${several(examined, "job")}${next ? "; more follow" : ""}.` : "No jobs.";
    const previous = h("button", { type: "button", disabled: cursors.length < 2, click: () => this.#turnTo(cursors.slice(0, -1)) }, "Previous");
    const following = h("button", { type: "button", disabled: !next, click: () => this.#turnTo([...cursors, next]) }, "Next");
    update(
      this.results,
      jobs.length ? h("ol", { class: "said" }, ...jobs.map((job) => this.#item(job))) : h("p", { class: "about" }, nothing),
      (next > 0 || cursors.length > 1) && h("nav", { class: "pages", "aria-label": "Pages of jobs" }, previous, following),
    );
  }

  /** @param {QueuedShown} job */
  #item(job) {
    const isPostponed = job.state === "delayed" || job.state === "retrying";
    const canCancel = isPostponed || job.state === "waiting";
    // The node is fixed now: on another one, the same offset may be a different job.
    const target = { ...this.#target, offset: job.offset };
    return jobItem(
      job,
      isPostponed && action("Run now", () => void this.#run(target)),
      canCancel && action("Cancel …", () => void this.#cancel(target), { bad: true }),
    );
  }

  /** @param {{queue: string, node: string, offset: number}} target */
  async #run(target) {
    await this.#change(target.offset, "is due now", async () => (await ask("queue.run", target)).outcome);
  }

  /** @param {{queue: string, node: string, offset: number}} target */
  async #cancel(target) {
    const consequences = ["The job is deleted and will not be delivered.", "This cannot be undone."];
    if ((await confirm(`Cancel job ${target.offset} in ${this.queue}?`, consequences, "Cancel the job", "", "Keep the job")) === null) return;
    await this.#change(target.offset, "was cancelled", async () => (await ask("queue.cancel", target)).outcome);
  }

  /**
   * @param {number} offset
   * @param {string} success what to say about the job if the change was made
   * @param {() => Promise<string>} change returns the outcome
   */
  async #change(offset, success, change) {
    await this.detail.change(async () => {
      const failure = { running: "is already running", gone: "is no longer in the queue" }[await change()];
      notify(`Job ${offset} ${failure ?? success}.`, Boolean(failure));
    });
    if (!this.#isFiltered) return;
    if (OFFSET.test(this.term)) this.term = this.search.value = "";
    await this.#find();
  }
}
