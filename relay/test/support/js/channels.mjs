// node channels.mjs MODULES WS_URL: checks the browser module's last values, shared subscriptions, tracing, wills and
// presence. Prints "ok" or the failure.

import assert from "node:assert/strict";
import { until } from "./module_tools.mjs";

const [modules, url] = process.argv.slice(2);
const { connect } = await import(`${modules}/relay.js`);

const ann = await connect(url, { user: "ann", backoffMinMs: 10, backoffMaxMs: 20 });
const bob = await connect(url, { user: "bob" });

// Each channel's last value arrives before live events, and an empty value clears it.
for (const name of ["pos.1", "pos.2", "pos.3"]) await ann.publish(name, { name }, { retained: true });
await ann.publish("pos.2", "", { retained: true });
const seen = [];
await bob.subscribe("pos.*", ({ name, message }) => seen.push([name, message.flags?.includes("retained") ?? false]), { retained: true });
await until("last values come", () => seen.length === 2);
await ann.publish("pos.4", 4, { retained: true });
await until("what is live follows", () => seen.length === 3);
assert.deepEqual(seen.sort(), [["pos.1", true], ["pos.3", true], ["pos.4", false]]);
const values = await bob.lastValues("pos.*");
assert.deepEqual(values.map(({ name }) => name), ["pos.1", "pos.3", "pos.4"]);
assert.deepEqual(values[0].value, { name: "pos.1" });
assert.deepEqual((await bob.lastValues("pos.*", { after: "pos.1", limit: 1 })).map(({ name }) => name), ["pos.3"]);

// A shared subscription splits the messages among its members, and skipOwn delivers only those of other clients.
const shared = [];
const others = [];
for (const client of [ann, bob]) await client.subscribe("jobs.*", ({ value }) => { shared.push(value); }, { group: "a.b" });
await ann.subscribe("jobs.1", ({ value }) => { others.push(value); }, { skipOwn: true });
for (const value of [1, 2, 3]) await ann.publish("jobs.1", value);
await bob.publish("jobs.1", 4);
await until("each message is there once", () => shared.length === 4 && others.length === 1);
assert.deepEqual([shared.sort(), others], [[1, 2, 3, 4], [4]]);

// Times may be given as Dates. A misread time would be rejected, or would be due immediately.
const before = new Date(Date.now() - 5000);
await ann.publish("lobby", "now");
assert.equal((await ann.history("lobby", { sinceTime: before })).events.length, 1);
assert.equal((await ann.push({ user: "bob" }, "later", 1, { level: 1, deliver_at: new Date(Date.now() + 3600_000) })).offset, 1);
assert.equal((await ann.push({ user: "bob" }, "later", 1, { level: 1, delayMs: 3600_000 })).offset, 2);

// Outgoing messages join the page's current trace, unless they specify their own.
const traceparent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-00";
const traced = await connect(url, { user: "dan", trace: () => ({ traceparent, tracestate: "a=1" }) });
const traces = [];
await bob.subscribe("traced", ({ message }) => { traces.push([message.traceparent, message.tracestate]); });
await traced.publish("traced", 1);
await traced.publish("traced", 2, { ack: false });
await traced.publish("traced", 3, { traceparent: traceparent.replace("4bf9", "ffff") });
await until("all are there", () => traces.length === 3);
assert.deepEqual(traces.map(([parent]) => parent.slice(3, 7)), ["4bf9", "4bf9", "ffff"]);
assert.deepEqual(traces[0], [traceparent, "a=1"]);
traced.close();

// After a failed resume, the will is published and the member list is corrected.
const gone = [];
await bob.subscribe("gone", ({ value }) => { gone.push(value); });
await ann.setWill("gone", "ann", { delayMs: 0 });
const told = [];
const hear = (what) => ({ user }) => told.push(`${what} ${user}`);
const room = await ann.subscribe("room", () => {}, { presence: true, onJoined: hear("joined"), onLeft: hear("left") });
const eve = await connect(url, { user: "eve" });
await eve.subscribe("room", () => {});
await until("eve is there", () => room.members.length === 2);
assert.deepEqual(told.splice(0), ["joined eve"]);
ann.welcome.secret = "wrong";
const reset = new Promise((resolve) => ann.addEventListener("reset", resolve, { once: true }));
ann.retryAfterMs = 1000;
ann.socket.close(4000);
eve.close();
const back = await connect(url, { user: "eve" });
await back.subscribe("room", () => {});
await reset;
await until("the difference is told", () => told.includes("left eve"));
assert.ok(told.slice(0, told.indexOf("left eve")).includes("joined eve"), "who is back is not away for a moment");
back.close();
await until("the old session is over", () => room.members.length === 1);
assert.equal(room.members[0].session, ann.session);
assert.deepEqual(gone, ["ann"]);

for (const client of [ann, bob]) client.close();
console.log("ok");
