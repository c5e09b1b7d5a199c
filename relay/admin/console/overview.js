/** The Overview page: charts of the last ten minutes or the last day, for one node or all of them. */

/**
 * @import {FiguresShown, NodeShown, View} from "./operations.js"
 */

import { ask, clusterStatus } from "./api.js";
import { Attention } from "./attention.js";
import { Chart, last } from "./chart.js";
import { h, named, pairs, update } from "./dom.js";
import { bytes, count, dateAndTime, duration, milliseconds, rate, several } from "./format.js";
import { answered, chooser, nodeName, nodesOf, rememberNames } from "./nodes.js";
import { Polled } from "./polled.js";
import { EndedProblems } from "./problems.js";

const EACH_MS = 2000;
/** A node that has been up for this much less than the charts show is marked as having started later. */
const LATE_START_MS = 10_000;

/** @typedef {Exclude<keyof FiguresShown, "step_s" | "end_at_ms" | "paths" | "answered" | "missing">} Row */

/** Why messages leave the fast path. @type {Record<string, string>} */
const PATHS = {
  protocol: "another protocol or transport", hook: "a hook, trace, filter or shared subscription", cluster: "other nodes or workers", rate: "a rate limit",
  options: "message options", rule: "a channel rule or handler", state: "a missing or slow receiver", uncompiled: "no C extension",
};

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
    this.place = h("h2");
    this.facts = h("dl", { class: "usage" });
    this.attention = new Attention();
    this.ended = new EndedProblems();
    /** @type {"minutes" | "day"} */
    this.span = "minutes";
    this.tools.append(chooser(state, () => {
      history.replaceState(null, "", `#/overview${state.size ? `?${state}` : ""}`);
      void this.read();
    }, "All nodes"), this.#spans());
    this.element.classList.add("overview");
    this.element.append(
      this.attention.element,
      this.ended.element,
      this.coverage,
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
        void this.read();
      } }), h("span", {}, label))));
  }

  async load() {
    const span = this.span;
    const node = this.state.get("node") ?? "all";
    const [figures, shown, { views }] = await Promise.all([ask("node.figures", { span, node }), ask("node.show", { node }), clusterStatus()]);
    rememberNames(views);
    if (!this.closed && span === this.span && node === (this.state.get("node") ?? "all")) this.#draw(figures, shown, views.filter((each) => node === "all" || each.node === node));
  }

  /** @param {string} text */
  fail(text) {
    super.fail(`${text} Showing the last known values; retrying …`);
  }

  /**
   * @param {FiguresShown} figures
   * @param {NodeShown} node
   * @param {readonly View[]} views
   */
  #draw(figures, node, views) {
    const slots = figures.step_s === 1 ? 600 : 1440;
    this.charts.forEach((chart, number) =>
      chart.show(CHARTS[number][0].map((row) => figures[row]), figures.step_s * 1000, figures.end_at_ms, slots));
    const all = nodesOf(node);
    const isSum = !this.state.has("node") && (all > 1 || views.some((view) => view.sees.by !== "alone"));
    this.coverage.hidden = !isSum;
    update(this.coverage, isSum && coverage(figures, views));
    const chosen = this.state.get("node");
    update(this.place, all > 1 ? `Sum over ${several(node.answered, "node")}` : chosen ? `On node ${nodeName(chosen)}` : "On this node");
    update(
      this.under, ...(all > 1 ? [`${all} nodes`] : ["node ", named(views[0]?.health.name || node.node)]), ` · ${all > 1 ? "this one: " : ""}relay ${node.version} · `,
      h("span", { title: `since ${dateAndTime(node.started_at_ms)}` }, `up ${duration(figures.end_at_ms - node.started_at_ms)}`),
      node.draining && h("strong", { class: "warn" }, " · shutting down"), answered(node),
    );
    const [disk] = views.map((each) => each.health).filter((each) => each.disk_total_bytes).sort((one, two) => one.disk_free_bytes - two.disk_free_bytes);
    update(this.facts, ...pairs([
      ["Users", count(node.users)], ["Connections", count(node.connections)], ["Disconnected", count(node.detached)],
      ["Subscribed channels", count(node.channels)], ["Procedures", count(node.procedures)], ["Queues", count(node.queues)],
      [views.length > 1 ? "Disk of the fullest node" : "Disk", disk ? `${bytes(disk.disk_free_bytes)} free of ${bytes(disk.disk_total_bytes)}` : null], ["Fast path, last minute", share(figures.paths)],
    ]));
  }
}

/**
 * Say which nodes the charts cover. Each node keeps its own past in memory, so it is lost when the node stops.
 * @param {FiguresShown} figures @param {readonly View[]} views
 */
function coverage(figures, views) {
  const spanMs = (figures.sessions.length - 1) * figures.step_s * 1000;
  const covered = views.filter((view) => !figures.missing.some((missing) => missing.node === view.node));
  const labels = covered.map(({ node, health }) => {
    const uptimeMs = health.uptime_s * 1000;
    const isNew = health.state && uptimeMs + LATE_START_MS < spanMs;
    return isNew ? `${nodeName(node)} for the last ${duration(uptimeMs)}` : nodeName(node);
  });
  const nodes = labels.length ? `: ${labels.join(", ")}` : "";
  return `The charts cover the nodes that answer now${nodes}. A node that has stopped is left out of the past, too.`;
}

/** Describe the share of messages on the fast path, and the main reason for the rest. @param {FiguresShown["paths"]} paths */
function share(paths) {
  const total = paths.reduce((sum, each) => sum + each.messages, 0);
  const [main] = paths.filter((each) => each.path !== "fast").sort((one, two) => two.messages - one.messages);
  const fast = paths.find((each) => each.path === "fast")?.messages ?? 0;
  return total ? h("span", {}, `${percent(Math.floor((100 * fast) / total))} of messages`, main && h("small", {}, ` · main reason for the rest: ${PATHS[main.path] ?? main.path}`)) : "no messages";
}
