/** The Overview page: charts of the last ten minutes or the last day, for one node or all of them. */

/**
 * @import {ChartsShown, FiguresShown, NodeShown, View} from "./operations.js"
 */

import { ask, clusterStatus } from "./api.js";
import { Attention } from "./attention.js";
import { Chart, last, symbol } from "./chart.js";
import { h, named, pairs, share, update } from "./dom.js";
import { bytes, count, dateAndTime, duration, milliseconds, rate, several, timeOfDay } from "./format.js";
import { answered, chooser, nameOfNodeId, nodeName, nodesOf, rememberNames } from "./nodes.js";
import { Polled } from "./reader.js";
import { EndedProblems } from "./problems.js";

const EACH_MS = 2000;
const MARKS_LISTED = 8;
const EVENTS = { start: "started", stop: "stopped reporting", pause: "paused", resume: "resumed", reload: "reloaded its configuration", failover: "took over as the leader" };

/** @typedef {Exclude<keyof FiguresShown, "step_s" | "end_at_ms" | "answered" | "missing">} Row */

/** @param {number} value */
const percent = (value) => `${count(value)}%`;

/** @type {[Row[], import("./chart.js").Kind][]} */
const CHARTS = [
  [["messages_in", "messages_out"], {
    title: "Messages", about: "publications, pushes and calls per second", unit: "/s", write: rate, least: 10, place: "wide", lines: [{ name: "from clients" }, { name: "to clients" }],
  }],
  [["bytes_in", "bytes_out"], {
    title: "Data", about: "bytes per second", unit: "/s", write: bytes, least: 1024, base: 1024, place: "wide", lines: [{ name: "bodies received" }, { name: "frames sent" }],
  }],
  [["cpu_percent"], { title: "CPU", about: "user and system time", write: percent, least: 10, lines: [{ name: "of one core" }] }],
  [["resident_bytes"], { title: "Memory", about: "resident memory", write: bytes, least: 1024, base: 1024, lines: [{ name: "resident", now: last }] }],
  [["sessions"], { title: "Sessions", about: "connected sessions, and disconnected ones that can be resumed", write: count, least: 10, lines: [{ name: "connected or resumable", now: last }] }],
  [["lag_ms"], { title: "Event loop lag", about: "how long work waits before the node runs it", write: milliseconds, least: 10, peaks: true, lines: [{ name: "lag" }] }],
  [["waiting_bytes"], {
    title: "Send buffers", about: "bytes buffered for clients that read too slowly", write: bytes, least: 1024, base: 1024, lines: [{ name: "for slow clients", now: last }],
  }],
  [["refused", "errors"], {
    title: "Rejections", about: "rejected connections and failed requests per second", unit: "/s", write: rate, least: 1,
    lines: [{ name: "connections" }, { name: "requests" }],
  }],
];

export class Overview extends Polled {
  /** @param {URLSearchParams} state */
  constructor(state) {
    super("Overview", EACH_MS);
    this.state = state;
    this.charts = CHARTS.map(([, kind]) => new Chart(kind));
    this.coverage = h("p", { class: "under coverage", hidden: true });
    this.marks = h("ul", { class: "marks", "aria-label": "Events in the charts" });
    this.place = h("h2");
    this.facts = h("dl", { class: "usage" });
    this.attention = new Attention();
    this.missingCount = 0;
    this.ended = new EndedProblems();
    /** @type {"minutes" | "day"} */
    this.span = state.get("span") === "day" ? "day" : "minutes";
    this.tools.append(chooser(state, "All nodes"), this.#spans());
    this.element.classList.add("overview");
    this.element.append(
      this.attention.element,
      this.ended.element,
      this.coverage,
      this.marks,
      h("div", { class: "cards charts" }, ...this.charts.map((each) => each.element)),
      h("section", { class: "card more" }, this.place, this.facts),
    );
    void this.read();
  }

  close() {
    super.close();
    this.attention.close();
    this.ended.close();
  }

  #spans() {
    /** @type {["minutes" | "day", string][]} */
    const spans = [["minutes", "10 minutes"], ["day", "24 hours"]];
    return h("fieldset", { class: "choice" }, h("legend", { class: "unseen" }, "Time range"), ...spans.map(([span, label]) =>
      h("label", {}, h("input", { type: "radio", name: "span", checked: span === this.span, change: () => {
        this.span = span;
        share(this.state, { span: span === "day" ? span : "" });
        void this.read();
      } }), h("span", {}, label))));
  }

