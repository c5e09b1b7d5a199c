/** The part of a queue's page that finds jobs, and retries, cancels or copies them. */

/**
 * @import {JobPage, QueuedShown, QueueShown} from "./operations.js"
 * @import {Reader} from "./reader.js"
 */

import { ask } from "./api.js";
import { confirm } from "./confirm.js";
import { action } from "./detail.js";
import { h, notify, replaceAddress, update } from "./dom.js";
import { count, several } from "./format.js";
import { enqueueCopy } from "./job_copy.js";
import { JobTable } from "./job_table.js";
import { nodeLabel } from "./nodes.js";

const PAGE = 20;
/** A search stops after this many requests, each of which examines up to 10,000 jobs. */
const REQUESTS_MAX = 10;
/** A search that examines more jobs than this is not repeated by itself. */
const LIVE_EXAMINED_MAX = 2000;
/** Counting reads the jobs, so it is repeated only after this long for each one. */
const COUNT_MS_PER_JOB = 3;
const STATES = /** @type {const} */ (["", "waiting", "running", "retrying", "delayed", "dead"]);
const TITLES = { "": "All queued", waiting: "Waiting", running: "Running", retrying: "Retrying", delayed: "Delayed", dead: "Dead" };
const OFFSET = /^#([1-9]\d{0,14})$/;

/** @param {QueuedShown} job */
const canRetry = (job) => ["dead", "delayed", "retrying"].includes(job.state);

/** @param {QueuedShown} job */
const canCancel = (job) => job.state !== "running";

export class JobBrowser {
  /**
   * @param {Reader} page the page of the queue
   * @param {string} queue
   * @param {URLSearchParams} address the page's state in the URL
   */
  constructor(page, queue, address) {
    this.page = page;
    this.queue = queue;
    this.address = address;
    /** @type {QueueShown | undefined} */
    this.summary = undefined;
    this.state = STATES.find((each) => each === address.get("state")) ?? "";
    /** The `after` of each page up to the current one. */
    this.cursors = [0];
    /** The search that was last submitted. */
    this.term = address.get("find") ?? "";
    /** Counts the searches, so that an overtaken one is not shown. */
    this.searches = 0;
    this.isLive = true;
    /** @type {JobPage | undefined} */
    this.counted = undefined;
    this.countAt = 0;
    /** The node that serves the console, if each node has its own queues. */
    this.localNode = "";
    /** The node of the jobs that are shown. On another one, the same offset may be a different job. */
    this.shownNode = "";

    const restart = (/** @type {Event} */ event) => {
      event.preventDefault();
      this.#restart();
    };
    const label = "Text, or #offset";
    this.search = h("input", {
      type: "search",
      id: "job-search",
      value: this.term,
      placeholder: label,
      "aria-label": `Find jobs: ${label}`,
      maxlength: 1000,
      dir: "auto",
      autocomplete: "off",
      input: (/** @type {Event} */ event) => this.search.value || restart(event),
    });
    this.states = h("div", { class: "tabs", role: "group", "aria-label": "State" });
    this.node = h("select", { id: "job-node", "aria-label": "Node", hidden: true, change: restart });
    this.bulk = h("div", { class: "actions bulk" });
    this.table = new JobTable(() => this.#drawActions(), (job) =>
      action("Edit a copy", () => void this.#copy(job), { needs: "publish", cannot: this.#onlyHere }));
    this.results = h("div", { class: "results" });
    const form = h("form", { class: "finder", submit: restart }, this.search, this.node, h("button", {}, "Find"));
    this.element = h("section", { class: "card jobs", "aria-label": "Jobs" }, h("header", {}, this.states, form), this.bulk, this.table.element, this.results);
  }

  get #isFiltered() {
    return Boolean(this.term || this.state);
  }

  get #target() {
    return { queue: this.queue, node: this.node.value };
  }

