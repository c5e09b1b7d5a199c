/** The Trace page: a live stream of messages, with the steps each one takes and their durations. */

/**
 * @import {Page} from "./main.js"
 * @import {StepShown, TraceShown} from "./operations.js"
 */

import { copyButton } from "./actions.js";
import { follow, may } from "./api.js";
import { toBytes, toWritten, withReadableBody } from "./body.js";
import { h, named, put, share, shared } from "./dom.js";
import { nameIn } from "./editor.js";
import { bytes, count, dateAndTime, micros, several, timeOfDay } from "./format.js";
import { indented, stringify } from "./json.js";
import { nodeName } from "./nodes.js";
import { whole } from "./value.js";

const ROWS_MAX = 300;
const MASK = "********";
const WHAT = { channel: "Channel", user: "User", session: "Session", procedure: "Procedure", queue: "Queue" };

/** @typedef {keyof typeof WHAT} What */

/** A label for each kind of step. The node omits fields that are zero or empty. @type {Record<StepShown["step"], (step: StepShown) => string>} */
const STEPS = {
  accepted: () => "accepted", hook: (step) => `ran hook ${step.about}`, stored: (step) => (step.count ? `stored at offset ${count(step.count)}` : "stored"),
  nodes: (step) => `forwarded to ${several(step.count || 0, "other node")}`, delivered: (step) => (step.count ? `delivered to ${several(step.count, "session")}` : step.node ? `no receivers on node ${nodeName(step.node)}` : "no receivers on this node"),
  sent: (step) => `sent to ${step.about || "a session"}`, answered: (step) => (step.count ? `replied with offset ${count(step.count)}` : "replied"), refused: (step) => `rejected: ${step.about}`,
};

/** @implements {Page} */
export class Trace {
  title = "Trace";

  /** @param {URLSearchParams} state */
  constructor(state) {
    this.state = state;
    /** @type {AbortController | undefined} */
    this.under = undefined;
    /** @type {TraceShown[]} the newest first */
    this.rows = [];
    this.seen = 0;
    this.skipped = 0;
    /** @type {number | undefined} */
    this.frame = undefined;
    /** The message count when the user expanded a row. New rows are held back so that the list does not move. */
    this.held = 0;
    const names = /** @type {What[]} */ (Object.keys(WHAT));
    const chosen = names.find((each) => state.has(each)) ?? "";
    /** The filter with which the rows were traced. */
    this.filter = "";
    this.what = h("select", { "aria-label": "What to trace", name: "what", change: () => this.#labelName() }, h("option", { value: "" }, "Everything"), ...names.map((each) => h("option", { value: each, selected: each === chosen }, WHAT[each])));
    this.name = h("input", { name: "name", value: state.get(chosen) ?? "", dir: "auto", autocomplete: "off", spellcheck: "false", "aria-label": "Name or pattern", placeholder: "Name or pattern (optional)" });
    this.search = shared(state, "q", () => this.draw(true), h("input", { type: "search", class: "search", placeholder: "Filter the results", "aria-label": "Filter the results", dir: "auto" }));
    this.button = h("button", { class: "main" }, "Start");
    this.status = h("p", { class: "under", role: "status" }, "Choose what to trace. Tracing has no overhead while it is off.");
    this.failed = h("p", { class: "failed", role: "alert", hidden: true });
    this.list = h("ol", { class: "ways", "aria-label": "Messages, newest first" });
    this.element = h("div", { class: "trace" }, h("header", { class: "head" }, h("div", {}, h("h1", {}, "Trace"), this.status)),
      h("form", { class: "tools", submit: (/** @type {Event} */ event) => {
        event.preventDefault();
        if (this.under) this.stop();
        else void this.start();
      } }, this.what, this.name, this.button, h("div", { class: "seek" }, this.search)),
      this.failed, h("div", { class: "way-titles", "aria-hidden": "true" }, ...["Time", "Kind", "Name", "From", "Result", "Took"].map((each) => h("span", {}, each))), this.list);
    this.#labelName();
    if (chosen && this.name.checkValidity()) void this.start();
  }

  #labelName() {
    const what = this.what.value;
    this.name.hidden = !what;
    this.name.required = what === "user" || what === "session";
    this.name.placeholder = { user: "Name", session: "ID" }[what] ?? "Name or pattern (optional)";
  }

  close() {
    this.stop();
  }

  stop() {
    this.under?.abort();
    this.under = undefined;
    this.button.textContent = this.rows.length ? "Resume" : "Start";
    this.button.classList.add("main");
    this.what.disabled = this.name.disabled = false;
    this.#say();
  }

  async start() {
    const what = /** @type {What} */ (this.what.value);
    const name = nameIn(this.name);
    for (const each of Object.keys(WHAT)) this.state.delete(each);
    if (what) this.state.set(what, name);
    share(this.state, {});
    if (this.filter !== `${what} ${name}`) {
      Object.assign(this, { filter: `${what} ${name}`, rows: [], seen: 0, skipped: 0, held: 0 });
      put(this.list);
    }
    const under = (this.under = new AbortController());
    this.button.textContent = "Pause";
    this.button.classList.remove("main");
    this.what.disabled = this.name.disabled = true;
    this.failed.hidden = true;
    this.#say();
    try {
      await follow("trace", what ? { [what]: name || "**" } : {}, under.signal, (row) => isAbout(what, row) && this.take(row));
      if (this.under === under) throw new Error("The node has ended the trace.");
    } catch (error) {
      if (this.under !== under) return;
      this.failed.textContent = /** @type {Error} */ (error).message;
      this.failed.hidden = false;
      this.stop();
    }
  }

  /** @param {TraceShown} row */
  take(row) {
    // A trace arrives when its message is finished, so one that began earlier may come later.
    this.rows.unshift(row);
    this.rows.sort((one, two) => two.at_ms - one.at_ms);
    this.rows.length = Math.min(this.rows.length, ROWS_MAX);
    this.seen += 1;
    this.skipped += row.skipped ?? 0;
    // Many messages can arrive between two animation frames.
    this.frame ??= requestAnimationFrame(() => {
      this.frame = undefined;
      this.draw();
    });
  }

  /** Whether the user has expanded a row. */
  get reading() {
    return this.list.querySelector("details[open]") !== null;
  }

  #say() {
    const late = this.held && this.seen > this.held ? ` · ${count(this.seen - this.held)} more since you expanded a row` : "";
    const left = this.skipped ? ` · ${count(this.skipped)} skipped because the rate was too high` : "";
    this.status.textContent = this.seen ? `${several(this.seen, "message")} traced${left}${late}${this.under ? "" : " · paused"}` : this.under ? "Waiting for messages …" : "Choose what to trace. Tracing has no overhead while it is off.";
  }

