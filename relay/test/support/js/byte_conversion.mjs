// node byte_conversion.mjs FORM_MODULE SIZE: encodes and decodes a message with SIZE bytes. Prints how many functions
// and blocks of the module have run, so that a callback or a loop for each byte or chunk shows.

import assert from "node:assert/strict";
import { Session } from "node:inspector/promises";

const [url, size] = process.argv.slice(2);
const inspector = new Session();
inspector.connect();
await inspector.post("Profiler.enable");
await inspector.post("Profiler.startPreciseCoverage", { callCount: true, detailed: true });

const { bodyOf, decodeMessage, encodeMessage, valueOf } = await import(url);
const bytes = new Uint8Array(Number(size)).map((_, index) => index);
for (const value of [bytes, bytes.buffer]) {
  const text = encodeMessage({ kind: "push", ...bodyOf(value) });
  assert.deepEqual(valueOf(decodeMessage(text)), bytes);
}

const { result } = await inspector.post("Profiler.takePreciseCoverage");
const { functions } = result.find((script) => script.url === url);
const blocks = functions.flatMap(({ ranges }) => ranges);
console.log(String(blocks.reduce((sum, { count }) => sum + count, 0)));
