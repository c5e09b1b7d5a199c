/** The Application page: the plugins and components, where they run, their long-running work and their recent errors. */

/**
 * @import {ErrorShown, PartShown, TaskShown, WorkPage, WorkShown} from "./operations.js"
 * @import {Child} from "./dom.js"
 */

import { ask, may, Problem } from "./api.js";
import { h, named, pairs, settingsLink, update } from "./dom.js";
import { count, several, since } from "./format.js";
import { answered, loadNames, nodeLabel } from "./nodes.js";
import { Polled } from "./reader.js";

const REFRESH_MS = 3000;
const PAGE = 20;
/** A longer list of procedures is folded. */
const NAMES_UNFOLDED_MAX = 8;

/** @type {Record<string, string>} */
const KINDS = { component: "Autobahn component", room: "class of game rooms", other: "in-process clients that no plugin has opened" };
/** @type {Record<string, string>} */
const SOURCES = { handler: "handler of ", hook: "hook ", consumer: "consumer of ", task: "task " };
/** @type {Record<string, string>} */
const TASK_STATES = { running: "running", restarting: "failed, and will restart", finished: "finished" };

/** @typedef {{node: string, worker: string}} Place */

/** The position in a paged list. */
class Pager {
  /** @type {string[]} the cursors of the pages after the first, up to the current one */
  #cursors = [];

  /** @param {() => void} changed */
  constructor(changed) {
    this.changed = changed;
  }

  get after() {
    return this.#cursors.at(-1) ?? "";
  }

