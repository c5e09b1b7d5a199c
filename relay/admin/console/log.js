/** The Rejections page, which suggests a fix for each, and the Log page. */

/** @import {LineShown, RefusalShown} from "./operations.js" */

import { ask } from "./api.js";
import { h, named, put, update } from "./dom.js";
import { count, dateAndTime, several, since, timeOfDay } from "./format.js";
import { answered, chooser } from "./nodes.js";
import { Polled } from "./polled.js";

const LINES_MAX = 1000;
const WHATS = { connection: "Connections", request: "Requests", page: "Cross-origin pages", key: "API keys" };
const LEVELS = /** @type {const} */ (["debug", "info", "warn", "error"]);

/** Render text between backticks as code. @param {string} text */
const marked = (text) => text.split("`").map((each, number) => (number % 2 ? h("code", {}, each) : each));

export class Refusals extends Polled {
  /** @param {URLSearchParams} state */
  constructor(state) {
    super("Rejections", 2000);
    this.state = state;
    const again = () => void this.read();
    this.search = h("input", { type: "search", class: "search", placeholder: "Search rejections", "aria-label": "Search rejections", "aria-keyshortcuts": "/", dir: "auto", value: state.get("q") ?? "", input: again });
    this.what = h("select", { "aria-label": "Type of rejection", change: again }, h("option", { value: "" }, "All types"), ...Object.entries(WHATS).map(([value, label]) => h("option", { value }, label)));
    this.list = h("ul", { class: "refusals" });
    this.element.append(h("div", { class: "tools" }, h("div", { class: "seek" }, this.search, h("kbd", { "aria-hidden": "true" }, "/")), this.what), this.list);
    again();
  }

  async load() {
    const what = /** @type {"" | keyof typeof WHATS} */ (this.what.value);
    const found = await ask("node.refusals", { what, search: this.search.value.trim() });
    const { refusals } = found;
    if (this.closed) return;
    put(this.under, refusals.length ? `${several(refusals.length, "distinct rejection")}, newest first` : "No recent rejections.", answered(found));
    update(this.list, refusals, () => refusals.map(refusal));
  }
}

/** @param {RefusalShown} each */
function refusal(each) {
  const who = each.user || each.address;
  return h("li", { class: "card" },
    h("header", {}, h("strong", { dir: "auto" }, each.text || each.error.replaceAll("_", " ")), h("small", {}, each.count > 1 && `${count(each.count)} times, most recently `, since(each.at_ms))),
    h("p", { class: "about" }, [each.kind || each.what, each.error].join(" · "), each.name && " · ", each.name && named(each.name), who && " · ",
      each.user ? h("a", { href: `#/users/${encodeURIComponent(each.user)}` }, named(each.user)) : each.address, each.listener && ` · listener ${each.listener}`, each.node && ` · node ${each.node}`),
    each.cure && h("p", { class: "cure" }, ...marked(each.cure)));
}

export class Log extends Polled {
  /** @param {URLSearchParams} state */
  constructor(state) {
    super("Log", 2000);
    this.state = state;
    /** @type {LineShown[]} */
    this.lines = [];
    this.next = 0;
    const reload = () => {
      this.next = 0;
      this.lines = [];
      void this.read();
    };
    this.search = h("input", { type: "search", class: "search", placeholder: "Search the log", "aria-label": "Search the log", "aria-keyshortcuts": "/", dir: "auto", value: state.get("q") ?? "", input: reload });
    this.level = h("select", { "aria-label": "Level", change: reload }, ...LEVELS.map((each) => h("option", { value: each, selected: each === "info" }, `${each} and above`)));
    this.tools.append(chooser(state, reload));
    this.list = h("ol", { class: "lines card", tabindex: 0, "aria-label": "Log lines, oldest first" });
    this.element.append(h("div", { class: "tools" }, h("div", { class: "seek" }, this.search, h("kbd", { "aria-hidden": "true" }, "/")), this.level), this.list);
    void this.read();
  }

  async load() {
    const asked = this.next;
    const found = await ask("node.log", { level: /** @type {typeof LEVELS[number]} */ (this.level.value), search: this.search.value.trim(), after: asked, limit: LINES_MAX, node: this.state.get("node") ?? "" });
    if (this.closed || asked !== this.next) return;
    this.next = found.next;
    this.lines = [...this.lines, ...found.lines].slice(-LINES_MAX);
    put(this.under, this.lines.length ? `The last ${several(this.lines.length, "line")} from the node's in-memory log` : "No matching lines.");
    const atEnd = this.list.scrollTop + this.list.clientHeight > this.list.scrollHeight - 40;
    update(this.list, [this.lines.length, this.lines.at(-1)?.number], () => this.lines.map((each) => h("li", { class: each.level },
      h("time", { title: dateAndTime(each.at_ms) }, timeOfDay(each.at_ms, true)), h("span", { class: "level" }, each.level), h("span", { class: "text", dir: "auto" }, h("small", {}, each.logger), " ", each.text))));
    if (atEnd || asked === 0) this.list.scrollTop = this.list.scrollHeight;
  }
}