  /** @param {boolean} [always] whether to redraw the list although a row is expanded */
  draw(always = false) {
    const reading = this.reading;
    if (reading && !this.held) this.held = this.seen;
    if (!reading) this.held = 0;
    this.#say();
    if (reading && this.under && !always) return;
    const part = this.search.value.trim().toLowerCase();
    const rows = part ? this.rows.filter((row) => stringify(withReadableBody(row)).toLowerCase().includes(part)) : this.rows;
    const known = new Map([...this.list.children].map((each) => [/** @type {HTMLElement} */ (each).dataset.row, each]));
    // Reuse existing rows, so that they stay expanded and keep the focus.
    const focused = /** @type {HTMLElement | null} */ (document.activeElement);
    put(this.list, ...rows.map((row) => known.get(`${row.at_ms} ${row.number}`) ?? this.#row(row)));
    if (focused && this.list.contains(focused)) focused.focus({ preventScroll: true });
  }

  /** @param {TraceShown} row */
  #row(row) {
    const to = row.queue || row.to_user || row.to_session;
    const inside = h("div", { class: "way" });
    const element = h("li", { "data-row": `${row.at_ms} ${row.number}` }, h("details", { toggle: () => {
      if (!inside.childElementCount) put(inside, ...way(row));
      this.draw();
    } },
      h("summary", {},
        h("time", { title: dateAndTime(row.at_ms) }, timeOfDay(row.at_ms, true)), h("span", { class: `kind ${row.outcome}` }, kind(row)), h("span", { class: "what" }, named(row.name), to && to !== row.name && h("small", {}, " to ", named(to))),
        h("small", { class: "from" }, row.user ? named(row.user) : row.session ? "no user" : "API or node"),
        h("span", { class: row.outcome === "refused" ? "end bad" : "end" }, end(row)), h("span", { class: "number" }, micros(row.took_us))),
      inside));
    return element;
  }
}

/** The node's filter for procedures also passes other pushes with that name. @param {string} what @param {TraceShown} row */
const isAbout = (what, row) => what !== "procedure" || !(row.queue || (row.kind === "push" && (row.to_user || row.to_session)));

/** Name a message's kind. A queue both receives and delivers pushes. @param {TraceShown} row */
const kind = (row) => (row.queue && row.kind === "push" ? (row.steps.some((each) => each.step === "sent") ? "deliver" : "enqueue") : row.kind);

/** Summarize a trace by its last significant step. @param {TraceShown} row */
function end(row) {
  const significant = [...row.steps].reverse().find((each) => !["accepted", "answered", "hook"].includes(each.step) && (each.step !== "delivered" || each.count));
  const unreceived = row.steps.some((each) => each.step === "delivered") && !row.steps.some((each) => each.step === "delivered" && each.count);
  const last = significant ?? row.steps.at(-1);
  const offset = row.steps.find((each) => each.step === "answered")?.count;
  let text = last ? STEPS[last.step](last) : "";
  if (offset && (row.queue || last?.step === "answered")) text = `${row.queue ? "queued" : "stored"} at offset ${count(offset)}`;
  else if (last?.step === "delivered" && last.count) text = deliveries(row);
  else if (unreceived && !significant) text = "";
  const remarks = [
    unreceived && row.outcome !== "refused" && !row.queue && "no receivers",
    row.outcome === "waiting" && "no reply yet",
    row.missing?.length && `nothing known of node ${row.missing.map(nodeName).join(", ")}`,
  ];
  return [text, ...remarks].filter(Boolean).join(" · ");
}

/** Add up the deliveries of all nodes, and say which nodes they were on. @param {TraceShown} row */
function deliveries(row) {
  const steps = row.steps.filter((step) => step.step === "delivered" && step.count);
  const total = steps.reduce((sum, step) => sum + (step.count ?? 0), 0);
  const text = `delivered to ${several(total, "session")}`;
  const nodes = [...new Set(steps.map((step) => step.node))];
  if (nodes.length > 1) return `${text} on ${nodes.length} nodes`;
  return nodes[0] ? `${text} on node ${nodeName(nodes[0])}` : text;
}

/** Return false if the node has omitted the body or masked a credential in it or in the metadata, so that a copy would differ. @param {TraceShown} row */
function hasWholeBody(row) {
  const body = toBytes(row);
  return body.length === (row.size ?? 0) && !`${new TextDecoder().decode(body)} ${stringify(row.metadata)}`.includes(MASK);
}

/** Render the steps as a table with a timeline. @param {TraceShown} row */
function way(row) {
  const total = Math.max(1, row.took_us);
  let at = 0;
  const steps = row.steps.map((step) => {
    const took = step.took_us;
    const bar = h("span", { class: "bar-of" }, h("span", { class: step.step === "refused" ? "bad" : "" }));
    // Set from script, because the Content-Security-Policy forbids style attributes.
    const inner = /** @type {HTMLElement} */ (bar.firstElementChild);
    inner.style.marginInlineStart = `${(at / total) * 100}%`;
    inner.style.width = `max(2px, ${(took / total) * 100}%)`;
    // Steps on other nodes run concurrently, so they do not advance the timeline.
    if (step.node === row.node) at += took;
    return h("tr", {}, h("th", { scope: "row" }, STEPS[step.step](step), step.node && step.node !== row.node && (step.count || step.step !== "delivered") && h("small", {}, ` on node ${nodeName(step.node)}`)), h("td", { class: "wide" }, bar), h("td", { class: "number" }, micros(took)));
  });
  /** @type {Record<string, string>} */
  const again = row.kind === "push" ? { what: "push", name: row.name, user: row.to_user, session: row.to_session, queue: row.queue } : { what: row.kind, name: row.name };
  Object.assign(again, { retained: row.retained && "1", metadata: row.metadata && stringify(row.metadata) });
  const query = new URLSearchParams([...Object.entries(again).filter(([, value]) => value), ...Object.entries(toWritten(row))]);
  return [
    h("table", {}, h("tbody", {}, ...steps)), row.size && !toBytes(row).length ? h("p", { class: "about" }, "The body is not shown, because it is large or may hold a secret.") : whole(row),
    row.reply && h("p", {}, h("small", {}, "Reply")), row.reply && (row.reply.size && !toBytes(row.reply).length ? h("p", { class: "about" }, "The reply is not shown, because it is large or compressed, or you may only read.") : whole(row.reply)),
    row.trace_id && h("p", {}, h("small", {}, "OpenTelemetry trace ID: "), h("code", {}, row.trace_id)),
    h("p", { class: "actions" },
      copyButton("Copy as JSON", () => indented(stringify(withReadableBody(row)))),
      ["publish", "push", "call"].includes(row.kind) && may("publish") && hasWholeBody(row) && h("a", { class: "button", href: `#/try?${query}` }, "Send again"),
      row.session && h("a", { class: "button", href: `#/sessions/${encodeURIComponent(row.session)}` }, "Session"), h("small", {}, bytes(row.size ?? 0))),
  ];
}
