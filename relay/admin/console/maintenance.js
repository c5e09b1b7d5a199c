/** The Maintenance page: draining, listeners and log levels. Changes last until the node stops. */

/** @import {DrainShown, ListenerState, LoggerShown, LoggersShown} from "./operations.js" */

import { action, confirm, send, submitting } from "./actions.js";
import { ask } from "./api.js";
import { h, update } from "./dom.js";
import { Draft } from "./drafts.js";
import { address, count, dateAndTime, several, timeOfDay } from "./format.js";
import { chooser, describeNode } from "./nodes.js";
import { Polled } from "./reader.js";

const OVER = { "at once": 0, "over 30 seconds": 30, "over 5 minutes": 300, "over an hour": 3600 };
const FOR = { "for 10 minutes": 600, "for an hour": 3600, "until the node stops": 0 };
const LEVELS = /** @type {const} */ (["debug", "info", "warn", "error", "critical"]);
const STATES = { listening: "dot", stopping: "dot away", stopped: "dot away", failed: "dot bad" };

/** @param {string} id @param {Record<string, number>} choices @param {string} label @param {number} [chosen] */
const select = (id, choices, label, chosen = 0) => h("select", { id, "aria-label": label }, ...Object.entries(choices).map(([text, value], number) => h("option", { value, selected: number === chosen }, text)));

