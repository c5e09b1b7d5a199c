/** Reads the application's OpenAPI description, and makes up an example argument for each procedure. */

/** @typedef {Record<string, any>} Schema */
/** @typedef {{summary: string, example: string}} Procedure */

/** A type can contain itself, so an example ends at this depth. */
const DEPTH_MAX = 5;
const ITEMS_MAX = 10;
const LENGTH_MAX = 100;
/** @type {Record<string, string>} */
const FORMATS = {
  "date-time": "2030-01-31T12:00:00Z", date: "2030-01-31", time: "12:00:00", duration: "PT1M", decimal: "1.5",
  uuid: "3fa85f64-5717-4562-b3fc-2c963f66afa6", email: "ann@example.com", uri: globalThis.location?.origin,
};

/** Return the described procedures by name. An example is JSON, or empty if there is no JSON argument. @param {Schema} document */
export function proceduresOf(document) {
  /** @type {Map<string, Procedure>} */
  const procedures = new Map();
  for (const { post } of Object.values(document.paths)) {
    const schema = post.requestBody?.content["application/json"]?.schema;
    const example = schema ? JSON.stringify(exampleOf(schema, document.components.schemas, 0), null, 2) : "";
    procedures.set(post.operationId, { summary: post.summary ?? "", example });
  }
  return procedures;
}

/**
 * @param {Schema} schema
 * @param {Record<string, Schema>} definitions
 * @param {number} depth
 * @returns {unknown}
 */
function exampleOf(schema, definitions, depth) {
  const given = schema.examples ?? schema.enum ?? ("const" in schema ? [schema.const] : []);
  if (given.length) return given[0];
  if (depth > 2 * DEPTH_MAX) return null;
  const inner = (/** @type {Schema} */ each) => exampleOf(each, definitions, depth + 1);
  if (schema.$ref) return inner(definitions[schema.$ref.split("/").pop()]);

  /** @type {Schema[] | undefined} */
  const choices = schema.anyOf ?? schema.oneOf;
  const isDeep = depth >= DEPTH_MAX;
  if (choices) return inner(choices.find((each) => (each.type === "null") === isDeep) ?? choices[0]);

  switch (schema.type) {
    case "object": {
      const fields = Object.entries(schema.properties ?? {}).filter(([name]) => !isDeep || schema.required?.includes(name));
      return Object.fromEntries(fields.map(([name, field]) => [name, inner(field)]));
    }
    case "array": {
      if (schema.prefixItems) return schema.prefixItems.map(inner);
      const length = Math.min(schema.minItems ?? (isDeep ? 0 : 1), ITEMS_MAX);
      return Array(length).fill(length && inner(schema.items ?? {}));
    }
    case "integer":
    case "number":
      return numberWithin(schema);
    case "boolean":
      return false;
    case "string":
      return FORMATS[schema.format] ?? "text".padEnd(Math.min(schema.minLength ?? 0, LENGTH_MAX), "t").slice(0, schema.maxLength);
    default:
      return null;
  }
}

/** Return the number closest to 1 that is within the schema's limits. @param {Schema} schema */
function numberWithin({ minimum, maximum, exclusiveMinimum = -Infinity, exclusiveMaximum = Infinity }) {
  const low = minimum ?? exclusiveMinimum + 1;
  const high = maximum ?? exclusiveMaximum - 1;
  if (low > high) return ((minimum ?? exclusiveMinimum) + (maximum ?? exclusiveMaximum)) / 2;
  return Math.min(Math.max(1, low), high);
}
