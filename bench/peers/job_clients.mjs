// Runs jobs through relay's JavaScript client or through BullMQ, as a stand-in for `bench/load -rounds`.
//
// One process is both the producer and the worker, on separate connections, and reports its own CPU time. Jobs are
// added one by one. A job counts once its enqueueing and its acknowledgement have both been confirmed.

import { createRequire } from "node:module";
import { createInterface } from "node:readline";

import { connect } from "../../relay/client/browser/relay.js";
import { Queues } from "../../relay/client/browser/relay-queues.js";

const QUEUE = "jobs";
const TEXT = "x".repeat(100);

const options = Object.fromEntries(process.argv.slice(2).map((argument) => argument.slice(1).split("=")));
const jobsInFlight = Number(options.window);
const require = createRequire(`${options.modules}/`);

async function connectRelay(onCompleted) {
  globalThis.WebSocket = require("ws");
  const urls = options.address.split(",");
  const producer = await connect(urls.at(0));
  const worker = await connect(urls.at(-1));

  async function handleJob(job) {
    await job.ack();
    onCompleted(job.value);
  }

  await new Queues(worker).consume(QUEUE, handleJob, { credits: jobsInFlight, explicit: true });
  const queues = new Queues(producer);
  return { enqueue: (value) => queues.enqueue(QUEUE, value), clients: [producer, worker] };
}

async function connectBullMq(onCompleted) {
  const { Queue, Worker } = require("bullmq");
  const { hostname, port } = new URL(options.address);
  const connection = { host: hostname, port: Number(port), enableAutoPipelining: true };
  const producer = new Queue(QUEUE, { connection, defaultJobOptions: { removeOnComplete: true } });
  const worker = new Worker(QUEUE, async () => {}, { connection, concurrency: jobsInFlight });
  worker.on("completed", (job) => onCompleted(job.data));
  await worker.waitUntilReady();
  return { enqueue: (value) => producer.add("job", value), clients: [producer, worker] };
}

const completionCallbacks = [];
const connectLibrary = options.dialect === "bullmq" ? connectBullMq : connectRelay;
const library = await connectLibrary((value) => completionCallbacks[value.slot]());

/** Runs one job after another until `deadline`, and returns their number. */
async function runJobs(slot, deadline) {
  let count = 0;
  while (performance.now() < deadline) {
    const completed = new Promise((resolve) => (completionCallbacks[slot] = resolve));
    await library.enqueue({ slot, text: TEXT });
    await completed;
    count += 1;
  }
  return count;
}

async function runRound(seconds) {
  const deadline = performance.now() + seconds * 1000;
  const counts = await Promise.all(Array.from({ length: jobsInFlight }, (_, slot) => runJobs(slot, deadline)));
  return counts.reduce((sum, count) => sum + count);
}

function emit(values) {
  console.log(JSON.stringify(values));
}

emit({ mark: "open" });
// Each line on standard input requests one round.
const requests = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
while (!(await requests.next()).done) {
  emit({ mark: "begin" });
  const startedAt = performance.now();
  const cpuBefore = process.cpuUsage();
  const count = await runRound(Number(options.seconds));
  const { user, system } = process.cpuUsage(cpuBefore);
  emit({ mark: "end" });
  emit({ count, seconds: (performance.now() - startedAt) / 1000, cpu_s: (user + system) / 1e6 });
}
await Promise.all(library.clients.map((client) => client.close()));
