// node queues.mjs MODULES WS_URL: checks the browser module's queues against a node. Prints "ok" or the failure.

import assert from "node:assert/strict";

const [modules, url] = process.argv.slice(2);
const { connect } = await import(`${modules}/relay.js`);
const { Queues } = await import(`${modules}/relay-queues.js`);

const until = async (what, is) => {
  for (let tries = 0; !(await is()); tries += 1) {
    assert.ok(tries < 2000, what);
    await new Promise((resolve) => setTimeout(resolve, 5));
  }
};

const client = await connect(url, { user: "ann", backoffMinMs: 10 });
const other = await connect(url, { user: "bob" });
const troubles = [];
client.addEventListener("trouble", ({ detail }) => troubles.push(detail.error.message));
const queues = new Queues(client);
const others = new Queues(other);

// A message is acknowledged when its handler resolves, and redelivered when the handler throws.
const seen = [];
const first = await queues.consume("quick.js", async (delivery) => {
  seen.push([delivery.value, delivery.deliveries]);
  if (delivery.deliveries === 1 && delivery.value.n === 2) throw new Error("not yet");
});
for (const n of [1, 2, 3]) assert.equal((await others.enqueue("quick.js", { n }, { name: "job.new" })).offset, n);
await until("all are acknowledged", async () => (await others.command("quick.js", "info")).waiting === 0);
assert.deepEqual(seen.filter(([{ n }]) => n === 2), [[{ n: 2 }, 1], [{ n: 2 }, 2]]);
assert.equal(seen.length, 4);
assert.deepEqual(troubles, ["not yet"]);
await assert.rejects(queues.consume("quick.js", () => {}), /already consuming/);
await first.stop();

// A handler may keep values of its own on a delivery, under the names that long jobs use too.
const additions = { signal: new AbortController().signal, tracked: "by the application", progress: 0 };
await others.enqueue("quick.extended");
const extended = await new Promise((resolve) => queues.consume("quick.extended", resolve));
const copy = { ...Object.assign(extended, additions) };
for (const name in additions) assert.equal(copy[name], additions[name]);

// A job that outlasts its lease never runs twice concurrently. Nor does a job run again if the session is lost while it
// is running, even if it finishes before it is redelivered.
const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
for (const queue of ["patient.new", "patient.lost"]) {
  const worker = await connect(url, { user: "eve", backoffMinMs: 10 });
  const begun = [];
  const stolen = [];
  await new Queues(worker).consume(queue, async (delivery) => {
    begun.push(delivery.deliveries);
    if (queue === "patient.lost") {
      worker.welcome.secret = "wrong";
      worker.socket.close();
    }
    await pause(1200);
  }, { leaseMs: queue === "patient.lost" ? 30_000 : 500 });
  await others.enqueue(queue, "job");
  await until("it is begun", () => begun.length === 1);
  if (queue === "patient.new") await others.consume(queue, (delivery) => { stolen.push(delivery); });
  await until("it is done", async () => (await others.command(queue, "info")).waiting === 0);
  assert.deepEqual([begun, stolen], [[1], []], queue);
  worker.close();
}

// A delayed message does not arrive early, a nack need not count as a delivery, and a time in seconds is rejected.
const counts = [];
await queues.consume("late.js", async (delivery) => {
  counts.push([delivery.value, delivery.deliveries]);
  if (counts.filter(([value]) => value === "again").length === 1) await delivery.nack({ delayMs: 50, counts: false });
}, { credits: 1 });
await others.enqueue("late.js", "tomorrow", { delayMs: 86_400_000 });
await others.enqueue("late.js", "again");
await until("it has come again", () => counts.length === 2);
const begun = Date.now();
await others.enqueue("late.js", "date", { deliver_at: new Date(begun + 150) });
await until("its time has come", () => counts.length === 3);
assert.ok(Date.now() - begun >= 140);
await others.enqueue("late.js", "later", { delayMs: 300 });
await until("all but one have come", async () => (await others.command("late.js", "info")).waiting === 1);
assert.deepEqual(counts, [["again", 1], ["again", 1], ["date", 1], ["later", 1]]);
assert.ok(Date.now() - begun >= 430);
await assert.rejects(others.enqueue("late.js", "x", { deliver_at: Math.round(begun / 1000) }), /Unix time in ms/);

// A repeated idempotency key is stored once, and a level 1 push goes to the inbox.
const once = await others.enqueue("quick.once", "x", { idempotency_key: "k" });
const twice = await others.enqueue("quick.once", "x", { idempotency_key: "k" });
assert.deepEqual([twice, once.repeated, twice.repeated], [once, false, true]);
await assert.rejects(others.enqueue("quick.once", "y", { idempotency_key: "k" }), { code: 36 });
assert.equal((await other.push({ user: "ann" }, "news", "hello", { level: 1 })).offset, 1);
const held = [];
await queues.consume("$inbox", (delivery) => { held.push(delivery); }, { explicit: true });
await until("the inbox is delivered", () => held.length === 1);
assert.deepEqual([held[0].name, held[0].value, held[0].from.user, held[0].queue], ["news", "hello", "bob", "$inbox"]);

// After a lost connection, the resumed session can still acknowledge its deliveries.
const resumed = new Promise((resolve) => client.addEventListener("resumed", resolve, { once: true }));
client.socket.close();
await resumed;
await held[0].ack();
await assert.rejects(held[0].ack(), /already been acknowledged or returned/);

// After a lost session, the client consumes again and the message is redelivered. The old delivery is invalid.
await other.push({ user: "ann" }, "news", "again", { level: 1 });
await until("the second is delivered", () => held.length === 2);
const reset = new Promise((resolve) => client.addEventListener("reset", resolve, { once: true }));
client.welcome.secret = "wrong";
client.socket.close();
await reset;
await assert.rejects(held[1].ack(), /has ended/);
await until("it comes again when the old session has ended", () => held.length === 3);
assert.deepEqual([held[2].value, held[2].deliveries, held[2].offset], ["again", 2, held[1].offset]);
await held[2].ack();
client.close();
other.close();
console.log("ok");
