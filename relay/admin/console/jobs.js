/** The part of a queue's page that finds jobs, and retries, cancels or copies them. */

/**
 * @import {JobPage, QueuedShown, QueueShown} from "./operations.js"
 * @import {Reader} from "./reader.js"
 */

import { action, confirm, send } from "./actions.js";
import { ask, Problem } from "./api.js";
import { h, share, update } from "./dom.js";
import { count, several } from "./format.js";
import { editCopy } from "./job_copy.js";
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

/**
 * @typedef {object} Change what can be done to the ticked jobs
 * @property {string[]} states the states of the jobs to which it applies
 * @property {"queue.requeue" | "queue.remove"} forDead
 * @property {"queue.run" | "queue.cancel"} forOthers
 * @property {string} result what to say about the jobs that were changed
 */

/** @typedef {Pick<JobPage, "jobs" | "next" | "examined"> & {otherTab?: "" | "dead"}} Found `otherTab` has a match for the search */

/** @type {Change} */
const RETRY = { states: ["dead", "delayed", "retrying"], forDead: "queue.requeue", forOthers: "queue.run", result: "due now" };
/** @type {Change} */
const CANCEL = { states: ["dead", "delayed", "retrying", "waiting"], forDead: "queue.remove", forOthers: "queue.cancel", result: "cancelled" };

