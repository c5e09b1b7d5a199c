/** Last values (retained messages): their list, which is reached from the Channels page, and a channel's own. */

/**
 * @import {RetainedShown} from "./operations.js"
 * @import {Listed} from "./list.js"
 */

import { action, confirm, send } from "./actions.js";
import { ask } from "./api.js";
import { toWritten } from "./body.js";
import { h, named } from "./dom.js";
import { bytes, dateAndTime, since } from "./format.js";
import { chooser } from "./nodes.js";
import { line, whole } from "./value.js";

const PREVIEW_CHARS = 200;
const RESTRICTED = "Only for certain receivers.";

/** @param {RetainedShown} value */
const preview = (value) => (value.restricted ? RESTRICTED : line(value).slice(0, PREVIEW_CHARS));

/** @param {RetainedShown} value */
const exported = (value) => (value.restricted ? RESTRICTED : value.text ?? toWritten(value).value);

/**
 * Describe the list. Nodes that do not share a store may have different values, so one of them can be chosen.
 * @param {URLSearchParams} state
 * @returns {Listed<RetainedShown>}
 */
export const retainedList = (state) => ({
  path: "retained",
  title: "Last values",
  one: "last value",
  order: "by channel",
  empty: "No channel has a last value (retained message).",
  read: async ({ search }, limit, after) => {
    const page = await ask("retained.list", { search, limit, after, node: state.get("node") ?? "" });
    return { rows: page.values, next: page.next, from: {} };
  },
  id: (row) => row.channel,
  columns: [
    { name: "channel", title: "Channel", order: (row) => row.channel, cell: (row) => named(row.channel) },
    { name: "value", title: "Value", kind: "preview", order: preview, exported, cell: (row) => h("span", { class: "line", dir: "auto" }, preview(row)) },
    { name: "size", title: "Size", kind: "number extra", order: (row) => row.size, cell: (row) => bytes(row.size) },
    { name: "at", title: "Published", kind: "time wide", order: (row) => row.at_ms, cell: (row) => since(row.at_ms) },
  ],
  filters: [],
  tools: [chooser(state, "", false)],
});

/** Render a channel's last value for its detail panel. @param {RetainedShown} value */
export function retainedSection(value) {
  const remove = async () => {
    const consequences = ["New subscribers no longer receive it.", "Current subscribers receive an empty message."];
    await confirm(`Delete the last value of ${value.channel}?`, consequences, "Delete", { node: value.node || undefined });
    const { deleted } = await send("retained.delete", { channel: value.channel, node: value.node });
    return deleted ? "Last value deleted." : "The channel no longer has a last value.";
  };
  const facts = [
    `published ${dateAndTime(value.at_ms)}`,
    value.user && `by ${value.user}`,
    value.expires_ms && `expires ${dateAndTime(value.expires_ms)}`,
  ];
  return [
    h("h3", {}, "Last value"),
    value.restricted ? h("p", { class: "about" }, RESTRICTED) : whole(value),
    h("p", { class: "about" }, facts.filter(Boolean).join(" · ")),
    h("div", { class: "actions" }, action("Delete last value …", remove, { bad: true })),
  ];
}