  async load() {
    const span = this.span;
    const node = this.state.get("node") ?? "all";
    const [figures, shown, { views }] = await Promise.all([
      ask("node.charts", { span, of_node: this.state.get("node") ?? "" }), ask("node.show", { node }).catch((error) => this.#absent(node, error)), clusterStatus(),
    ]);
    rememberNames(views);
    if (!this.closed && span === this.span) this.#draw(figures, shown, views.filter((each) => node === "all" || each.node === node));
  }

  /** Report that the chosen node does not answer. Its past can still be shown. @param {string} node @param {Error} error */
  #absent(node, error) {
    if (node === "all") throw error;
    update(this.under, h("strong", { class: "warn" }, `Node ${nodeName(node)} does not answer: ${error.message}`));
    return undefined;
  }

  /**
   * @param {ChartsShown} figures
   * @param {NodeShown | undefined} node
   * @param {readonly View[]} views
   */
  #draw(figures, node, views) {
    const slots = figures.step_s === 1 ? 600 : 1440;
    const gaps = new Set(figures.gaps);
    const series = new Map(figures.series.map(({ figure, values }) => [figure, values.map((value, at) => (gaps.has(at) ? NaN : value))]));
    this.charts.forEach((chart, number) =>
      chart.show(CHARTS[number][0].map((row) => series.get(row) ?? []), figures.step_s * 1000, figures.end_at_ms, slots, figures.marks));
    update(this.marks, ...legend(figures));
    this.coverage.hidden = !figures.silent.length;
    update(this.coverage, figures.silent.map((each) => `The charts lack the newest statistics of node ${nodeName(each.node)}: ${each.why}.`).join(" "));
    if (!node) return update(this.facts);
    // The card is read less often, and would contradict the heading until its next turn.
    const missingCount = node.missing?.length ?? 0;
    if (missingCount !== this.missingCount) void this.attention.read();
    this.missingCount = missingCount;
    const all = nodesOf(node);
    const chosen = this.state.get("node");
    update(this.place, all > 1 ? `Sum over ${several(node.answered, "node")}` : chosen ? `On node ${nodeName(chosen)}` : "On this node");
    update(
      this.under, ...(all > 1 ? [`${all} nodes`] : ["node ", named(views[0]?.health.name || node.node)]), ` · ${all > 1 ? `this one is ${nameOfNodeId(node.node) ?? node.node} · ` : ""}relay ${node.version} · `,
      h("span", { title: `since ${dateAndTime(node.started_at_ms)}` }, `up ${duration(views[0]?.health.uptime_s && all === 1 ? views[0].health.uptime_s * 1000 : Date.now() - node.started_at_ms)}`),
      node.draining && h("strong", { class: "warn" }, " · shutting down"), answered(node),
    );
    const [disk] = views.map((each) => each.health).filter((each) => each.disk_total_bytes).sort((one, two) => one.disk_free_bytes - two.disk_free_bytes);
    update(this.facts, ...pairs([
      ["Users", count(node.users)], ["Connections", count(node.connections)], ["Disconnected", count(node.detached)],
      ["Subscribed channels", count(node.channels)], ["Procedures", count(node.procedures + node.plugin_procedures)], ["Queues", count(node.queues)],
      [views.length > 1 ? "Disk of the fullest node" : "Disk", disk ? `${bytes(disk.disk_free_bytes)} free of ${bytes(disk.disk_total_bytes)}` : null],
    ]));
  }
}

/** List the latest marks, and explain the shading of gaps. @param {ChartsShown} figures */
function legend({ marks, gaps, step_s }) {
  return [
    marks.length > MARKS_LISTED && h("li", {}, `${several(marks.length - MARKS_LISTED, "earlier event")} …`),
    ...marks.slice(-MARKS_LISTED).map(({ at_ms, event, of_node }) =>
      h("li", {}, symbol(event), h("time", {}, timeOfDay(at_ms, step_s === 1)), " ", named(of_node), ` ${EVENTS[event]}`)),
    gaps.length > 0 && h("li", {}, h("span", { class: "gap" }), "nothing was measured"),
  ];
}