export class Maintenance extends Polled {
  /** @param {URLSearchParams} state */
  constructor(state) {
    super("Maintenance", 1000);
    this.state = state;
    this.tools.append(chooser(state, "", false));
    this.over = select("drain-over", OVER, "Drain duration", 1);
    this.to = h("input", { id: "drain-to", placeholder: "wss://other-node.example", autocomplete: "off", spellcheck: "false", dir: "ltr" });
    this.clients = h("div", { class: "progress", role: "status" });
    this.drain = h("form", { class: "form", submit: submitting(() => this.#drain()) }, h("label", { for: "drain-over" }, "Ask clients to reconnect elsewhere"), this.over,
      h("label", { for: "drain-to" }, "Preferred address ", h("small", {}, "optional")), this.to, h("div", { class: "actions" }, action("Drain …", null, { needs: "admin" })));
    this.cancel = h("div", { class: "actions", hidden: true }, action("Accept clients again", () => this.#acceptClients(), { needs: "admin" }));
    this.listeners = h("tbody");
    this.name = h("input", { id: "listener-name", autocomplete: "off", spellcheck: "false", required: true, maxlength: 255 });
    this.settings = h("textarea", { id: "listener-settings", rows: 4, spellcheck: "false", class: "code", dir: "ltr", required: true }, "address: tcp:9000:interface=127.0.0.1\nprotocols: [relay, websocket]");
    this.loggers = h("tbody");
    this.names = h("datalist", { id: "logger-names" });
    this.logger = h("input", { id: "logger", list: "logger-names", placeholder: "relay.core, or empty for the default", autocomplete: "off", spellcheck: "false", dir: "ltr" });
    this.level = h("select", { "aria-label": "Level" }, ...LEVELS.map((each) => h("option", {}, each)));
    this.for = select("logger-for", FOR, "Duration");
    new Draft("maintenance").bind(this.over, this.to, this.name, this.settings, this.logger, this.level, this.for);
    this.element.append(h("div", { class: "cards low" },
      h("section", { class: "card" }, h("h2", {}, "Drain clients"), this.clients, this.drain, this.cancel),
      h("section", { class: "card" }, h("h2", {}, "Log levels"), table(["Logger", "Level", "Until", ""], this.loggers), this.names,
        h("form", { class: "form", submit: submitting(() => this.#write()) }, h("label", { for: "logger" }, "Change a logger's level"), this.logger, h("div", { class: "actions" }, this.level, this.for, action("Set", null, { needs: "admin" }))))),
    h("section", { class: "card more" }, h("h2", {}, "Listeners"), table(["Name", "Protocols", "Connections", ""], this.listeners),
      h("details", {}, h("summary", {}, "Start a new listener"), h("form", { class: "form", submit: submitting(() => this.#start(this.name.value.trim(), this.settings.value)) },
        h("label", { for: "listener-name" }, "Name"), this.name, h("label", { for: "listener-settings" }, "Settings ", h("small", {}, "same format as an entry of listeners in the configuration")), this.settings, h("div", { class: "actions" }, action("Start", null, { needs: "admin" }))))));
    void this.read();
  }

  /** The selected node, or '' for this one. */
  get node() {
    return this.state.get("node") ?? "";
  }

  async load() {
    const at = this.node;
    const [drain, node, { listeners }, loggers] = await Promise.all([ask("drain.show", { node: at }), ask("node.show", { node: at }), ask("listener.list", { node: at }), ask("logger.list", { node: at })]);
    if (this.closed) return;
    update(this.under, `Changes to ${describeNode(at)} last until it stops. They do not modify the configuration file.`);
    this.drain.hidden = drain.state !== "open";
    this.cancel.hidden = drain.state === "open";
    this.connected = node.connections;
    update(this.clients, ...progress(drain, node.connections));
    update(this.listeners, ...listeners.map((each) => this.#listener(each)));
    this.#levels(loggers);
  }

  /** @param {LoggersShown} found */
  #levels({ loggers, names }) {
    update(this.loggers, ...loggers.map((each) => this.#logger(each)));
    update(this.names, ...names.map((each) => h("option", { value: each })));
  }

  async #drain() {
    const over = this.over.selectedOptions[0].text;
    await confirm(`Drain ${describeNode(this.node)}?`, [
      `${several(this.connected ?? 0, "client is", "clients are")} asked to connect elsewhere, ${over}. Clients that resume their session lose no messages.`,
      "New clients are rejected, and /readyz returns 503, so that load balancers choose other nodes.", "The node and its HTTP API keep running."], "Drain", { node: this.node, realm: "*" });
    await send("drain.start", { node: this.node, over_s: Number(this.over.value), to: this.to.value.trim() });
    return `The drain of ${describeNode(this.node)} has started.`;
  }

  async #acceptClients() {
    await send("drain.cancel", { node: this.node });
    return `Clients are accepted again on ${describeNode(this.node)}.`;
  }

  /** @param {ListenerState} each */
  #listener(each) {
    const runs = each.state === "listening";
    return h("tr", { "data-id": each.listener }, h("td", {}, h("span", { class: STATES[each.state], title: each.state }), address(each.listener), each.listener !== each.address && h("small", {}, address(each.address), each.port && !each.address.includes(String(each.port)) ? ` (port ${each.port})` : ""),
      each.error && h("small", { class: "bad" }, each.error), h("small", {}, [!runs && each.state, each.started_by === "operator" && "started manually"].filter(Boolean).join(" · "))),
    h("td", {}, each.protocols.join(", ")), h("td", { class: "number" }, count(each.connections)),
    h("td", { class: "number" }, runs ? action("Stop …", () => this.#stop(each), { needs: "admin" })
      : action("Start", () => this.#start(each.listener), { needs: "admin" })));
  }

  /** @param {ListenerState} each */
  async #stop(each) {
    const mine = !this.node && new RegExp(`:${each.port}$`).test(location.host);
    await confirm(`Stop ${each.listener}?`, [
      each.connections ? `${several(each.connections, "connection")} will close within a few seconds; clients are asked to use another address.` : "It has no connections.",
      "It accepts no connections until you start it again or restart the node.", mine && "This console uses this listener. You will need another address to reach the console again."], "Stop", { node: this.node, realm: "*" });
    await send("listener.stop", { node: this.node, listener: each.listener });
    return `${each.listener} is stopped.`;
  }

  /** @param {string} listener @param {string} [settings] */
  async #start(listener, settings) {
    const { port } = await send("listener.start", { node: this.node, listener, settings });
    return `${listener} is listening${port ? ` on port ${port}` : ""}.`;
  }

  async #write() {
    const logger = this.logger.value.trim();
    const level = /** @type {typeof LEVELS[number]} */ (this.level.value);
    await send("logger.set", { node: this.node, logger, level, for_s: Number(this.for.value) });
    return `${logger || "Default level"}: ${level} and above.`;
  }

  /** @param {string} logger */
  async #reset(logger) {
    await send("logger.reset", { node: this.node, logger });
    return "Configured level restored.";
  }

  /** @param {LoggerShown} each */
  #logger(each) {
    const changed = each.level !== each.configured || each.until_at_ms > 0;
    return h("tr", { "data-id": each.logger }, h("td", {}, each.logger ? h("code", {}, each.logger) : "(default)"), h("td", {}, each.level, changed && each.configured && h("small", {}, `configured: ${each.configured}`)),
      h("td", {}, each.until_at_ms ? h("time", { title: dateAndTime(each.until_at_ms) }, timeOfDay(each.until_at_ms)) : ""),
      h("td", { class: "number" }, changed && action("Reset", () => this.#reset(each.logger), { needs: "admin" })));
  }
}

/** @param {string[]} titles @param {HTMLElement} body */
const table = (titles, body) => h("table", { class: "small" }, h("thead", {}, h("tr", {}, ...titles.map((each) => h("th", { scope: "col", class: each === "Connections" ? "number" : "" }, each || h("span", { class: "unseen" }, "Actions"))))), body);

/** @param {DrainShown} drain @param {number} connected */
function progress(drain, connected) {
  if (drain.state === "open") return [h("p", { class: "about" }, `${several(connected, "client")} connected. Drain the node before maintenance to move them to other nodes gradually.`)];
  const gone = Math.max(0, drain.total - drain.left);
  return [h("p", {}, h("strong", {}, drain.state === "drained" ? "All clients have left." : `${count(gone)} of ${several(drain.total, "client")} have left`),
    drain.state === "draining" && ` · finishing at ${timeOfDay(drain.until_at_ms, true)}`),
  h("progress", { max: drain.total || 1, value: drain.total ? gone : 1, "aria-label": "Clients that have left" }),
  h("p", { class: "about" }, drain.state === "drained" ? "You can stop the node now, or accept clients again." : "New clients are sent to other nodes.",
    drain.waiting > 0 && ` ${several(drain.waiting, "disconnected session")} can still be resumed.`)];
}
