// node positions.mjs MODULES WS_URL: checks that position() counts only handled events. Prints "ok" or the failure.

import assert from "node:assert/strict";

const [modules, url] = process.argv.slice(2);
const { connect } = await import(`${modules}/relay.js`);

const until = async (what, is) => {
  for (let tries = 0; !is(); tries += 1) {
    assert.ok(tries < 2000, what);
    await new Promise((resolve) => setTimeout(resolve, 5));
  }
};

const writer = await connect(url, { user: "ann" });
const reader = await connect(url, { user: "bob" });
const troubles = [];
reader.addEventListener("trouble", ({ detail }) => troubles.push(detail.error.message));
console.error = () => {}; // errors from callbacks are also logged to the console

// One callback blocks on the third event until it is released, one throws, and one handles everything immediately.
let go;
const held = new Promise((resolve) => (go = resolve));
const quick = [];
const inside = [];
await reader.subscribe("lobby", async ({ value }) => value === 2 && (await held));
await reader.subscribe("lobby", ({ value }) => {
  if (value === 1) throw new Error("no");
});
await reader.subscribe("lobby", (event) => {
  quick.push(event.value);
  inside.push(reader.position("lobby").offset);
});
for (let number = 0; number < 5; number += 1) await writer.publish("lobby", number);
await until("all callbacks are called", () => quick.length === 5);
assert.deepEqual(troubles, ["no"]);
assert.equal(inside[0], 0);
const place = reader.position("lobby");
assert.equal(place.offset, 2);

// A client that resumes from this position receives the events that were not handled.
const later = await connect(url, { user: "eve" });
const seen = [];
await later.subscribe("lobby", ({ value }) => { seen.push(value); }, { since: place });
await until("what was not handled comes", () => seen.length === 3);
assert.deepEqual(seen, [2, 3, 4]);
go();
await until("it is handled", () => reader.position("lobby").offset === 5);
for (const client of [writer, reader, later]) client.close();
console.log("ok");
