/** The card on the Try page that subscribes to a channel and lists its events as they arrive. */

/** @import {EventShown} from "./operations.js" */

import { follow } from "./api.js";
import { h, named, pairs, put } from "./dom.js";
import { count, dateAndTime, several, timeOfDay } from "./format.js";
import { line, whole } from "./value.js";

const EVENTS_MAX = 200;
/** The limit on the total size of the listed events, although the newest is always kept. */
const CHARS_MAX = 20_000_000;
const PREVIEW_CHARS_MAX = 300;
/** Events are drawn in batches, so that a busy channel does not freeze the page. */
const DRAW_MS = 100;

/** @typedef {{event: EventShown, size: number, element?: HTMLElement}} Entry */

/** @param {EventShown} event */
function sizeOf({ text = "", data = "", metadata, tags }) {
  return text.length + data.length + JSON.stringify([metadata, tags]).length;
}

/** @param {string} title @param {Record<string, string>} [labels] */
function labelList(title, labels = {}) {
  const entries = Object.entries(labels);
  return entries.length ? [h("h3", {}, title), h("dl", { class: "facts" }, ...pairs(entries))] : [];
}

/** @param {EventShown} event */
function eventItem(event) {
  const { channel, at_ms: atMs = 0, user, offset } = event;
  const heading = h(
    "small",
    {},
    h("time", { title: dateAndTime(atMs) }, timeOfDay(atMs, true)),
    " · ",
    named(channel),
    ...(user ? [" · from ", named(user)] : []),
    offset ? ` · offset ${count(offset)}` : "",
  );
  const preview = h("span", { class: "line", dir: "auto" }, line(event).slice(0, PREVIEW_CHARS_MAX));
  const content = h("div");
  const showContent = () => put(content, whole(event), ...labelList("Metadata", event.metadata), ...labelList("Tags", event.tags));
  return h("li", {}, h("details", { toggle: showContent }, h("summary", {}, heading, preview), content));
}

export class Subscription {
  /** @type {Entry[]} the oldest first */
  #entries = [];
  #size = 0;
  #received = 0;
  #skipped = 0;
  /** @type {AbortController | undefined} */
  #running;
  #isDrawScheduled = false;

  #status = h("p", { role: "status" });
  #totals = h("p", { class: "about" });
  #list = h("ol", { class: "said", "aria-label": "Events, newest first" });
  #stopButton = h("button", { type: "button", click: () => this.stop() }, "Unsubscribe");
  element = h(
    "section",
    { class: "card subscription", hidden: true },
    h("header", {}, h("div", {}, h("h2", {}, "Events"), this.#status, this.#totals), this.#stopButton),
    this.#list,
  );

  /** Subscribe to a channel or pattern, in place of the previous one. @param {string} channel */
  async start(channel) {
    this.stop();
    const running = new AbortController();
    this.#running = running;
    this.#clear();
    this.#say("Subscribing …");
    this.element.hidden = false;
    this.#stopButton.hidden = false;

    let reason = "The node has ended the subscription.";
    try {
      await follow("channel.follow", { channel }, running.signal, (event) => {
        if (event.subscribed) this.#say("Subscribed to ", named(channel), ". You can publish meanwhile.");
        else this.#add(event);
      });
    } catch (error) {
      reason = /** @type {Error} */ (error).message;
    }
    if (running.signal.aborted) return;
    this.stop();
    this.#say(h("span", { class: "reason" }, `Not subscribed: ${reason}`));
  }

  /** End the subscription, and keep its events on display. */
  stop() {
    this.#running?.abort();
    this.#stopButton.hidden = true;
    this.#say("Unsubscribed.");
  }

  /** @param {...import("./dom.js").Child} parts */
  #say(...parts) {
    put(this.#status, ...parts);
  }

  #clear() {
    this.#entries = [];
    this.#size = 0;
    this.#received = 0;
    this.#skipped = 0;
    put(this.#list);
    put(this.#totals);
  }

  /** @param {EventShown} event */
  #add(event) {
    const size = sizeOf(event);
    this.#entries.push({ event, size });
    this.#size += size;
    this.#received += 1;
    this.#skipped += event.skipped ?? 0;
    while (this.#entries.length > EVENTS_MAX || (this.#size > CHARS_MAX && this.#entries.length > 1)) {
      const [oldest] = this.#entries.splice(0, 1);
      this.#size -= oldest.size;
      oldest.element?.remove();
    }
    if (!this.#isDrawScheduled) setTimeout(() => this.#draw(), DRAW_MS);
    this.#isDrawScheduled = true;
  }

  #draw() {
    this.#isDrawScheduled = false;
    for (const entry of this.#entries.filter(({ element }) => !element)) {
      entry.element = eventItem(entry.event);
      this.#list.prepend(entry.element);
    }
    put(
      this.#totals,
      several(this.#received, "event"),
      this.#entries.length < this.#received && `, of which the last ${count(this.#entries.length)} are shown`,
      this.#skipped > 0 && `; ${count(this.#skipped)} more came too fast and were skipped`,
    );
  }
}
