/** The Rejections page, which suggests a fix for each, and the Log page. */

/** @import {LineShown, RefusalShown} from "./operations.js" */

import { ask } from "./api.js";
import { h, marked, named, searchField, shared, toolbar, update } from "./dom.js";
import { count, dateAndTime, several, since, timeOfDay } from "./format.js";
import { answered, chooser, describeNode, nodeName } from "./nodes.js";
import { Polled } from "./reader.js";

const LINES_MAX = 1000;
const WHATS = { connection: "Connections", request: "Requests", page: "Cross-origin pages", key: "API keys" };
const LEVELS = /** @type {const} */ (["debug", "info", "warn", "error"]);

export class Refusals extends Polled {
  /** @param {URLSearchParams} state */
  constructor(state) {
    super("Rejections", 2000);
    this.state = state;
    const again = () => void this.read();
    this.search = searchField("Search rejections", state, again);
    this.what = shared(state, "what", again, h("select", { "aria-label": "Type of rejection" },
      h("option", { value: "" }, "All types"), ...Object.entries(WHATS).map(([value, label]) => h("option", { value }, label))));
    this.list = h("ul", { class: "refusals" });
    this.element.append(toolbar(this.search, this.what), this.list);
    again();
  }

  async load() {
    const what = /** @type {"" | keyof typeof WHATS} */ (this.what.value);
    const found = await ask("node.refusals", { what, search: this.search.value.trim() });
    const { refusals } = found;
    if (this.closed) return;
    /** @type {Map<string, RefusalShown[]>} */
    const causes = new Map();
    for (const each of refusals) {
      // Reasons often quote the user or the name, which does not make them different causes.
      const text = [each.user, each.name].reduce((rest, part) => (part ? rest.replaceAll(`'${part}'`, "").replaceAll(` ${part}`, " ") : rest), each.text);
      const cause = [each.what, each.kind, each.error, text].join(" ");
      causes.set(cause, [...(causes.get(cause) ?? []), each]);
    }
    update(this.under, causes.size ? `${several(causes.size, "cause")}, newest first` : "No recent rejections.", answered(found));
    update(this.list, ...[...causes].map(([cause, all]) => refusal(cause, all)));
  }
}

/** @param {string} cause @param {RefusalShown[]} all its rejections, newest first */
function refusal(cause, all) {
  const [first] = all;
  const total = all.reduce((sum, each) => sum + each.count, 0);
  const sources = all.map((each) => h("p", { class: "about" }, ...rejectedClient(each),
    each.name && " · ", each.name && named(each.name), each.listener && ` · listener ${each.listener}`, each.node && ` · node ${nodeName(each.node)}`, all.length > 1 && ` · ${several(each.count, "time")}`));
  return h("li", { class: "card", "data-id": cause },
    h("header", {}, h("strong", { dir: "auto" }, first.text || first.error.replaceAll("_", " ")), h("small", {}, total > 1 && `${count(total)} times, most recently `, since(first.at_ms))),
    h("p", { class: "about" }, `${first.kind || first.what} · ${first.error}`),
    all.length > 1 ? h("details", {}, h("summary", {}, `${count(all.length)} sources`), ...sources) : sources[0],
    first.cure && h("p", { class: "cure" }, ...marked(first.cure)));
}

export class Log extends Polled {
  /** @param {URLSearchParams} state */
  constructor(state) {
    super("Log", 2000);
    this.state = state;
    this.next = 0;
    /** The filter with which the lines were loaded. */
    this.filter = "";
    /** Identifies the process that wrote the last lines. Each one numbers its lines from 1. */
    this.run = "";
    const again = () => void this.read();
    this.search = searchField("Search the log", state, again);
    this.level = shared(state, "level", again, h("select", { "aria-label": "Level" }, ...LEVELS.map((each) => h("option", { value: each, selected: each === "info" }, `${each} and above`))));
    this.tools.append(chooser(state));
    this.list = h("ol", { class: "lines card", tabindex: 0, "aria-label": "Log lines, oldest first" });
    this.element.append(toolbar(this.search, this.level), this.list);
    void this.read();
  }

  async load() {
    const node = this.state.get("node") ?? "";
    const filter = { level: /** @type {typeof LEVELS[number]} */ (this.level.value), search: this.search.value.trim() };
    const shown = await ask("node.show", { node });
    const run = `${shown.node} ${shown.started_at_ms}`;
    const isNewFilter = JSON.stringify(filter) !== this.filter;
    const after = isNewFilter || run !== this.run ? 0 : this.next;
    const { lines, next } = await ask("node.log", { ...filter, after, limit: LINES_MAX, node });
    if (this.closed) return;

    const { list } = this;
    const atEnd = list.scrollTop + list.clientHeight > list.scrollHeight - 40;
    if (isNewFilter) list.replaceChildren();
    else if (run !== this.run) list.append(mark("The node has restarted, or another one has answered. Its lines follow."));
    else if (next - after > LINES_MAX) list.append(mark("Lines may be missing here, because many were written at once."));
    list.append(...lines.map(lineItem));
    for (const item of [...list.children].slice(0, -LINES_MAX)) item.remove();
    if (atEnd || isNewFilter) list.scrollTop = list.scrollHeight;
    Object.assign(this, { next, run, filter: JSON.stringify(filter) });
    const total = list.querySelectorAll("time").length;
    update(this.under, `${total ? `The last ${several(total, "line")}` : "No matching lines"} in the in-memory log of ${describeNode(node)}`);
  }
}

/** @param {string} text */
const mark = (text) => h("li", { class: "break warn" }, text);

/** @param {LineShown} line */
const lineItem = ({ level, at_ms, logger, text }) => h("li", { class: level },
  h("time", { title: dateAndTime(at_ms) }, timeOfDay(at_ms, true)), h("span", { class: "level" }, level), h("span", { class: "text", dir: "auto" }, h("small", {}, logger), " ", text));

/** Describe who was rejected. The names in a failed login are unverified, so they link nowhere. @param {RefusalShown} row */
function rejectedClient(row) {
  const isLogin = row.what === "connection" && !row.session;
  if (row.user && !isLogin) return [h("a", { href: `#/users/${encodeURIComponent(row.user)}` }, named(row.user))];
  return [
    row.address || "anonymous",
    ...(row.user ? [" · claimed user ", named(row.user)] : []),
    ...(row.client_id ? [" · client ID ", named(row.client_id)] : []),
  ];
}
