// node jobs.mjs MODULES WS_URL: checks tracked jobs, time limits and cancellations. Prints "ok" or the failure.

import assert from "node:assert/strict";
import { once } from "node:events";

const [modules, url] = process.argv.slice(2);
const { connect } = await import(`${modules}/relay.js`);
const { FailJob, Queues } = await import(`${modules}/relay-queues.js`);
const { cancelJob, followJob, jobStatus } = await import(`${modules}/relay-jobs.js`);

const client = await connect(url, { user: "ann", backoffMinMs: 10 });
const queues = new Queues(client);
const warnings = [];
console.warn = (text) => warnings.push(text);

/** Runs one tracked job, calls `onStatus` with each status and the handle, and returns the last status. */
async function runOneJob(queue, handler, options, onStatus) {
  await queues.consume(queue, handler, options);
  const { handle } = await queues.enqueue(queue, null, { track: true });
  let last;
  for await (last of followJob(client, handle)) await onStatus?.(last, handle);
  return last;
}

const reasonIn = async (queue) => (await queues.command(queue, "dead")).messages[0].reason;

// A follower sees the message of a FailJob.
const failed = await runOneJob("quick.unreadable", () => Promise.reject(new FailJob("not a spreadsheet")));
assert.deepEqual([failed.state, failed.deliveries, failed.message], ["dead", 1, "not a spreadsheet"]);

// A plain close counts the running job, and leaves its handler alone.
const leaving = await connect(url, { user: "bob" });
await queues.enqueue("quick.closed", 1);
const unfinished = await new Promise((resolve) => {
  new Queues(leaving).consume("quick.closed", (job) => new Promise(() => resolve(job)), { cancellable: true });
});
leaving.close();
const repeated = await new Promise((resolve) => queues.consume("quick.closed", resolve));
assert.deepEqual([unfinished.signal.aborted, repeated.deliveries], [false, 2]);

// A follower sees the progress, and then the result.
const seen = new EventTarget();
const exported = await runOneJob("quick.export", async (job) => {
  job.progress({ percent: 40 });
  await once(seen, "progress");
  return { url: "/export.csv" };
}, {}, ({ progress }) => progress?.percent === 40 && seen.dispatchEvent(new Event("progress")));
assert.deepEqual(exported, { state: "done", progress: null, result: { url: "/export.csv" }, deliveries: 1, ended: true });

// A return value stays private unless the handler has opted in.
const plain = await runOneJob("quick.plain", () => "private", { timeLimitMs: 60_000 });
assert.deepEqual([plain.state, plain.result], ["done", null]);
assert.match(warnings.splice(0).join(), /consume with track: true/);

// A result that is too large fails the job at once.
const large = await runOneJob("quick.large", () => "x".repeat(2_000_000), { track: true });
assert.deepEqual([large.state, large.deliveries], ["dead", 1]);
assert.match(await reasonIn("quick.large"), /at most 65536/);

// The time limit fails an attempt, even if the handler then returns normally.
await runOneJob("quick.slow", (job) => once(job.signal, "abort"), { timeLimitMs: 20 });
assert.equal(await reasonIn("quick.slow"), "time limit, delivery 2");

// A handler that ignores its limit is logged, and its job is retried on the same client.
const hangOnce = (job) => (job.deliveries === 1 ? new Promise(() => {}) : undefined);
assert.equal((await runOneJob("patient.hung", hangOnce, { credits: 1, leaseMs: 300, timeLimitMs: 50 })).state, "done");
assert.match(warnings.splice(0).join(), /ignores its time limit/);

// A handler that outlives its lease is logged.
await runOneJob("patient.blocking", () => void Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 100), { leaseMs: 50 });
assert.match(warnings.join(), /outlived its lease/);

// A cancellation aborts the signal, without an option.
const cancelled = await runOneJob("quick.cancelled", (job) => once(job.signal, "abort"), {}, async ({ state }, handle) => {
  if (state === "running") assert.deepEqual(await cancelJob(client, handle), { outcome: "stopping" });
});
assert.equal(cancelled.state, "cancelled");

// A handler that never reads its signal finishes a cancelled job, although its reports have met the cancellation.
const steady = await runOneJob("quick.steady", async (job) => {
  await once(seen, "cancelled");
  job.progress("late");
  await new Promise((resolve) => setTimeout(resolve, 500));
}, {}, async ({ state }, handle) => {
  if (state !== "running") return;
  await cancelJob(client, handle);
  seen.dispatchEvent(new Event("cancelled"));
});
assert.equal(steady.state, "done");

// Jobs keep their order, and the values that they had when they were enqueued.
const value = { number: 0 };
await Promise.all([true, true, false].map((track) => {
  value.number += 1;
  return queues.enqueue("quick.ordered", value, { track });
}));
const { messages } = await queues.command("quick.ordered", "peek");
assert.deepEqual(messages.map(({ data }) => JSON.parse(atob(data)).number), [1, 2, 3]);

// A repeated job has the same handle, which needs a secret.
const repeatable = { track: true, idempotencyKey: "7", handleSecret: "a secret for the handles" };
const { handle } = await queues.enqueue("quick.idle", null, repeatable);
assert.equal((await queues.enqueue("quick.idle", null, repeatable)).handle, handle);
await assert.rejects(queues.enqueue("quick.idle", null, { track: true, idempotencyKey: "8" }), /handleSecret/);
await assert.rejects(jobStatus(client, "7"), /not a job's handle/);

// A lost connection shows at once, and following goes on afterwards.
const statuses = followJob(client, handle);
await statuses.next();
const next = statuses.next();
client.socket.close(4000);
assert.deepEqual([(await next).value.state, (await statuses.next()).value.state], ["unknown", "waiting"]);

// Following ends with its signal, or with its client.
const controller = new AbortController();
for await (const { state } of followJob(client, handle, { signal: controller.signal })) {
  assert.equal(state, "waiting");
  controller.abort();
}
client.close();
await assert.rejects(followJob(client, handle).next(), /closed/);
console.log("ok");