  /** Render the buttons, or nothing if there is only one page. @param {string} next the cursor of the next page */
  buttons(next) {
    if (!next && !this.after) return null;
    /** @param {string} label @param {string[]} cursors @param {boolean} disabled */
    const button = (label, cursors, disabled) => {
      const click = () => {
        this.#cursors = cursors;
        this.changed();
      };
      return h("button", { type: "button", disabled, click }, label);
    };
    const previous = button("Previous", this.#cursors.slice(0, -1), !this.after);
    return h("div", { class: "actions" }, previous, button("Next", [...this.#cursors, next], !next));
  }
}

/** @param {readonly string[]} names */
function procedureLinks(names) {
  const links = names.map((name) => h("a", { href: `#/try?what=call&name=${encodeURIComponent(name)}`, "data-id": name }, named(name)));
  const list = h("div", { class: "names" }, ...links);
  return names.length > NAMES_UNFOLDED_MAX ? h("details", {}, h("summary", {}, several(names.length, "name")), list) : list;
}

export class Application extends Polled {
  #parts = h("div", { class: "parts" });
  #errors = h("section", { class: "card errors" });
  #running = h("section", { class: "card running", hidden: true });
  #partPager = new Pager(() => void this.read());
  #errorPager = new Pager(() => void this.read());
  #runningPager = new Pager(() => void this.read());
  /** Whether the API counts each worker as a node, as it does on a single node. @type {boolean | undefined} */
  #areNodesWorkers;

  /** @param {URLSearchParams} state */
  constructor(state) {
    super("Application", REFRESH_MS);
    this.state = state;
    this.name = state.get("name") ?? "";
    this.content = h("div", { class: "application", hidden: true }, this.#parts, this.#errors, this.#running);
    this.element.append(this.content);
    void this.read();
  }

  async load() {
    const pagers = [this.#partPager, this.#errorPager, this.#runningPager];
    const cursors = pagers.map((pager) => pager.after);
    const [parts, errors, work] = await Promise.all([
      ask("application.list", { limit: PAGE, after: cursors[0] }),
      ask("application.errors", { name: this.name, tracebacks: may("admin"), limit: PAGE, after: cursors[1] }),
      may("admin") ? ask("application.running", { name: this.name, limit: PAGE, after: cursors[2] }) : null,
    ]).catch((error) => {
      throw error.status === 403 ? new Problem("The application serves all realms, so an API key for one realm cannot see it.", 403) : error;
    });
    this.#areNodesWorkers ??= (await ask("cluster.show", {})).by === "workers";
    await loadNames();
    if (this.closed || pagers.some((pager, index) => pager.after !== cursors[index])) return;

    const isEmpty = !parts.parts.length && !cursors[0] && !work?.running.length;
    const summary = isEmpty ? ["No plugins or components are loaded. ", settingsLink("handlers")] : ["Plugins and components, and their recent errors"];
    update(this.under, ...summary, answered(parts));
    this.content.hidden = isEmpty;
    update(this.#parts, ...parts.parts.map((part) => this.#partCard(part)), this.#partPager.buttons(parts.next));
    update(
      this.#errors,
      h("header", {}, h("h2", {}, "Recent errors", this.name && " of ", this.name && named(this.name)), this.name && h("a", { href: "#/application" }, "Show all")),
      errors.errors.length ? h("ol", { class: "said" }, ...errors.errors.map((error) => this.#errorItem(error))) : h("p", { class: "about" }, "There are none."),
      errors.errors.length > 0 && !may("admin") && h("p", { class: "about" }, "Tracebacks require an API key with the role admin."),
      h("p", { class: "about" }, "A process keeps its errors only until it stops. The log has the older ones."),
      this.#errorPager.buttons(errors.next),
    );
    this.#running.hidden = !work;
    if (work) this.#showRunning(work);
  }

  /** @param {WorkPage} work */
  #showRunning({ running, next }) {
    update(
      this.#running,
      h("h2", {}, "Running for long"),
      running.length ? h("ol", { class: "said" }, ...running.map((item) => this.#workItem(item))) : h("p", { class: "about" }, "Nothing has been running for more than a few seconds."),
      this.#runningPager.buttons(next),
    );
  }

  /** @param {WorkShown} work */
  #workItem(work) {
    const source = work.kind === "start" ? ["start-up"] : [SOURCES[work.kind] ?? "", named(work.source)];
    const where = work.node || work.worker ? ` · ${this.#where([work])}` : "";
    const stack = h("pre", { class: "value code", tabindex: 0 }, work.stack);
    return h(
      "li",
      { "data-id": work.id },
      h("p", {}, h("strong", {}, named(work.name)), " · ", ...source),
      work.cancelled && h("p", { class: "warn" }, "It has been cancelled, but has not ended."),
      h("small", {}, "started ", since(work.started_at_ms), work.threads > 0 && ` · ${several(work.threads, "thread")}`, where),
      work.stack && h("details", {}, h("summary", {}, "Where it waits"), stack),
    );
  }

  /** Describe some processes, node by node, as in "Node 1, workers 0, 1". @param {readonly Place[]} places */
  #where(places) {
    /** @type {Map<string, string[]>} */
    const workersByNode = new Map();
    for (const { node, worker } of places) {
      const label = node && !this.#areNodesWorkers ? nodeLabel(node) : "this node";
      workersByNode.set(label, [...(workersByNode.get(label) ?? []), ...(worker ? [worker] : [])]);
    }
    const texts = [...workersByNode].map(([label, workers]) => {
      const numbers = workers.sort((first, second) => Number(first) - Number(second)).join(", ");
      return workers.length ? `${label}, ${workers.length > 1 ? "workers" : "worker"} ${numbers}` : label;
    });
    return texts.sort().join("; ");
  }

  /** @param {PartShown} part */
  #partCard({ name, kind, code, procedures, hooks, tasks, instances, errors, error_at_ms: errorAtMs }) {
    const states = [...new Set(instances.map(({ state }) => state))].map((state) => {
      const where = this.#where(instances.filter((instance) => instance.state === state));
      return h("div", { class: state === "running" ? null : "warn" }, `${state} on ${where}`);
    });
    const taskLines = [...new Set(tasks.map(({ task }) => task))].map((task) => this.#taskLine(task, tasks));
    const errorLink = h("a", { href: `#/application?name=${encodeURIComponent(name)}` }, several(errors, "error"));
    /** @type {[string, Child][]} */
    const facts = [
      ["State", h("div", {}, ...states)],
      ["Tasks", tasks.length ? h("div", {}, ...taskLines) : null],
      ["Procedures", procedures.length ? procedureLinks(procedures) : null],
      ["Hooks", hooks.join(", ") || null],
      ["Errors", errors ? h("span", {}, errorLink, ", most recently ", since(errorAtMs)) : "none"],
    ];
    const origin = kind === "plugin" ? ["plugin · ", named(code)] : [KINDS[kind] ?? kind];
    return h(
      "section",
      { class: "card", "data-id": name },
      h("h2", {}, named(name)),
      h("p", { class: "about" }, ...origin),
      h("dl", { class: "facts" }, ...pairs(facts)),
    );
  }

  /** @param {string} name @param {readonly TaskShown[]} tasks */
  #taskLine(name, tasks) {
    // There can be several, for a light election during a partition.
    const elected = tasks.filter(({ task, state }) => task === name && state in TASK_STATES);
    const text = elected.map((task) => `${TASK_STATES[task.state]} on ${this.#where([task])}`).join("; ");
    const isHealthy = elected.length > 0 && elected.every(({ state }) => state !== "restarting");
    return h("div", { "data-id": name }, h("code", {}, name), " ", h("span", { class: isHealthy ? null : "warn" }, text || "waiting for an election"));
  }

  /** @param {ErrorShown} error */
  #errorItem(error) {
    const source = error.kind === "start" ? ["start-up"] : [SOURCES[error.kind] ?? "", named(error.source)];
    const where = error.node || error.worker ? ` · ${this.#where([error])}` : "";
    const traceback = h("pre", { class: "value code", tabindex: 0 }, error.traceback);
    return h(
      "li",
      { "data-id": error.id },
      h("p", {}, h("strong", {}, named(error.name)), " · ", ...source),
      h("span", { class: "reason", dir: "auto" }, error.message),
      h("small", {}, error.count > 1 && `${count(error.count)} times, most recently `, since(error.at_ms), where),
      error.traceback && h("details", {}, h("summary", {}, "Traceback"), traceback),
    );
  }
}