  /** Why dead letters and copies are unavailable, or false. Their operations always act on the node that gets them. */
  get #onlyHere() {
    return this.shownNode !== "" && this.shownNode !== this.localNode && "Each node has its own queues. Open the console on that node to do this.";
  }

  /** @param {QueueShown | undefined} queue */
  async refresh(queue) {
    if (!this.searches && !this.address.has("state") && queue?.dead && !queue.waiting) this.state = "dead";
    this.summary = queue;
    // A queue is on several nodes only if they do not share their queues.
    const nodes = queue && queue.nodes.length > 1 ? queue.nodes : [];
    if (nodes.length && !this.localNode) this.localNode = (await ask("queue.jobs", { queue: this.queue, limit: 1 })).node;
    update(this.node, ...nodes.map((node) => h("option", { value: node, "data-id": node, selected: node === this.localNode }, nodeLabel(node))));
    this.node.hidden = !nodes.length;
    this.#drawStates();
    if (this.isLive) await this.#find();
    if (Date.now() >= this.countAt) await this.#count();
  }

  /** Count the jobs by state. The search has shown any error. */
  async #count() {
    this.counted = await ask("queue.jobs", { ...this.#target, only_counts: true }).catch(() => undefined);
    this.countAt = Date.now() + COUNT_MS_PER_JOB * (this.counted?.examined ?? 0);
    this.#drawStates();
  }

  #drawStates() {
    const { waiting = 0, in_flight = 0, retrying = 0, dead = 0 } = this.summary ?? {};
    /** @type {Record<string, number | undefined>} the node may not have loaded the jobs that are retrying */
    const counts = { "": waiting, running: in_flight, retrying: retrying || undefined, dead };
    update(this.states, ...STATES.map((state) => {
      const number = counts[state] ?? (this.counted && (this.counted.counts[state] ?? 0));
      const more = counts[state] === undefined && this.counted?.next ? "+" : "";
      const choose = () => {
        this.state = state;
        this.#restart();
      };
      return h("button", { type: "button", "data-id": state || "all", "aria-pressed": String(state === this.state), click: choose },
        TITLES[state], number !== undefined && h("span", { class: state === "dead" && number ? "bad" : "none" }, ` ${count(number)}${more}`));
    }));
  }

  #restart() {
    this.term = this.search.value.trim();
    this.address.set("state", this.state);
    if (this.term) this.address.set("find", this.term);
    else this.address.delete("find");
    replaceAddress(`#/queues/${encodeURIComponent(this.queue)}?${this.address}`);
    this.#drawStates();
    this.#turnTo([0]);
  }

  /** @param {number[]} cursors */
  #turnTo(cursors) {
    this.cursors = cursors;
    this.table.show([], this.summary);
    update(this.results, h("p", { class: "empty" }, "Loading …"));
    void this.#find();
  }

  async #find() {
    const search = ++this.searches;
    const { node } = this.#target;
    const isCurrent = () => search === this.searches && !this.page.closed;
    // A periodic refresh must not overtake a slow search, or that would never end.
    this.isLive = false;
    try {
      const page = await this.#read(isCurrent);
      if (!isCurrent()) return;
      if (node !== this.shownNode) this.table.select([]);
      this.shownNode = node;
      this.isLive = page.examined <= LIVE_EXAMINED_MAX;
      this.#draw(page);
    } catch (error) {
      if (!isCurrent()) return;
      this.isLive = !this.term;
      this.table.show([], this.summary);
      update(this.results, h("p", { class: "failed", role: "status" }, /** @type {Error} */ (error).message));
    }
  }

  /**
   * @param {() => boolean} isCurrent
   * @returns {Promise<Omit<JobPage, "node" | "counts">>}
   */
  async #read(isCurrent) {
    const offset = OFFSET.exec(this.term)?.[1];
    if (offset) {
      const { job } = await ask("queue.job", { ...this.#target, offset: Number(offset) });
      return { jobs: [job], next: 0, examined: 1 };
    }

    const { state } = this;
    /** @type {QueuedShown[]} */
    const jobs = [];
    let next = this.cursors.at(-1) ?? 0;
    let examined = 0;
    for (let requests = 0; requests < REQUESTS_MAX && isCurrent(); requests++) {
      const page = await ask("queue.jobs", { ...this.#target, state, search: this.term, search_errors: true, after: next, limit: PAGE - jobs.length });
      jobs.push(...page.jobs);
      examined += page.examined;
      next = page.next;
      if (!next || jobs.length === PAGE || !this.#isFiltered) break;
    }
    return { jobs, next, examined };
  }

  /** @param {Omit<JobPage, "node" | "counts">} page */
  #draw({ jobs, next, examined }) {
    const { cursors } = this;
    const nothing = examined ? `No match among ${several(examined, "job")}${next ? "; more follow" : ""}.` : "No jobs.";
    const previous = h("button", { type: "button", disabled: cursors.length < 2, click: () => this.#turnTo(cursors.slice(0, -1)) }, "Previous");
    const following = h("button", { type: "button", disabled: !next, click: () => this.#turnTo([...cursors, next]) }, "Next");
    this.table.show(jobs, this.summary);
    update(
      this.results,
      !jobs.length && h("p", { class: "empty" }, nothing),
      !this.isLive && h("p", { class: "about" }, "This search read many jobs, so it does not update by itself. Press Find to repeat it."),
      (next > 0 || cursors.length > 1) && h("nav", { class: "pages", "aria-label": "Pages of jobs" }, previous, following),
    );
  }

  #drawActions() {
    const { jobs, selected } = this.table;
    const retried = selected.filter(canRetry);
    const cancelled = selected.filter(canCancel);
    const blocked = selected.some((job) => job.state === "dead") && this.#onlyHere;
    const showsDead = this.state === "dead" && !this.term;
    this.bulk.hidden = !jobs.length;
    update(
      this.bulk,
      action("Retry now", () => void this.#retry(retried), { cannot: blocked || (!retried.length && "Select dead, retrying or delayed jobs.") }),
      action("Cancel …", () => void this.#cancel(cancelled), { bad: true, cannot: blocked || (!cancelled.length && "Select jobs that are not running.") }),
      h("span", { class: "about", role: "status" }, selected.length ? `${count(selected.length)} selected` : "Select jobs to retry or cancel them."),
      showsDead && action("Retry all dead", () => void this.#requeueAll(), { cannot: this.#onlyHere }),
      showsDead && action("Delete all dead …", () => void this.#removeAll(), { bad: true, cannot: this.#onlyHere }),
    );
  }

  /** @param {QueuedShown[]} jobs */
  async #retry(jobs) {
    await this.#changeEach({ queue: this.queue, node: this.shownNode }, jobs, "queue.requeue", "queue.run", "due now");
  }

  /** @param {QueuedShown[]} jobs */
  async #cancel(jobs) {
    const target = { queue: this.queue, node: this.shownNode };
    const [what, them] = jobs.length === 1 ? [`job ${jobs[0].offset}`, "the job"] : [several(jobs.length, "job"), "the jobs"];
    const consequences = ["A cancelled job is deleted and will not be delivered.", "This cannot be undone."];
    if ((await confirm(`Cancel ${what} in ${this.queue}?`, consequences, `Cancel ${them}`, "", `Keep ${them}`)) === null) return;
    await this.#changeEach(target, jobs, "queue.remove", "queue.cancel", "cancelled");
  }

  /**
   * @param {{queue: string, node: string}} target
   * @param {QueuedShown[]} jobs
   * @param {"queue.requeue" | "queue.remove"} forDead
   * @param {"queue.run" | "queue.cancel"} forOthers
   * @param {string} result what to say about the jobs that were changed
   */
  async #changeEach({ queue, node }, jobs, forDead, forOthers, result) {
    this.table.select([]);
    await this.#change(async () => {
      let changed = 0;
      for (const { offset, state } of jobs) {
        if (state === "dead") changed += (await ask(forDead, { queue, offsets: [offset] })).messages;
        else if (!["running", "gone"].includes((await ask(forOthers, { queue, node, offset })).outcome)) changed += 1;
      }
      const missed = jobs.length - changed;
      notify(`${several(changed, "job")} ${result}.${missed ? ` ${count(missed)} had started or left the queue meanwhile.` : ""}`, missed > 0);
    });
  }

  async #requeueAll() {
    await this.#change(async () => {
      const { messages } = await ask("queue.requeue", { queue: this.queue });
      notify(`${several(messages, "job")} due now.`);
    });
  }

  async #removeAll() {
    if ((await confirm(`Delete all dead letters in ${this.queue}?`, ["This cannot be undone."], "Delete")) === null) return;
    await this.#change(async () => {
      const { messages } = await ask("queue.remove", { queue: this.queue });
      notify(`${several(messages, "job")} deleted.`);
    });
  }

  /** @param {QueuedShown} job */
  async #copy(job) {
    const offset = await enqueueCopy(this.queue, job);
    if (offset === undefined) return;
    notify(`The copy is job ${offset}.`);
    await this.page.read();
  }

  /** Apply a change, report any error, and show the result. @param {() => Promise<void>} change */
  async #change(change) {
    try {
      await change();
    } catch (error) {
      notify(/** @type {Error} */ (error).message, true);
    }
    if (OFFSET.test(this.term)) {
      this.search.value = "";
      this.#restart();
    }
    this.isLive = true;
    await this.page.read();
  }
}
