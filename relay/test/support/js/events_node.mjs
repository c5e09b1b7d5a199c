// node events_node.mjs NODE_MODULES URL TICKET: checks /events with an EventSource that gets disconnected. TICKET is a
// client's token. Prints "ok" or the failure.

import assert from "node:assert/strict";
import { createRequire } from "node:module";

const [packages, url, token] = process.argv.slice(2);
const { EventSource } = createRequire(`${packages}/x.js`)("eventsource");
const post = async (path, body, headers = {}) =>
  (await fetch(`${url}api/v1/${path}`, { method: "POST", body: JSON.stringify(body), headers: { "Content-Type": "application/json", ...headers } })).json();
const until = async (what, is) => {
  for (let tries = 0; !is(); tries += 1) {
    assert.ok(tries < 2000, what);
    await new Promise((resolve) => setTimeout(resolve, 5));
  }
};

// EventSource reconnects by itself, and receives the missed publications once and in order.
const got = [];
const source = new EventSource(`${url}events?channel=kept.a&channel=kept.b&channel=news`);
source.onmessage = ({ data }) => { got.push(JSON.parse(data).body); };
await until("open", () => source.readyState === 1);
for (let number = 0; number < 30; number += 1) {
  if (number === 15) await post("session.end", { everybody: true });
  await post(`publish/kept.${number % 2 ? "a" : "b"}`, number);
}
await until("all", () => got.length >= 30);
assert.deepEqual([...got].sort((one, other) => one - other), Array.from({ length: 30 }, (_, number) => number));
for (const rest of [0, 1]) {
  const part = got.filter((each) => each % 2 === rest);
  assert.deepEqual(part, [...part].sort((one, other) => one - other));
}
source.close();

// EventSource cannot send headers, so the page exchanges its token for a ticket. Pushes to the user arrive too.
const { ticket } = await post("ticket", {}, { Authorization: `Bearer ${token}` });
const mine = [];
const own = new EventSource(`${url}events?channel=room.*&ticket=${ticket}`);
own.onmessage = ({ data }) => { mine.push(JSON.parse(data)); };
await until("open with a ticket", () => own.readyState === 1);
await post("publish/room.1", "hi");
await post("push", { name: "note", user: "joe", text: "for you" });
await until("both", () => mine.length === 2);
assert.deepEqual(mine.map(({ channel, push }) => channel ?? push), ["room.1", "note"]);
const used = new EventSource(`${url}events?channel=room.*&ticket=${ticket}`);
await new Promise((resolve) => { used.onerror = resolve; });
await until("closed for good", () => used.readyState === 2);
console.log("ok");
process.exit(0);