/** @param {number[]} offsets */
const listed = (offsets) => offsets.map((offset) => `#${offset}`).join(", ");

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
    /** Why the latest search failed. @type {Error | undefined} */
    this.failure = undefined;
    /** @type {JobPage | undefined} */
    this.counted = undefined;
    this.countAt = 0;
    /** The node that serves the console, if each node has its own queues. */
    this.localNode = "";
    /** The node of the jobs that are shown. @type {string | undefined} */
    this.shownNode = undefined;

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
      action("Edit a copy", () => editCopy(queue, job), { needs: "publish", cannot: this.#onlyHere }));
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
    return Boolean(this.shownNode) && this.shownNode !== this.localNode && "Each node has its own queues. Open the console on that node to do this.";
  }

  /** @param {QueueShown | undefined} queue @param {boolean} isSeparate whether each node has its own queues */
  async refresh(queue, isSeparate) {
    if (!this.searches && !this.address.has("state") && queue?.dead && !queue.waiting) this.state = "dead";
    this.summary = queue;
    if (isSeparate) await this.#offerNodes(queue?.nodes ?? []);
    this.#drawStates();
    if (this.isLive) await this.#find();
    if (this.failure) throw this.failure;
    if (Date.now() >= this.countAt) await this.#count();
  }

  /** @param {readonly string[]} holders the nodes that have a queue of this name */
  async #offerNodes(holders) {
    this.localNode = (await ask("queue.jobs", { queue: this.queue, limit: 1 })).node;
    const chosen = this.address.get("node") ?? (holders.includes(this.localNode) ? undefined : holders[0]) ?? this.localNode;
    update(this.node, ...[...new Set([...holders, chosen])].map((node) => h("option", { value: node, "data-id": node }, nodeLabel(node))));
    this.node.value = chosen;
    this.node.hidden = false;
  }

  /** Count the jobs by state. The next search will show any error. */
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
      return h("button", { type: "button", "data-id": state || "all", "aria-pressed": String(state === this.state), click: () => this.#choose(state) },
        TITLES[state], number !== undefined && h("span", { class: state === "dead" && number ? "bad" : "none" }, ` ${count(number)}${more}`));
    }));
  }

  /** @param {typeof STATES[number]} state */
  #choose(state) {
    this.state = state;
    this.#restart();
  }

  #restart() {
    this.term = this.search.value.trim();
    share(this.address, { state: this.state || "all", find: this.term, node: this.node.value });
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
      if (node !== this.shownNode) this.table.restoreTicks(this.queue, node);
      this.shownNode = node;
      this.failure = undefined;
      this.isLive = page.examined <= LIVE_EXAMINED_MAX;
      this.#draw(page);
    } catch (error) {
      if (!isCurrent()) return;
      this.isLive = true;
      this.failure = /** @type {Error} */ (error);
      this.page.finish(this.failure);
    }
  }

  /**
   * @param {() => boolean} isCurrent
   * @returns {Promise<Found>}
   */
  async #read(isCurrent) {
    const offset = OFFSET.exec(this.term)?.[1];
    if (offset) {
      const job = await lookUp(this.#target, Number(offset));
      return { jobs: job ? [job] : [], next: 0, examined: 0 };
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
    if (jobs.length || !this.term) return { jobs, next, examined };

    for (const otherTab of /** @type {const} */ (["dead", ""]).filter((each) => each !== state)) {
      const page = await ask("queue.jobs", { ...this.#target, state: otherTab, search: this.term, search_errors: true, limit: 1 });
      if (page.jobs.length) return { jobs, next, examined, otherTab };
    }
    return { jobs, next, examined };
  }

  /** @param {Found} page */
  #draw({ jobs, next, examined, otherTab }) {
    const { cursors } = this;
    const nothing = examined ? `No match among ${several(examined, "job")}${next ? "; more follow" : ""}.` : this.term ? "No such job." : "No jobs.";
    const elsewhere = otherTab !== undefined && h("button", { type: "button", click: () => this.#choose(otherTab) }, `Show the matches under ${TITLES[otherTab]}`);
    const previous = h("button", { type: "button", disabled: cursors.length < 2, click: () => this.#turnTo(cursors.slice(0, -1)) }, "Previous");
    const following = h("button", { type: "button", disabled: !next, click: () => this.#turnTo([...cursors, next]) }, "Next");
    this.table.show(jobs, this.summary);
    update(
      this.results,
      !jobs.length && h("p", { class: "empty" }, nothing, elsewhere && " ", elsewhere),
      !this.isLive && h("p", { class: "about" }, "This search read many jobs, so it does not update by itself. Press Find to repeat it."),
      (next > 0 || cursors.length > 1) && h("nav", { class: "pages", "aria-label": "Pages of jobs" }, previous, following),
    );
  }

  #drawActions() {
    const { jobs, ticked } = this.table;
    const states = new Map(jobs.map((job) => [job.offset, job.state]));
    const offsets = [...ticked.keys()].sort((one, two) => one - two);
    const unlisted = offsets.filter((offset) => !states.has(offset));
    const blocked = offsets.some((offset) => states.get(offset) === "dead") && this.#onlyHere;
    /** @param {Change} change */
    const applies = (change) => unlisted.length > 0 || offsets.some((offset) => change.states.includes(states.get(offset) ?? ""));
    const selection = `${count(offsets.length)} selected${unlisted.length ? `, including ${listed(unlisted)}, which this list does not show` : ""}`;
    const showsDead = this.state === "dead" && !this.term && jobs.length > 0;
    this.bulk.hidden = !jobs.length && !offsets.length;
    update(
      this.bulk,
      action("Retry now", () => this.#changeEach(offsets, RETRY), { cannot: blocked || (!applies(RETRY) && "Select dead, retrying or delayed jobs.") }),
      action("Cancel …", () => this.#cancel(offsets), { bad: true, cannot: blocked || (!applies(CANCEL) && "Select jobs that are not running.") }),
      h("span", { class: "about", role: "status" }, offsets.length ? selection : "Select jobs to retry or cancel them."),
      unlisted.length > 0 && h("button", { type: "button", click: () => this.table.untick(offsets) }, "Select none"),
      showsDead && action("Retry all dead …", () => this.#changeAllDead(RETRY, "Retry", "will run again"), { cannot: this.#onlyHere }),
      showsDead && action("Delete all dead …", () => this.#changeAllDead(CANCEL, "Delete", "will be deleted permanently"), { bad: true, cannot: this.#onlyHere }),
    );
  }

  /** @param {number[]} offsets */
  async #cancel(offsets) {
    const [what, them] = offsets.length === 1 ? [`job ${offsets[0]}`, "the job"] : [several(offsets.length, "job"), "the jobs"];
    const consequences = [`${listed(offsets)} will be deleted, unless running, and will not be delivered.`, "This cannot be undone."];
    await confirm(`Cancel ${what} in ${this.queue}?`, consequences, `Cancel ${them}`, { dismissal: `Keep ${them}`, node: this.shownNode || undefined });
    return this.#changeEach(offsets, CANCEL);
  }

  /** Change some jobs, and name those that were not changed. The first request that fails ends the attempt. @param {number[]} offsets @param {Change} change */
  async #changeEach(offsets, change) {
    const target = { queue: this.queue, node: this.shownNode ?? "" };
    const storedAt = new Map(this.table.ticked);
    /** @type {number[]} */
    const changed = [];
    const remarks = [];
    /** @type {Problem | undefined} */
    let failure;
    for (const [index, offset] of offsets.entries()) {
      try {
        const job = await lookUp(target, offset);
        const obstacle = job && job.at_ms === storedAt.get(offset) ? await this.#changeOne(target, job, change) : "has left the queue";
        if (obstacle) remarks.push(`#${offset} ${obstacle}.`);
        else changed.push(offset);
        this.table.untick([offset]);
      } catch (error) {
        failure = /** @type {Problem} */ (error);
        remarks.push(`#${offset} ${failure.outcome === "unknown" ? "may or may not be" : "is not"} ${change.result} (${failure.message.replace(/\.$/, "")}).`);
        if (index + 1 < offsets.length) remarks.push(`Not tried: ${listed(offsets.slice(index + 1))}.`);
        break;
      }
    }

    this.isLive = true;
    if (!failure && OFFSET.test(this.term)) {
      this.search.value = "";
      this.#restart();
    }
    if (!remarks.length) return `${several(changed.length, "job")} ${change.result}.`;
    if (!changed.length) throw new Problem(remarks.join(" "), 0, failure?.outcome);
    throw new Problem([`${listed(changed)} ${change.result}.`, ...remarks].join(" "), 0, "partly");
  }

  /** Change a job, and return what prevented that, or "". @param {{queue: string, node: string}} target @param {QueuedShown} job @param {Change} change */
  async #changeOne({ queue, node }, { offset, state }, { states, forDead, forOthers }) {
    if (!states.includes(state)) return `is ${state}`;
    if (state !== "dead") {
      const { outcome } = await send(forOthers, { queue, node, offset });
      return outcome === "running" ? "is running" : outcome === "gone" ? "has just ended or died" : "";
    }
    if (node && node !== this.localNode) return "is dead, and can be changed only in the console of its node";
    return (await send(forDead, { queue, offsets: [offset] })).messages ? "" : "is no longer dead";
  }

  /** @param {Change} change @param {string} verb @param {string} fate */
  async #changeAllDead({ forDead, result }, verb, fate) {
    const node = this.shownNode || undefined;
    const [queue] = (await ask("queue.list", { pattern: this.queue, node, limit: 1 })).queues;
    await confirm(`${verb} all dead letters in ${this.queue}?`, [`${several(queue?.dead ?? 0, "job")} ${fate}, whether selected or not.`], verb, { node });
    const { messages } = await send(forDead, { queue: this.queue });
    this.isLive = true;
    return `${several(messages, "job")} ${result}.`;
  }
}

/** Fetch a job, or return undefined if its queue no longer has it. @param {{queue: string, node: string}} target @param {number} offset */
async function lookUp(target, offset) {
  try {
    return (await ask("queue.job", { ...target, offset })).job;
  } catch (error) {
    if (/** @type {Problem} */ (error).status === 404) return undefined;
    throw error;
  }
}
