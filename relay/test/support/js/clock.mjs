// node clock.mjs MODULES WS_URL: checks the browser module while the system clock changes. Prints "ok" or the failure.

import assert from "node:assert/strict";

const [modules, url] = process.argv.slice(2);
const { connect } = await import(`${modules}/relay.js`);
const { Queues } = await import(`${modules}/relay-queues.js`);

const real = Date.now;
const sleep = (time) => new Promise((resolve) => setTimeout(resolve, time));
const until = async (what, is) => {
  for (let tries = 0; !is(); tries += 1) {
    assert.ok(tries < 1000, what);
    await sleep(5);
  }
};

const relay = await connect(url, { user: "ann" });
let lost = 0;
relay.addEventListener("away", () => (lost += 1));

for (const hours of [1, 0, -1]) {
  Date.now = () => real() + hours * 3_600_000;
  await sleep(400);
}
assert.equal(lost, 0, "a connection that lives was closed");

// The clock is set back while a job outlasts its lease. The lease is still renewed, and the job does not run twice.
Date.now = real;
let begun = 0;
const other = await connect(url, { user: "bob" });
await new Queues(relay).consume("patient.job", async () => {
  begun += 1;
  Date.now = () => real() - 3_600_000;
  await sleep(1000);
}, { leaseMs: 300 });
await new Queues(other).enqueue("patient.job", 1);
await until("the job is begun", () => begun);
await new Queues(other).consume("patient.job", () => (begun += 1));
await sleep(1100);
assert.equal(begun, 1, "a job was begun again beside itself");
other.close();

// A silent connection is still detected after the clock is set back again.
relay._frame = () => {};
Date.now = () => real() - 24 * 3_600_000;
await until("the silence is not noticed", () => lost);
relay.close();

console.log("ok");
process.exit(0);
