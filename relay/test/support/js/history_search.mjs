// node history_search.mjs MODULES WS_URL: fills the history of "log", and checks that a search by tags is bounded.
// Prints "ok" or the failure.

import assert from "node:assert/strict";

const [modules, url] = process.argv.slice(2);
const { connect, ErrorCode } = await import(`${modules}/relay.js`);

const ann = await connect(url, { user: "ann" });
const tags = { level: "error" };
for (let thousand = 0; thousand < 104; thousand++) {
  for (let count = 1; count < 1000; count++) await ann.publish("log", 0, { ack: false });
  await ann.publish("log", 0, thousand === 51 ? { tags } : {});
}

async function offsets(options) {
  return (await ann.history("log", { tags, ...options })).events.map(({ offset }) => offset);
}

for (const backwards of [false, true]) {
  await assert.rejects(offsets({ backwards }), { code: ErrorCode.LIMIT });
  assert.deepEqual(await offsets({ backwards, after: 4000 }), [52_000]);
}

await ann.close();
console.log("ok");
