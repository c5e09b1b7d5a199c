// node comebacks.mjs MODULES WS_URL: checks that the browser client survives errors. Prints "ok" or the failure.

import assert from "node:assert/strict";
import { createServer } from "node:net";
import { network, once, until } from "./module_tools.mjs";

const [modules, url] = process.argv.slice(2);
const { Client, connect } = await import(`${modules}/relay.js`);

// An invalid or oversized argument fails only its own call, with a message that names the problem.
let deep = "bottom";
for (let level = 0; level < 900; level += 1) deep = [deep];
const client = await connect(url, { user: "ann" });
const wrong = {
  "user: text expected, 42 given": () => client.presence({ user: 42 }),
  "name: text expected, 42 given": () => client.publish(42, "x"),
  "name: at most 255 bytes expected": () => client.subscribe("é".repeat(200)),
  'metadata: an object of texts expected, {"page":3} given': () => client.publish("x", 1, { metadata: { page: 3 } }),
  "metadata: a key has more than 255 bytes": () => client.publish("x", 1, { metadata: { ["k".repeat(300)]: "v" } }),
  "the fields have 70004 bytes; at most 65535 are allowed": () => client.publish("x", 1, { metadata: { k: "x".repeat(70_000) } }),
  "ttl_ms: a whole number, not less than 0, expected, 1.5 given": () => client.publish("x", 1, { ttl_ms: 1.5 }),
  "ttl_ms: a whole number, not less than 0, expected, NaN given": () => client.publish("x", 1, { ttl_ms: NaN }),
  "all: true expected, 1 given": () => client.push({ all: 1 }, "x", 1),
  "filters: a list expected, \"gzip\" given": () => client.publish("x", 1, { filters: "gzip" }),
  "flags: a list is expected": () => client.publish("x", 1, { flags: "more" }),
  "codec text beside body": () => client.publish("x", 1, { codec: "text" }),
  "timeoutMs must be a number of at least 0": () => client.pull("x", 1, { timeoutMs: -1 }),
  cancelled: () => client.call("x", 1, { signal: AbortSignal.abort() }),
};
for (const [message, call] of Object.entries(wrong)) await assert.rejects(call, { message, outcome: "not_done" });
await assert.rejects(client.publish("x", new Uint8Array(900_000)), /has 12000\d\d bytes, the server's limit is 1048576/);
// A lone surrogate becomes U+FFFD, even in a key, while text that only looks like its escape is unchanged. Options
// cannot override the frame's kind.
const halves = [];
await client.subscribe("halves", ({ value }) => { halves.push(value); });
const half = { "a\ud83d": ["\udc00", "\\ud83d", "😀"] };
await client.publish("halves", half, { kind: "hello", name: "other" });
await until("halves arrive", () => halves.length === 1);
assert.deepEqual(halves[0], { "a\ufffd": ["\ufffd", "\\ud83d", "😀"] });
const heard = [];
await client.subscribe("deep", ({ value }) => { heard.push(value); });
await client.publish("deep", deep, { metadata: null });
await until("what is nested deep arrives", () => heard.length === 1);
assert.equal(JSON.stringify(heard[0]), JSON.stringify(deep));
await client.register("large", () => "x".repeat(2_000_000));
await assert.rejects(client.call("large", 1, { timeoutMs: 2 ** 33 }), /the answer cannot be sent/);
await assert.rejects(client.pull("nobody", 1, { timeoutMs: 1500.5 }), { code: 31 });
assert.equal(client.state, "open");

// The token service fails twice: during a reconnect, and when the server requests a new token.
let asked = 0;
const token = async () => {
  asked += 1;
  if (asked === 2 || asked === 4) throw new TypeError("Failed to fetch");
};
const page = await connect(url, { user: "bob", token, backoffMinMs: 10, backoffMaxMs: 20 });
const troubles = [];
page.addEventListener("trouble", ({ detail }) => troubles.push(detail.error.message));
let resumed = once(page, "resumed");
page.socket.close();
await resumed;
assert.deepEqual([asked, troubles], [3, ["Failed to fetch"]]);
page._frame('{"kind":"refresh","body":{"expires_in_ms":1000}}');
page.received -= 1; // the injected frame did not come from the server
await until("it is asked again", () => asked >= 5);
assert.deepEqual([page.state, troubles[1]], ["open", "Failed to fetch"]);
const broken = () => Promise.reject(new Error("502"));
await assert.rejects(connect(url, { token: broken, connectTimeoutMs: 2000 }), /no token: 502/);

// The client skips an address that never responds, and an invalid one.
const mute = createServer(() => {}).listen(0, "127.0.0.1");
await new Promise((resolve) => mute.once("listening", resolve));
const silent = `ws://127.0.0.1:${mute.address().port}/ws`;
const found = await connect([silent, "tcp://127.0.0.1:1", url], { attemptTimeoutMs: 50, backoffMaxMs: 10 });
assert.equal(found.state, "open");
const patient = await connect(url, { connectTimeoutMs: Infinity, attemptTimeoutMs: 2 ** 33 }); // no time limit
patient.close();
await assert.rejects(connect(silent, { connectTimeoutMs: 30 }), { message: `no connection in time: ${silent}` });

// When the browser comes back online, the client reconnects without waiting for its backoff.
const slow = await connect(url, { user: "eve", backoffMinMs: 1e9, backoffMaxMs: 1e9 });
resumed = once(slow, "resumed");
slow.socket.close();
await once(slow, "away");
network.dispatchEvent(new Event("online"));
await resumed;

// Reconnect attempts overlap after silence, but not after a close: a server that is slow then is busy.
async function connectThenStall() {
  const attempts = [];
  class StallingSocket extends WebSocket {
    constructor(address, protocols) {
      super(attempts.length === 0 ? address : silent, protocols);
      attempts.push(this);
    }
  }
  const options = { WebSocket: StallingSocket, backoffMaxMs: 10, attemptTimeoutMs: 60_000 };
  return { relay: await connect(url, options), attempts };
}
const closed = await connectThenStall();
const silenced = await connectThenStall();
closed.relay.socket.close();
await until("the closed client reconnects", () => closed.attempts.length === 2);
silenced.relay._dropSilentConnection();
await until("the silenced client adds an attempt", () => silenced.attempts.length >= 3);
assert.equal(closed.attempts.length, 2);
closed.relay.close();
silenced.relay.close();

// A client with only encrypted addresses follows no redirect to an unencrypted one. These sockets connect to nothing.
for (const [own, offered, expected] of [
  ["wss://a.invalid", "ws://b.invalid", "wss://a.invalid"],
  ["https://a.invalid", "ws://b.invalid", "https://a.invalid"],
  ["wss://a.invalid", "wss://b.invalid", "wss://b.invalid"],
  ["ws://a.invalid", "ws://b.invalid", "ws://b.invalid"],
]) {
  const dialed = [];
  class IdleSocket {
    constructor(address) { dialed.push(address); }
    close() {}
  }
  const redirected = new Client(own, { WebSocket: IdleSocket, backoffMinMs: 1, backoffMaxMs: 1 });
  redirected._on_goodbye({ body: { reconnect: true, reconnect_to: offered } });
  await until("the redirected client reconnects", () => dialed.length > 0);
  assert.equal(dialed[0], expected);
  redirected.close();
}

// All clients are still connected.
for (const each of [client, page, found, slow]) {
  assert.equal((await each.publish("x", 1)).reached, 0);
  each.close();
}
mute.close();
console.log("ok");
process.exit(0);
