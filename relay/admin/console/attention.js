/** The card that opens the Overview: problems of the nodes, ineffective access settings, overdue jobs, dead letters and bridges that are down or stalled. */

import { ask, clusterStatus, realm } from "./api.js";
import { h, marked, named, update } from "./dom.js";
import { count, duration, heldBack, several, since, withNodeNames } from "./format.js";
import { Reader } from "./reader.js";

const QUEUES_MAX = 5;
const OVERDUE_MS_MIN = 10_000;
/** For how long an error of the application needs attention. */
const ERROR_CURRENT_MS = 15 * 60_000;

/** @param {string} queue @param {string} text @param {string} [query] */
const queueItem = (queue, text, query = "") => h("li", {}, h("a", { href: `#/queues/${encodeURIComponent(queue)}${query}` }, named(queue)), ` ${text}`);

/** @param {import("./operations.js").QueueShown} row */
function backlogItem(row) {
  const state = heldBack(row) || several(row.consumers, "consumer");
  return queueItem(row.queue, `is ${duration(row.overdue_ms)} behind: ${count(row.waiting)} queued, ${state}`);
}

/** @param {import("./operations.js").BridgeShown} row */
function bridgeItem(row) {
  const link = h("a", { href: `#/bridges/${encodeURIComponent(row.bridge)}` }, named(row.bridge));
  const reason = row.state === "stalled" ? `; ${row.outages[0].error}` : "";
  return h("li", {}, "Bridge ", link, ` is ${row.state}, with a backlog of ${count(row.waiting)}${reason}`);
}

/** Fetch the application's latest error, if it has had one. */
async function latestError() {
  const { errors: [error] } = await ask("application.errors", { limit: 1 }).catch((problem) => {
    if (problem.status === 403) return { errors: [] }; // The key is limited to a realm.
    throw problem;
  });
  return error;
}

/** @param {"overdue" | "dead"} order */
async function worstQueues(order) {
  return realm() === "*" ? { queues: [], warning: "Choose one realm to check its queues." } : ask("queue.list", { order, limit: QUEUES_MAX });
}

export class Attention extends Reader {
  constructor() {
    super(5000, "status");
    this.element = h("section", { class: "card attention" });
    void this.read();
  }

  async load() {
    const [{ troubles, views }, overdue, dead, { bridges }, error] = await Promise.all([
      clusterStatus(),
      worstQueues("overdue"),
      worstQueues("dead"),
      ask("bridge.list", {}),
      latestError(),
    ]);
    const accessWarnings = [...new Set(views.flatMap((view) => view.health.access_warnings))];
    const items = [
      ...troubles.map((text) => h("li", { class: "bad" }, withNodeNames(text))),
      ...accessWarnings.map((text) => h("li", {}, ...marked(text))),
      ...bridges.filter((row) => row.state !== "up").map(bridgeItem),
      ...overdue.queues.filter((row) => row.overdue_ms >= OVERDUE_MS_MIN).map(backlogItem),
      ...dead.queues.filter((row) => row.dead).map((row) => queueItem(row.queue, `has ${several(row.dead, "dead letter")}`, "?state=dead")),
    ];
    if (dead.warning) items.push(h("li", {}, dead.warning));
    const errorLine = error && h("p", { class: "about" }, named(error.name), " last raised an error: ", since(error.at_ms), " · ", h("a", { href: "#/application" }, "Recent application errors"));
    const hasCurrentError = error && Date.now() - error.at_ms < ERROR_CURRENT_MS;
    update(this.element, h("h2", {}, items.length || hasCurrentError ? "Needs attention" : "Nothing needs attention"), h("ul", {}, ...items), errorLine);
  }

  /** @param {Error} [error] */
  finish(error) {
    if (error) update(this.element, h("h2", {}, "Status unknown"), error.message);
  }
}
