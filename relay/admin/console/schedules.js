/** The list of schedules, which is reached from the Queues page. */

/**
 * @import {ScheduleShown} from "./operations.js"
 * @import {Listed} from "./list.js"
 */

import { ask } from "./api.js";
import { Detail, Split } from "./detail.js";
import { h, named } from "./dom.js";
import { dateAndTime, duration } from "./format.js";
import { nodeColumn, where } from "./nodes.js";

/** @param {ScheduleShown} schedule */
const countdown = ({ run_at_ms }) => (run_at_ms ? `in ${duration(run_at_ms - Date.now())}` : "never");

/** @param {ScheduleShown} schedule */
const queueLink = ({ queue }) => h("a", { href: `#/queues/${encodeURIComponent(queue)}` }, named(queue));

/** @type {Listed<ScheduleShown>} */
const KIND = {
  path: "schedules",
  title: "Schedules",
  one: "schedule",
  order: "by name",
  empty: "No schedules are configured.",
  settings: "schedules",
  read: async ({ search }, limit, after) => {
    const page = await ask("schedule.list", { search, limit, after });
    return { rows: page.schedules, next: page.next, from: page };
  },
  id: (row) => row.schedule,
  columns: [
    { name: "schedule", title: "Schedule", order: (row) => row.schedule, cell: (row) => named(row.schedule) },
    { name: "queue", title: "Queue", kind: "wide", order: (row) => row.queue, cell: (row) => named(row.queue) },
    { name: "cron", title: "Cron", kind: "wide", order: (row) => row.cron, cell: (row) => h("code", {}, row.cron) },
    { name: "timezone", title: "Time zone", kind: "wide", order: (row) => row.timezone, cell: (row) => row.timezone },
    { ...nodeColumn(), kind: "extra node" },
    { name: "next", title: "Next run", kind: "time", order: (row) => row.run_at_ms, cell: countdown },
  ],
  filters: [],
};

/** @extends {Detail<ScheduleShown>} */
class ScheduleDetail extends Detail {
  async load() {
    const page = await ask("schedule.list", { search: this.id, limit: 1000 });
    const schedule = page.schedules.find((row) => row.schedule === this.id);
    if (this.closed) return;
    if (!schedule) throw new Error("There is no such schedule in the configuration.");
    this.show([
      ["Next run", h("span", {}, countdown(schedule), schedule.run_at_ms > 0 && h("small", {}, dateAndTime(schedule.run_at_ms)))],
      ["Queue", queueLink(schedule)],
      ["Cron", h("code", {}, schedule.cron)],
      ["Time zone", schedule.timezone],
      ["Nodes", where(schedule) || null],
    ], page);
  }
}

/** @param {string} id @param {URLSearchParams} state */
export const schedules = (id, state) => new Split(KIND, ScheduleDetail, id, state);
