/** The panel that shows a procedure's argument and result, with their fields and constraints, from its OpenAPI schema. */

import { h, put } from "./dom.js";

/** @typedef {Record<string, any>} Schema */
/** @typedef {Record<string, Schema>} Schemas */
/** @typedef {{required?: boolean, content: Record<string, {schema: Schema, example?: unknown}>}} Body */
/**
 * @typedef {object} Operation
 * @property {string} operationId
 * @property {string} [summary]
 * @property {string} [description]
 * @property {Body} [requestBody]
 * @property {Record<string, Body>} responses
 */
/** @typedef {Operation & {"x-relay-stream"?: Schema}} Procedure */
/** @typedef {{schema: Schema, name?: string, note?: string}} Part A field, a position, or a member of a union. */

/** Deeper levels are drawn when the reader opens them, because a type can contain itself. */
const OPEN_LEVELS = 2;
const BYTES = { type: "bytes" };
const CONSTRAINTS = {
  format: "format",
  contentEncoding: "encoding",
  minimum: "≥",
  exclusiveMinimum: ">",
  maximum: "≤",
  exclusiveMaximum: "<",
  multipleOf: "multiple of",
  minLength: "length ≥",
  maxLength: "length ≤",
  pattern: "matches",
  minItems: "items ≥",
  maxItems: "items ≤",
  minProperties: "keys ≥",
  maxProperties: "keys ≤",
};

export class Signature {
  /** @type {Procedure | undefined} */
  #procedure;
  /** @type {Schemas} */
  #schemas = {};

  /** @param {"card" | "section"} layout A card has a title. A section goes below one, and has the summary instead. */
  constructor(layout) {
    this.isCard = layout === "card";
    this.element = h("section", { class: this.isCard ? "card signature" : "signature", hidden: true });
  }

  /** Show a procedure, or hide the panel. @param {Procedure | undefined} procedure @param {Schemas} schemas */
  show(procedure, schemas) {
    if (procedure === this.#procedure) return; // Typing in the form must not close what the reader has opened.
    this.#procedure = procedure;
    this.#schemas = schemas;
    this.element.hidden = !procedure;
    if (!procedure) return;

    const request = procedure.requestBody;
    const argument = request && {
      schema: request.content["application/json"]?.schema ?? BYTES,
      note: request.required ? "required" : "optional",
    };
    const stream = procedure["x-relay-stream"];
    const result = stream ?? procedure.responses[200].content["application/json"].schema.properties.body ?? BYTES;
    put(
      this.element,
      this.isCard ? h("h2", {}, procedure.operationId) : procedure.summary && h("p", {}, procedure.summary),
      procedure.description && h("p", { class: "about" }, procedure.description),
      h(
        "div",
        { class: "cards low" },
        this.#drawColumn("Argument", argument),
        this.#drawColumn(stream ? "Each value of the stream" : "Result", { schema: result }),
      ),
    );
  }

  /** @param {string} title @param {Part | undefined} part */
  #drawColumn(title, part) {
    return h("div", {}, h("h3", {}, title), part ? this.#drawPart(part, 0) : h("p", { class: "about" }, "None"));
  }

  /** @param {Part} part @param {number} level @returns {HTMLElement} */
  #drawPart({ schema, name, note }, level) {
    const notes = [note, ...this.#constraintsOf(schema)].filter(Boolean).join(", ");
    const line = [
      name !== undefined && h("code", { class: "field" }, name),
      " ",
      h("code", { class: "type" }, typeName(schema)),
      " ",
      notes && h("small", { class: "about" }, notes),
    ];
    const { description } = this.#resolve(schema);
    const about = description && h("p", { class: "about" }, description);
    const parts = this.#partsOf(schema);
    if (!parts.length) return h("div", {}, ...line, about);

    const list = h("ul");
    const fill = () => {
      if (!list.hasChildNodes()) put(list, ...parts.map((part) => h("li", {}, this.#drawPart(part, level + 1))));
    };
    const open = level < OPEN_LEVELS;
    if (open) fill();
    return h("details", { open, toggle: fill }, h("summary", {}, ...line), about, list);
  }

  /** Follow a reference, and look through an optional type. @param {Schema} schema @returns {Schema} */
  #resolve(schema) {
    const members = membersOf(schema).filter((member) => member.type !== "null");
    const inner = members.length === 1 ? members[0] : schema;
    const target = inner.$ref ? this.#schemas[nameIn(inner.$ref)] : {};
    return { ...schema, anyOf: undefined, oneOf: undefined, ...target, ...inner };
  }

  /** @param {Schema} schema @returns {Part[]} */
  #partsOf(schema) {
    const resolved = this.#resolve(schema);
    if (resolved.properties) {
      return Object.entries(resolved.properties).map(([name, field]) => {
        return { name, schema: field, note: resolved.required?.includes(name) ? "required" : "optional" };
      });
    }
    /** @type {Schema[]} */
    const positions = resolved.prefixItems ?? [];
    if (positions.length) return positions.map((item, index) => ({ name: `[${index}]`, schema: item }));

    const item = itemOf(resolved);
    if (item?.$ref && !schema.$ref && this.#resolve(item).properties) return this.#partsOf(item);
    const inner = item ? [item] : membersOf(resolved);
    // The name of an unnamed type, such as "array of string", may already say everything.
    const saysMore = resolved.$ref || inner.some((each) => this.#hasDetails(each));
    return saysMore ? inner.map((each) => ({ schema: each, note: item ? "each item" : undefined })) : [];
  }

  /** @param {Schema} schema @returns {boolean} */
  #hasDetails(schema) {
    return Boolean(schema.$ref || this.#constraintsOf(schema).length || this.#partsOf(schema).length);
  }

  /** @param {Schema} schema @returns {string[]} */
  #constraintsOf(schema) {
    const resolved = this.#resolve(schema);
    const present = Object.entries(CONSTRAINTS).filter(([keyword]) => keyword in resolved);
    const constraints = present.map(([keyword, label]) => `${label} ${resolved[keyword]}`);
    if (resolved.$ref && resolved.enum) constraints.push(`one of ${typeName({ enum: resolved.enum })}`);
    if (resolved.uniqueItems) constraints.push("unique items");
    if (resolved.additionalProperties === false) constraints.push("no other fields");
    if (resolved.deprecated) constraints.push("deprecated");
    return constraints;
  }
}

/** @param {Schema} schema @returns {string} */
function typeName(schema) {
  if (schema.$ref) return nameIn(schema.$ref);
  /** @type {unknown[] | undefined} */
  const values = "const" in schema ? [schema.const] : schema.enum;
  if (values) return values.map((value) => JSON.stringify(value)).join(" | ");
  if (membersOf(schema).length) return membersOf(schema).map(typeName).join(" | ");

  const item = itemOf(schema);
  if (!item) return String(schema.type ?? "any");
  const itemName = typeName(item);
  return `${schema.type === "array" ? "array" : "map"} of ${itemName.includes(" | ") ? `(${itemName})` : itemName}`;
}

/** @param {string} reference */
function nameIn(reference) {
  return reference.slice(reference.lastIndexOf("/") + 1);
}

/** @param {Schema} schema @returns {Schema[]} */
function membersOf(schema) {
  return schema.anyOf ?? schema.oneOf ?? [];
}

/** Return the schema of an array's items or a map's values. @param {Schema} schema @returns {Schema | undefined} */
function itemOf(schema) {
  const item = schema.items ?? schema.additionalProperties;
  return typeof item === "object" ? item : undefined;
}
