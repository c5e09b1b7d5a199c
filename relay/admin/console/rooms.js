/** The Rooms page: the running game rooms. */

/** @import {RoomSummary} from "./operations.js" */

import { ask } from "./api.js";
import { Detail, Split } from "./detail.js";
import { h, named } from "./dom.js";
import { count, dateAndTime } from "./format.js";
import { members, sourceOf } from "./json.js";
import { nodeColumn, nodeName } from "./nodes.js";

/** @param {RoomSummary} row */
const access = (row) => (row.private ? "private" : "public") + (row.locked ? ", locked" : "");

/** @param {RoomSummary} row */
const occupancy = (row) => count(row.players) + (row.set_aside ? `, set aside (${row.set_aside})` : ` of ${count(row.seats)}`);

/** @type {import("./list.js").Listed<RoomSummary>} */
const KIND = {
  path: "rooms",
  title: "Rooms",
  one: "room",
  order: "by name",
  empty: "No game rooms are running.",
  settings: "rooms",
  read: async ({ search, order }, limit, after) => {
    const page = await ask("room.list", { search, order: order === "players" ? order : "name", limit, after });
    return { rows: page.rooms, next: page.next, from: page };
  },
  id: (row) => row.room,
  columns: [
    { name: "room", title: "Room", order: (row) => row.room, cell: (row) => named(row.room) },
    { name: "access", title: "Access", kind: "wide", order: access, cell: access },
    nodeColumn(),
    { name: "players", title: "Players", kind: "number", largest: "players", order: (row) => row.players, cell: occupancy },
  ],
  filters: [],
};

/** @param {string} id @param {URLSearchParams} state */
export const rooms = (id, state) => new Split(KIND, RoomDetail, id, state);

/** @extends {Detail<RoomSummary>} */
class RoomDetail extends Detail {
  async load() {
    const page = await ask("room.list", { pattern: this.id });
    const [row] = page.rooms;
    if (this.closed) return;
    if (!row) throw new Error(page.missing.length ? "This room is not on any node that answers." : "This room is not running.");

    const properties = members(sourceOf(row.properties)).map(([name, value]) => h("div", {}, `${name}: ${value}`));
    this.show([
      ["Players", occupancy(row)],
      ["Spectators", count(row.spectators)],
      ["Access", access(row)],
      ["Steps per second", String(row.rate)],
      ["Created", dateAndTime(row.created_at_ms)],
      ["Node", nodeName(row.node) || null],
      ["Properties", properties.length ? h("div", {}, ...properties) : "none"],
    ]);
  }
}
