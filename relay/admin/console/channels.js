/** The Channels page: the list, and a channel's last value, presence, history and publish form. */

/**
 * @import {ChannelShown, HistoryPage, MessageShown} from "./operations.js"
 * @import {List, Listed} from "./list.js"
 */

import { action, confirm, onAllNodes, send, submitting } from "./actions.js";
import { ask } from "./api.js";
import { Chart, last, latestRate, SAMPLES, spark, SPARK, STEP_MS } from "./chart.js";
import { Detail, Split } from "./detail.js";
import { h, named } from "./dom.js";
import { Draft } from "./drafts.js";
import { BodyEditor } from "./editor.js";
import { count, rate, several } from "./format.js";
import { retainedList, retainedSection } from "./retained.js";
import { heading, line, whole } from "./value.js";

const PAGE = 20;
const MESSAGES_MAX = 2000;
const MEMBERS_SHOWN = 100;
const PATTERN = /(^|\.)\*\*?(\.|$)/;

/** @type {Listed<ChannelShown>} */
const KIND = {
  path: "channels", title: "Channels", one: "channel", order: "by name", empty: "No channel has subscribers, a history, a last value or recent publications.",
  read: async ({ search, order }, limit, after) => {
    const page = await ask("channel.list", { search, order: order === "members" || order === "rate" ? order : "name", stored: true, samples: SPARK, limit, after });
    return { rows: page.channels, next: page.next, from: page };
  },
  find: async (term) => (await ask("channel.list", { pattern: term, stored: true, samples: SPARK, limit: 1000 }).catch(() => ({ channels: [] }))).channels,
  other: (term) => `Open “${term}” anyway`,
  id: (each) => each.channel,
  columns: [
    { name: "channel", title: "Channel", order: (each) => each.channel, cell: (each) => named(each.channel) },
    { name: "members", title: "Subscribers", kind: "number", largest: "members", order: (each) => each.members, cell: (each) => h("span", { class: each.members ? "" : "none" }, count(each.members)) },
    { name: "stored", title: "Stored", kind: "number", order: (each) => each.stored, cell: (each) => (each.stored ? count(each.stored) : named("")) },
    { name: "rate", title: "Msg/s", kind: "number", largest: "rate", order: (each) => last(each.rates), cell: (each) => latestRate(PATTERN.test(each.channel) ? [] : each.rates) },
    { name: "trend", title: "Last 2 min", kind: "number wide", order: (each) => each.rates.reduce((sum, one) => sum + (one * STEP_MS) / 1000, 0), cell: (each) => !PATTERN.test(each.channel) && spark(each.rates) },
  ],
  filters: [],
  tools: [h("a", { class: "button", href: "#/retained" }, "Last values")],
};

/** @param {string} id @param {URLSearchParams} state */
export const channels = (id, state) => new Split(KIND, ChannelDetail, id, state);

/** @param {string} id @param {URLSearchParams} state */
export const retained = (id, state) => new Split(retainedList(state), ChannelDetail, id, state);

/**
 * @template Row
 * @extends {Detail<Row>}
 */
class ChannelDetail extends Detail {
  /** @param {string} id @param {List<Row>} list */
  constructor(id, list) {
    super(id, list);
    this.pattern = PATTERN.test(id);
    /** @type {readonly MessageShown[]} the newest first */
    this.messages = [];
    /** The epoch of the history in which the user has asked for older messages. */
    this.browsedEpoch = "";
    this.retained = h("div", { class: "retained" });
    this.members = h("div");
    this.history = h("div");
    const encoded = encodeURIComponent(id);
    this.actions.append(
      h("a", { class: "button", href: `#/try?what=subscribe&name=${encoded}` }, "Watch"),
      h("a", { class: "button", href: `#/trace?channel=${encoded}` }, "Trace"),
      action("Subscribe a user …", () => this.join()),
    );
    this.chart = new Chart({ title: "Publications", about: "counted while the console is in use", unit: "/s", write: rate, least: 1, place: "inset", lines: [{ name: "published", now: last }] });
    if (!this.pattern) this.body.append(this.retained, this.chart.element, this.#publisher());
  }

  #publisher() {
    const editor = new BodyEditor("say", { format: "auto", value: "" });
    editor.area.rows = 2;
    editor.area.placeholder = "Message";
    editor.area.ariaLabel = `Message to ${this.id}`;
    const draft = new Draft("publish", this.id).bind(editor.area, editor.format);
    const publish = async () => {
      const typed = editor.area.value;
      const reply = await send("publish", { channel: this.id, ...editor.content() });
      if (editor.area.value === typed) {
        editor.clear();
        draft.discard();
      }
      if (reply.repeated) return "The earlier attempt had published it.";
      return onAllNodes(reply, reply.offset ? `Published at offset ${reply.offset}.` : `Published to ${several(reply.reached, "session")}.`);
    };
    return h("form", { class: "say", submit: submitting(publish) }, editor.element, action("Publish", null, { needs: "publish" }));
  }

