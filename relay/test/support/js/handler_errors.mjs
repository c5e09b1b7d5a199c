// node handler_errors.mjs MODULES WS_URL: checks which exceptions of handlers are logged. Prints "ok" or the failures.

import assert from "node:assert/strict";
import { runChecks, until } from "./module_tools.mjs";

const [modules, url] = process.argv.slice(2);
const { RelayError, connect } = await import(`${modules}/relay.js`);
const { FailJob, Queues } = await import(`${modules}/relay-queues.js`);

const logged = [];
console.error = (text, error) => logged.push([text, error]);
const bug = new TypeError("a bug");
const throwing = (error) => () => Promise.reject(error);

const checks = {
  async "a procedure's exception is logged, and the caller gets its text"(ann, bob) {
    await ann.register("price", throwing(bug));
    await assert.rejects(bob.call("price"), { message: "a bug", code: 1000 });
    assert.deepEqual(logged.splice(0), [["relay: the handler of procedure price failed:", bug]]);
  },

  async "a push handler's exception is logged"(ann, bob) {
    ann.onPush("note", throwing(bug));
    await bob.push({ session: ann.session }, "note", 1, { ack: false });
    await until("it is logged", () => logged.length);
    assert.deepEqual(logged.splice(0), [["relay: the handler of push note failed:", bug]]);
  },

  async "a job's exception is logged, but not a verdict"(ann) {
    const errors = [bug, new FailJob()];
    const queues = new Queues(ann);
    await queues.consume("patient.errors", () => Promise.reject(errors.shift()));
    await queues.enqueue("patient.errors", 1);
    await until("both attempts have run", () => !errors.length);
    assert.deepEqual(logged.splice(0), [["relay: the handler of queue patient.errors failed on job 1:", bug]]);
  },

  async "an error that is meant for the caller is not logged"(ann, bob) {
    await ann.register("order", throwing(new RelayError("sold out", 1400)));
    await assert.rejects(bob.call("order"), { code: 1400 });
    assert.deepEqual(logged.splice(0), []);
  },

  async "a handler that stops because its call was cancelled is not logged"(ann, bob) {
    const caller = new AbortController();
    let hasStopped = false;
    await ann.register("slow", async (_, { signal }) => {
      caller.abort();
      await until("the call is cancelled", () => signal.aborted);
      hasStopped = true;
      signal.throwIfAborted();
    });
    await assert.rejects(bob.call("slow", 1, { signal: caller.signal }));
    await until("the handler stops", () => hasStopped);
    assert.deepEqual(logged.splice(0), []);
  },
};

await runChecks(checks, connect, url);
