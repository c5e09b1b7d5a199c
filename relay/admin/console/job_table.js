/** The table of a queue's jobs, in which the user can select some. */

/** @import {QueuedShown, QueueShown} from "./operations.js" */

import { h, named, update } from "./dom.js";
import { Draft } from "./drafts.js";
import { count, dateAndTime, duration, since } from "./format.js";
import { members, sourceOf } from "./json.js";
import { line, whole } from "./value.js";

const PREVIEW_CHARS = 200;
const STATE_CLASSES = { retrying: "warn", dead: "bad" };
/** Ends the stored reason of a dead letter that the job's followers may read. */
const PUBLIC_MARK = / \[public [\da-f]{16}\]$/;

/** @param {QueuedShown} job @param {QueueShown | undefined} queue */
function nextRun(job, queue) {
  if (job.state === "running") return "running now";
  if (job.state === "dead") return "never, unless retried";
  if (job.state !== "waiting") {
    return h("span", {}, `in ${duration(job.due_ms - Date.now())}`, h("small", {}, dateAndTime(job.due_ms)));
  }
  if (queue?.paused) return "when the queue is resumed";
  if (queue?.held_by) return queue.held_by === "results" ? "when results have room" : `when ${queue.held_by} allows`;
  if (queue?.consumers && job.ordering_key) return "when its ordering key and a consumer are free";
  return queue?.consumers ? "when a consumer is free" : "when a consumer connects";
}

/** @param {QueuedShown} job */
function content(job) {
  const facts = [
    job.user && `from ${job.user}`,
    job.worker && `consumer ${job.worker}`,
    `priority ${job.priority ?? 0}`,
    job.expires_ms && `expires ${dateAndTime(job.expires_ms)}`,
    job.ordering_key && `ordering key ${job.ordering_key}`,
    ...members(sourceOf(job.metadata ?? {})).map(([key, value]) => `${key}: ${value}`),
  ];
  const preview = h("span", { class: "line", dir: "auto" }, line(job).slice(0, PREVIEW_CHARS) || "No body");
  return h("details", {}, h("summary", {}, preview), whole(job), h("p", { class: "about" }, facts.filter(Boolean).join(" · ")));
}

/** @param {QueuedShown} job */
function lastError({ reason, last_error }) {
  const errors = [...new Set([reason, last_error].map((text) => text?.replace(PUBLIC_MARK, "")).filter(Boolean))];
  return errors.length ? errors.map((text) => h("span", { class: "reason", dir: "auto" }, text)) : [named("")];
}

/** @param {QueuedShown} job */
function progress({ progress: value }) {
  if (value === undefined) return [named("")];
  const { percent } = Object(value);
  const isObject = typeof value === "object" && value !== null && !Array.isArray(value);
  const fields = isObject ? members(sourceOf(value)).map(([key, each]) => `${key}: ${each}`) : [JSON.stringify(value)];
  return [
    Number.isFinite(percent) && h("progress", { max: 100, value: percent, "aria-label": "Progress" }),
    h("small", { dir: "auto" }, fields.join(", ").slice(0, PREVIEW_CHARS)),
  ];
}

export class JobTable {
  /**
   * @param {() => void} selectionChanged
   * @param {(job: QueuedShown) => import("./dom.js").Child} rowAction
   */
  constructor(selectionChanged, rowAction) {
    this.selectionChanged = selectionChanged;
    this.rowAction = rowAction;
    /** @type {readonly QueuedShown[]} */
    this.jobs = [];
    /** When each ticked job was stored, by offset. A job stays ticked while it is out of the list, as it is during a retry. @type {Map<number, number>} */
    this.ticked = new Map();
    /** @type {Draft | undefined} */
    this.draft = undefined;
    const selectAll = () => this.#tick(this.jobs, this.all.checked);
    this.all = h("input", { type: "checkbox", id: "job-all", "aria-label": "Select all jobs on this page", change: selectAll });
    const titles = ["Job", "State", "Attempts", "Progress", "Last error", "Next run", "Actions"].map((title) =>
      h("th", { scope: "col" }, h("span", { class: title === "Actions" ? "unseen" : "" }, title)));
    this.progressTitle = titles[3];
    this.body = h("tbody");
    const head = h("thead", {}, h("tr", {}, h("td", {}, h("label", { class: "tick" }, this.all)), ...titles));
    this.element = h("table", { class: "job-table", hidden: true }, head, this.body);
  }

  /** Restore the ticks of a queue. On another node, the same offset may be a different job. @param {string} queue @param {string} node */
  restoreTicks(queue, node) {
    this.draft = new Draft("ticks", queue, node);
    this.ticked = new Map(this.draft.read());
  }

  /** @param {readonly QueuedShown[]} jobs @param {QueueShown | undefined} queue */
  show(jobs, queue) {
    this.jobs = jobs;
    this.element.hidden = !jobs.length;
    const hasProgress = jobs.some((job) => job.progress !== undefined);
    this.progressTitle.hidden = !hasProgress;
    this.element.classList.toggle("with-progress", hasProgress);
    update(this.body, ...jobs.map((job) => this.#row(job, queue)));
    this.untick(jobs.filter((job) => this.ticked.get(job.offset) !== job.at_ms).map((job) => job.offset));
  }

  /** @param {number[]} offsets */
  untick(offsets) {
    for (const offset of offsets) this.ticked.delete(offset);
    if (this.ticked.size) this.draft?.write([...this.ticked]);
    else this.draft?.discard();
    const boxes = [...this.body.querySelectorAll("input")];
    for (const box of boxes) box.checked = this.ticked.has(Number(box.value));
    this.all.checked = boxes.length > 0 && boxes.every((box) => box.checked);
    this.all.indeterminate = !this.all.checked && boxes.some((box) => box.checked);
    this.selectionChanged();
  }

  /** @param {readonly QueuedShown[]} jobs @param {boolean} isTicked */
  #tick(jobs, isTicked) {
    for (const job of jobs) this.ticked.set(job.offset, job.at_ms);
    this.untick(isTicked ? [] : jobs.map((job) => job.offset));
  }

  /** @param {QueuedShown} job @param {QueueShown | undefined} queue */
  #row(job, queue) {
    const { offset } = job;
    const box = h("input", { type: "checkbox", value: offset, "aria-label": `Select job ${offset}`, change: () => this.#tick([job], !this.ticked.has(offset)) });
    const title = h("p", {}, h("strong", {}, `#${offset}`), " ", named(job.name), job.at_ms > 0 && h("small", {}, " · ", since(job.at_ms)));
    const stateClass = STATE_CLASSES[/** @type {keyof typeof STATE_CLASSES} */ (job.state)];
    return h(
      "tr",
      { "data-id": offset },
      h("td", {}, h("label", { class: "tick" }, box)),
      h("th", { scope: "row" }, title, content(job)),
      h("td", { "data-title": "State" }, h("span", { class: stateClass }, job.state)),
      h("td", { "data-title": "Attempts" }, count(job.deliveries ?? 0)),
      !this.progressTitle.hidden && h("td", { "data-title": "Progress" }, ...progress(job)),
      h("td", { "data-title": "Last error" }, ...lastError(job)),
      h("td", { "data-title": "Next run" }, nextRun(job, queue)),
      h("td", {}, this.rowAction(job)),
    );
  }
}