  async load() {
    const seen = await ask("channel.show", { channel: this.id });
    const [listed, page, members] = await Promise.all([
      this.pattern ? undefined : ask("channel.list", { pattern: this.id, stored: true, samples: SAMPLES }),
      seen.history ? ask("channel.history", { channel: this.id, backwards: true, limit: PAGE }) : undefined,
      seen.presence && seen.members ? ask("channel.presence", { channel: this.id }) : undefined,
    ]);
    if (this.closed) return;
    this.chart.show([listed?.channels[0]?.rates ?? []], STEP_MS, Date.now(), SAMPLES);
    this.show([
      ["Subscribers", count(seen.members)],
      ["History", this.pattern ? "stored per channel" : page ? (page.last ? `${count(storedIn(page))} stored, up to offset ${count(page.last)}` : "enabled, empty") : "disabled"],
    ], seen);
    this.part(this.retained, seen.retained.flatMap(retainedSection));
    this.part(this.members, (members?.members.length ? [
      h("h3", {}, members.count > MEMBERS_SHOWN ? `Presence, ${MEMBERS_SHOWN} of ${count(members.count)}` : "Presence"),
      h("p", { class: "names" }, ...members.members.slice(0, MEMBERS_SHOWN).map((each) =>
        h("a", { href: `#/sessions/${encodeURIComponent(each.session)}`, title: each.device, "data-id": each.session }, named(each.user ?? "", "no user"), each.role && h("small", {}, ` ${each.role}`)))),
    ] : []));
    // An expanded message must not scroll away.
    if (page && !(page.messages.length && this.history.querySelector("[open]"))) this.#draw(page);
  }

  /** @param {HistoryPage} page the newest messages */
  #draw(page) {
    const oldest = page.messages.at(-1)?.offset ?? 0;
    const older = page.epoch === this.browsedEpoch ? this.messages.filter(({ offset }) => offset < oldest && offset >= page.first) : [];
    this.messages = [...page.messages, ...older].slice(0, MESSAGES_MAX);
    const before = this.messages.at(-1)?.offset ?? 0;
    const showOlder = async () => {
      const { messages } = await ask("channel.history", { channel: this.id, backwards: true, limit: PAGE, before });
      this.browsedEpoch = page.epoch;
      this.messages = [...this.messages.filter(({ offset }) => offset >= before), ...messages];
      this.#draw(page);
    };
    const items = this.messages.flatMap((each, index) => [gapAbove(each, this.messages[index - 1]), message(each)]);
    this.part(this.history, [
      h("h3", {}, "History"),
      page.stale && h("p", { class: "warn" }, "This node cannot reach the history's leader, so newer messages may be missing."),
      items.length ? h("ol", { class: "said" }, ...items) : h("p", { class: "about" }, "Nothing has been published yet, or the messages have expired."),
      before > page.first && action("Show older", showOlder, { needs: "read", cannot: this.messages.length >= MESSAGES_MAX && "Use relay channel history for more." }),
      items.length > 0 && h("div", { class: "actions" }, action("Clear history …", () => this.#purge(page), { bad: true })),
    ]);
  }

  /** @param {HistoryPage} page */
  async #purge(page) {
    const happens = [`${several(storedIn(page), "stored publication")} will be deleted permanently, and so will the channel's last value.`, "Clients that reconnect are notified that they may have missed messages."];
    await confirm(`Clear the history of ${this.id}?`, happens, "Clear");
    await send("channel.purge", { channel: this.id });
    return "History cleared.";
  }

  async join() {
    const user = await confirm(`Subscribe a user to ${this.id}?`, [
      "All of the user's sessions will receive this channel's messages, without subscribing themselves.",
      "The subscription lasts until you remove it on the user's page, or until the node stops.",
    ], "Subscribe", { wanted: "User", required: true });
    const { changed } = await send("channel.subscribe", { channel: this.id, user });
    return changed ? `${user} is now subscribed to ${this.id}.` : `${user} was already subscribed.`;
  }
}

/** @param {HistoryPage} page */
const storedIn = (page) => page.last - (page.first || 1) + 1;

/** Mark the offsets that the list skips, as it does if many messages arrive at once. @param {MessageShown} older @param {MessageShown} [newer] */
const gapAbove = (older, newer) => newer && newer.offset > older.offset + 1
  && h("li", { class: "warn" }, `Offsets ${count(older.offset + 1)} to ${count(newer.offset - 1)} are not shown.`);

/** @param {MessageShown} each */
const message = (each) => h("li", { "data-id": each.offset }, h("details", {},
  h("summary", {}, heading(each, each.user), h("span", { class: "line", dir: "auto" }, line(each))),
  whole(each)));
