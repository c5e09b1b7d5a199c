// node job_endings.mjs MODULES WS_URL QUEUE...: the JavaScript consumer of relay/test/support/job_endings.py.

import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";

const [modules, url, ...names] = process.argv.slice(2);
const { connect } = await import(`${modules}/relay.js`);
const { FailJob, Queues, RetryJob } = await import(`${modules}/relay-queues.js`);

const ERRORS = {
  error: () => new Error("private"),
  unencodable_error: () => new Error("men\udcfc.txt"),
  unprintable_error: () => Object.create(null),
  failure: () => new FailJob("", { cause: new Error("private") }),
  failure_with_message: () => new FailJob("not a spreadsheet"),
  delay: () => new RetryJob(3_600_000),
  uncounted_delay: () => new RetryJob(3_600_000, { counts: false }),
  excessive_delay: () => new RetryJob(1e15),
};

async function handle(job) {
  const note = (event) => console.log(job.queue, event);
  note(`run ${job.deliveries}`);
  if (job.value in ERRORS) throw ERRORS[job.value]();
  if (job.value === "result") return 42;
  if (job.value === "oversized_result") return "x".repeat(70_000);
  if (job.value === "late_cancellation") job._since -= 3_600_000;
  try {
    return await sleep(3_600_000, null, { signal: job.signal });
  } finally {
    note(job.signal.reason.message);
  }
}

const client = await connect(url, { backoffMinMs: 50, backoffMaxMs: 200 });
const queues = new Queues(client);
for (const name of names) {
  const timeLimitMs = name.endsWith(".time_limit") ? 200 : undefined;
  await queues.consume(name, handle, { credits: 1, track: true, cancellable: true, timeLimitMs });
}
await once(process, "SIGTERM");
client.close({ releaseJobs: true });
