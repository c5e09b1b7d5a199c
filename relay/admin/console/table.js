/** A plain table without sorting or details, for pages that show several lists. */

import { h } from "./dom.js";

/**
 * @template Row
 * @typedef {[string, string, (row: Row) => import("./dom.js").Child]} Column the title, CSS classes and cell renderer
 */

/**
 * @template Row
 * @param {string} part
 * @param {readonly Row[]} rows
 * @param {(Column<Row> | false)[]} wanted
 * @param {(row: Row) => string} id
 */
export function table(part, rows, wanted, id) {
  const columns = wanted.filter((column) => column !== false);
  const headings = columns.map(([title, kind]) => h("th", { scope: "col", class: kind }, h("span", { class: "cell" }, title)));
  /** @param {Row} row */
  const cells = (row) => columns.map(([title, kind, cell], number) =>
    h(number ? "td" : "th", { class: kind, scope: !number && "row", "data-title": title }, cell(row)));
  return h("div", { class: "card sheet still", "data-id": part, "data-part": part }, h("table", {},
    h("thead", {}, h("tr", {}, ...headings)),
    h("tbody", {}, ...rows.map((row) => h("tr", { "data-id": id(row) }, ...cells(row))))));
}
