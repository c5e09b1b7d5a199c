/** The API page: every operation in the OpenAPI document, with its fields and a curl command. */

import { API_URL, CREDENTIALS, inRealm } from "./api.js";
import { h, marked, named, put, searchField, toolbar } from "./dom.js";
import { several } from "./format.js";
import { Polled } from "./reader.js";
import { explainKey, writeSample } from "./samples.js";

/** @typedef {{type?: string, description?: string, default?: unknown, enum?: unknown[], anyOf?: Schema[], $ref?: string, properties?: Record<string, Schema>, required?: string[], minimum?: number}} Schema */
/** @typedef {{summary: string, description: string, tags: string[], requestBody: {content: {"application/json": {schema: Schema, example?: object}}}}} Post */
/** @typedef {{paths: Record<string, {post: Post, get?: object}>, components: {schemas: Record<string, Schema>}}} Document */

const FILE = `${API_URL}openapi.json`;

export class Reference extends Polled {
  /** @param {URLSearchParams} state */
  constructor(state) {
    super("API", 0);
    this.state = state;
    /** @type {Document | undefined} */
    this.document = undefined;
    this.search = searchField("Search operations", state, () => this.draw());
    this.list = h("div", { class: "cards stack" });
    this.tools.append(h("a", { class: "button", href: FILE, download: "relay-openapi.json" }, "OpenAPI document"));
    this.element.append(toolbar(this.search), this.list);
    void this.read();
  }

  async load() {
    if (this.document) return;
    const answer = await fetch(FILE, { credentials: CREDENTIALS });
    if (!answer.ok) throw new Error(`The node responded with ${answer.status}`);
    this.document = await answer.json();
    if (!this.closed) this.draw();
  }

  draw() {
    const { document } = this;
    if (!document) return;
    const part = this.search.value.trim().toLowerCase();
    const rows = Object.entries(document.paths).filter(([path, { post }]) => !path.includes("{") && `${path} ${post.summary}`.toLowerCase().includes(part));
    put(this.under, `${several(rows.length, "operation")}. Each is also available on the command line, and to clients as $admin.NAME. `, ...explainKey("admin", "*"));
    /** @type {Map<string, HTMLElement[]>} */
    const groups = new Map();
    for (const [path, { post, get }] of rows) {
      const group = path.includes(".") ? post.tags[0] : "messages";
      groups.set(group, [...(groups.get(group) ?? []), operation(document, path, post, get !== undefined, rows.length === 1)]);
    }
    put(this.list, ...[...groups].map(([name, each]) => h("section", { class: "card reference" }, h("h2", {}, name), ...each)), !rows.length && h("p", { class: "empty" }, "No matching operations."));
  }
}

/** @param {Document} document @param {string} path @param {Post} post @param {boolean} reads @param {boolean} open */
function operation(document, path, post, reads, open) {
  const { schema, example } = post.requestBody.content["application/json"];
  const { properties = {}, required = [] } = document.components.schemas[schema.$ref?.split("/").at(-1) ?? ""] ?? {};
  const body = example ?? Object.fromEntries(required.map((name) => [name, placeholder(name, properties[name])]));
  const line = writeSample("curl", path.slice(1), JSON.stringify(inRealm(body)));
  return h("details", { open }, h("summary", {}, h("code", {}, path.slice(1)), " ", h("span", { class: "about" }, ...marked(post.summary))),
    h("p", { class: "about" }, ...marked(post.description), reads && " Also accepts GET, with the fields in the query string."),
    h("dl", { class: "settings" }, ...Object.entries(properties).map(([name, each]) => h("div", {},
      h("dt", {}, h("code", {}, name), required.includes(name) && h("small", {}, "required")),
      h("dd", {}, ...marked(each.description ?? ""), h("small", {}, kind(each)))))),
    h("pre", { class: "value code" }, named(line)));
}

/** Return a valid value for a required field. @param {string} name @param {Schema} schema */
function placeholder(name, { type = "", enum: choices, minimum = 1 }) {
  /** @type {Record<string, unknown>} */
  const values = { integer: minimum, number: minimum, array: [name.toUpperCase()], object: {} };
  return choices?.[0] ?? values[type] ?? name.toUpperCase();
}

/** @param {Schema} schema */
function kind(schema) {
  const words = schema.enum ? schema.enum.map((each) => JSON.stringify(each)).join(", ") : schema.type ?? "";
  return schema.default === undefined || schema.default === "" || schema.default === null ? words : `${words}; default: ${JSON.stringify(schema.default)}`;
}
