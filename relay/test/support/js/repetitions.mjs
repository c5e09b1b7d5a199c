// node repetitions.mjs MODULES WS_URL: checks that finished work leaves nothing behind. Prints "ok" or the failure.

import assert from "node:assert/strict";
import { getEventListeners } from "node:events";
import { network, once, until } from "./module_tools.mjs";

const [modules, url] = process.argv.slice(2);
const { connect, RelayError } = await import(`${modules}/relay.js`);
const { Queues } = await import(`${modules}/relay-queues.js`);
const { followJob } = await import(`${modules}/relay-jobs.js`);

const REPETITIONS = 5;
const EVENTS = ["abort", "away", "closed", "reset", "resumed", "online", "pagehide"];

const client = await connect(url, { user: "ann", backoffMinMs: 1 });
const queues = new Queues(client);
const { signal } = new AbortController();
let numbers = 0;

function ignore() {}

function fail() {
  throw new Error("failed");
}

function waitForAbort(abortSignal) {
  return once(abortSignal, "abort");
}

/** Counts the timers and sockets, and the items and listeners that the client holds. */
function countHoldings() {
  const objects = new Set([client, queues, signal, network]);
  let count = process.getActiveResourcesInfo().length;
  for (const object of objects) {
    if (object === client.socket || object === client.kept || "hasRef" in object) continue; // keptMax bounds `kept`.
    const values = object instanceof Map || object instanceof Set ? [...object.values()] : Object.values(object);
    count += values.length;
    if (object instanceof EventTarget) count += EVENTS.flatMap((name) => getEventListeners(object, name)).length;
    for (const value of values) if (typeof value === "object" && value !== null) objects.add(value);
  }
  return count;
}

async function useEverything() {
  numbers += 1;
  const name = `kept.${numbers}`;
  const subscription = await client.subscribe(name, async () => {}, { presence: true });
  await client.publish(name, 1);
  await client.history(name);
  await client.presence(name);
  await client.push({ user: "ann" }, name, 1);
  await subscription.setInfo(1);
  await subscription.unsubscribe();

  for (const handler of [ignore, fail, (value, call) => waitForAbort(call.signal)]) {
    const registration = await client.register(name, handler);
    await Promise.allSettled([
      client.call(name, 1, { signal, timeoutMs: 20 }),
      client.call(name, 1, { signal: AbortSignal.timeout(5) }),
    ]);
    await registration.unregister();
  }

  for (const handler of [ignore, fail, (job) => waitForAbort(job.signal)]) {
    const consumer = await queues.consume(`quick.${numbers}`, handler, { timeLimitMs: 20, track: true });
    const { handle } = await queues.enqueue(`quick.${numbers}`, 1, { track: true });
    for await (const status of followJob(client, handle, { signal })) assert.ok(status.state);
    await consumer.stop();
  }

  const visitor = await connect(url, { user: `user${numbers}` });
  await visitor.subscribe(name, ignore);
  visitor.close();
  client.socket.close(4000);
  await once(client, "resumed");
}

await useEverything();
const before = countHoldings();
for (let round = 0; round < REPETITIONS; round += 1) await useEverything();
await until("the client grows with its past operations", () => countHoldings() < before + REPETITIONS);

// A job that is never settled is forgotten after its lease, together with its consumer's timer.
await queues.consume("quick.unsettled", ignore, { explicit: true, leaseMs: 50, credits: 1 });
const consumer = queues.consumers.get("quick.unsettled");
await queues.enqueue("quick.unsettled", 1);
await until("the job is not delivered", () => consumer.leaseMs < Infinity);
await until("an unsettled job is kept for ever", () => !consumer.held.size && consumer.timer === undefined);

// A call ends even if the buffer has no room for its cancellation.
const controller = new AbortController();
const call = client.call("nothing", 1, { signal: controller.signal });
client.options.keptMax = 1;
controller.abort();
assert.equal(client.requests.size, 0);
await assert.rejects(call, RelayError);
client.close();

console.log("ok");
process.exit(0);
