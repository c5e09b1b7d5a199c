/** The Overview page: charts of the last ten minutes or the last day, for one node or all of them. */

/**
 * @import {FiguresShown, NodeShown} from "./operations.js"
 */

import { ask } from "./api.js";
import { Chart } from "./chart.js";
import { h, named, put } from "./dom.js";
import { bytes, count, dateAndTime, duration, milliseconds, rate } from "./format.js";
import { answered, chooser, nodesOf, where } from "./nodes.js";
import { Polled } from "./polled.js";

const EACH_MS = 2000;

/** @typedef {"received" | "sent" | "sessions" | "connections" | "lag_ms" | "waiting_bytes" | "refused" | "errors"} Row */

/** @param {readonly number[]} values */
const last = (values) => values.at(-1) ?? 0;

/** @type {[Row[], import("./chart.js").Kind][]} */
const CHARTS = [
  [["received", "sent"], {
    title: "Traffic", about: "frames per second, over all clients", unit: "/s", write: rate, least: 10, wide: true,
    lines: [{ name: "frames in" }, { name: "frames out" }],
  }],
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
    this.place = h("h2");
    this.facts = h("dl", { class: "facts" });
    this.listeners = h("tbody");
    /** @type {"minutes" | "day"} */
    this.span = "minutes";
    this.tools.append(chooser(state, () => {
      history.replaceState(null, "", `#/overview${state.size ? `?${state}` : ""}`);
      void this.read();
    }, "All nodes"), this.#spans());
    this.element.classList.add("overview");
    this.element.append(
      h("div", { class: "cards" }, ...this.charts.map((each) => each.element)),
      h(
        "div",
        { class: "cards low" },
        h("section", { class: "card" }, this.place, this.facts),
        h(
          "section",
          { class: "card" },
          h("h2", {}, "Listeners"),
          h("table", { class: "small" },
            h("thead", {}, h("tr", {}, h("th", {}, "Name"), h("th", {}, "Protocols"), h("th", { class: "number" }, "Connections"))),
            this.listeners),
        ),
      ),
    );
    void this.read();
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
    const [figures, shown] = await Promise.all([ask("node.figures", { span, node }), ask("node.show", { node })]);
    if (!this.closed && span === this.span && node === (this.state.get("node") ?? "all")) this.#draw(figures, shown);
  }

  /** @param {string} text */
  fail(text) {
    super.fail(`${text} Showing the last known values; retrying …`);
  }

  /**
   * @param {FiguresShown} figures
   * @param {NodeShown} node
   */
  #draw(figures, node) {
    const slots = figures.step_s === 1 ? 600 : 1440;
    this.charts.forEach((chart, number) =>
      chart.show(CHARTS[number][0].map((row) => figures[row]), figures.step_s * 1000, figures.end_at_ms, slots));
    const all = nodesOf(node);
    put(this.place, all > 1 ? `On ${node.answered} nodes` : "On this node");
    put(
      this.under, ...(all > 1 ? [`${all} nodes`] : ["node ", named(node.node)]), ` · relay ${node.version} · `,
      h("span", { title: `since ${dateAndTime(node.started_at_ms)}` }, `up ${duration(figures.end_at_ms - node.started_at_ms)}`),
      node.draining && h("strong", { class: "warn" }, " · shutting down"), answered(node),
    );
    /** @type {[string, string][]} */
    const facts = [
      ["Users", count(node.users)], ["Connections", count(node.connections)], ["Disconnected", count(node.detached)],
      ["Channels", count(node.channels)], ["Procedures", count(node.procedures)], ["Queues", count(node.queues)],
      ["Memory", bytes(node.resident_bytes)],
    ];
    put(this.facts, ...facts.map(([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value))));
    put(this.listeners, ...node.listeners.map((each) =>
      h("tr", {}, h("td", {}, named(each.name), h("small", {}, h("bdi", {}, each.address), all > 1 && ` node ${where(each)}`)), h("td", {}, each.protocols.join(", ")),
        h("td", { class: "number" }, count(each.connections)))));
  }
}
