// node fresh.mjs MODULES WS_URL: checks unacknowledged messages, dropping stale messages after a reconnect, and
// server-side subscriptions. Prints "ok" or the failure.

import assert from "node:assert/strict";
import { connect as connectTo, createServer } from "node:net";
import { network, once, until } from "./module_tools.mjs";

const [modules, url] = process.argv.slice(2);
const { connect } = await import(`${modules}/relay.js`);

const ann = await connect(url, { user: "ann", backoffMinMs: 1e9, backoffMaxMs: 1e9 });
const bob = await connect(url, { user: "bob" });

// The server has subscribed ann to the news.
assert.deepEqual(ann.welcome.subscriptions, ["news"]);
const news = once(ann, "unclaimed");
await bob.publish("news", { text: "hello" });
assert.deepEqual((await news).value, { text: "hello" });

// An unacknowledged push does not wait for a reply, but a rejection is still reported.
const moves = [];
bob.onPush("move", ({ value, message }) => { moves.push([value, message.flags]); });
assert.equal(await ann.push({ user: "bob" }, "move", 1, { ack: false, flags: ["unreliable"] }), undefined);
await until("the input arrives", () => moves.length === 1);
assert.deepEqual(moves, [[1, ["unreliable"]]]);
const refused = once(ann, "trouble");
await ann.push({ procedure: "nobody.there" }, "x", 1, { ack: false });
assert.equal((await refused).error.code, 31);
await assert.rejects(ann.publish("x", 1, { ack: false, ttl_ms: -1 }), { code: 14 });

// While ann is disconnected, both sides send many messages that will be stale when she resumes.
const states = [];
const gaps = [];
await ann.subscribe("state", ({ value }) => { states.push(value); });
ann.addEventListener("gap", ({ detail }) => gaps.push(detail.frames));
for (let round = 0; round < 3; round += 1) {
  moves.length = states.length = gaps.length = 0;
  const resumed = once(ann, "resumed");
  ann.socket.close();
  await once(ann, "away");
  for (let number = 1; number <= 50; number += 1) {
    await bob.publish("state", number, { conflation_key: "a" });
    ann.push({ user: "bob" }, "move", number, { ack: false, flags: ["latest"] });
    ann.push({ user: "bob" }, "move", -number, { ack: false, ttl_ms: 1 });
  }
  await ann.push({ user: "bob" }, "move", "last", { ack: false });
  network.dispatchEvent(new Event("online"));
  await resumed;
  await until("all arrived", () => moves.length > 1 && states.length > 0);
  assert.equal((await ann.push({ user: "bob" }, "move", "after")).reached, 1);
  await until("the last arrives", () => moves.length >= 3);
  assert.deepEqual(moves.map(([value]) => value), [50, "last", "after"]);
  assert.deepEqual([states, gaps], [[50], [49]]);
}

// A busy connection goes silent, and so does the first reconnect attempt. The session resumes within seconds over a
// second, concurrent attempt. Timers are sped up here.
const real = globalThis.setTimeout;
const { port, hostname } = new URL(url);
let silent = 0;
const path = createServer((socket) => {
  socket.on("error", () => {});
  if (silent > 0) {
    silent -= 1;
    return;
  }
  const node = connectTo(port, hostname);
  node.on("error", () => socket.destroy());
  socket.on("close", () => node.destroy());
  socket.pipe(node).pipe(socket);
}).listen(0, "127.0.0.1");
await new Promise((resolve) => path.once("listening", resolve));
const eve = await connect(url.replace(`:${port}`, `:${path.address().port}`), { user: "eve" });
globalThis.setTimeout = (call, time, ...rest) => real(call, time / 50, ...rest);
eve.busyFrom -= 20_000;
await eve.publish("x", 1);
silent = 1;
eve.socket.onmessage = null;
const back = once(eve, "resumed");
const began = performance.now();
await back;
assert.ok(performance.now() - began < 4000, "it took too long");
assert.equal(silent, 0);
globalThis.setTimeout = real;

for (const each of [ann, bob, eve]) each.close();
path.close();
console.log("ok");
process.exit(0);
