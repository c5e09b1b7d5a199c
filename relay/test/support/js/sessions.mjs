// node sessions.mjs MODULES WS_URL: listeners that share a subscription, message options, and what a new session
// restores. Prints "ok", or the checks that fail.

import assert from "node:assert/strict";
import { once, reset, runChecks, sentBy, until } from "./module_tools.mjs";

const [modules, url] = process.argv.slice(2);
const { connect } = await import(`${modules}/relay.js`);
const { Queues } = await import(`${modules}/relay-queues.js`);

const checks = {
  async "a request of a closed client is not worth retrying"(ann) {
    ann.close();
    await assert.rejects(ann.call("anything"), { code: 44, temporary: false, outcome: "not_done" });
  },

  async "the program's own close calls no onEnd"(ann) {
    const ends = [];
    await ann.subscribe("closing", null, { onEnd: (error) => ends.push(error) });
    ann.close();
    assert.deepEqual(ends, []);
  },

  async "a refused first login has had no effect"() {
    const login = connect(url, { user: "tokened", token: "wrong" }).then((client) => client.close());
    await assert.rejects(login, { code: 20, temporary: false, outcome: "not_done" });
  },

  async "events skipped by skipOwn are not recovered for a later listener"(ann, bob) {
    const values = [];
    await ann.subscribe("kept.own", null, { skipOwn: true });
    await ann.publish("kept.own", "own");
    await ann.subscribe("kept.own", ({ value }) => values.push(value));
    await bob.publish("kept.own", "later");
    await until("the later event arrives", () => values.includes("later"));
    assert.deepEqual(values, ["later"]);
  },

  async "a pattern with tags recovers the events that it has missed"(ann, bob) {
    const values = [];
    const tags = { city: "berlin" };
    await ann.subscribe("kept.tagged.*", ({ value }) => values.push(value), { tags });
    await bob.publish("kept.tagged.a", "first", { tags });
    await until("the first event arrives", () => values.length);
    ann.socket.onmessage = null;
    await bob.publish("kept.tagged.a", "untagged");
    await bob.publish("kept.tagged.a", "missed", { tags });
    await reset(ann);
    await until("the missed event arrives", () => values.includes("missed"));
    assert.deepEqual(values, ["first", "missed"]);
  },

  async "a pattern with maxRate reports a gap in a new session"(ann, bob) {
    const values = [];
    const reports = [];
    ann.addEventListener("recovered", ({ detail }) => reports.push(detail));
    await ann.subscribe("kept.throttled.*", ({ value }) => values.push(value), { maxRate: 1 });
    await bob.publish("kept.throttled.a", "first");
    await until("the first event arrives", () => values.length);
    await reset(ann);
    await until("the gap is reported", () => reports.length);
    assert.deepEqual(reports, ["kept.throttled.*", "kept.throttled.a"].map((channel) => ({ channel, recovered: false })));
  },

  async "a job is renewed and acknowledged even at keptMax"(ann, bob) {
    const frames = sentBy(ann);
    const untilSent = (kind) => until(`${kind} is sent`, () => frames.some((frame) => frame.kind === kind));
    await new Queues(ann).consume("crowded", () => untilSent("renew"), { leaseMs: 1000 });
    ann.options.keptMax = 0;
    await new Queues(bob).enqueue("crowded", 1);
    await untilSent("ack");
  },

  async "skipOwn covers earlier sessions"(ann, bob) {
    const values = [];
    await ann.subscribe("kept.earlier", ({ value }) => values.push(value), { skipOwn: true });
    await ann.publish("kept.earlier", "own");
    await reset(ann);
    await bob.publish("kept.earlier", "later");
    await until("the later event arrives", () => values.includes("later"));
    assert.deepEqual(values, ["later"]);
  },

  async "an unanswered job with a key is sent again, and stored once"(ann) {
    const queues = new Queues(ann);
    const stored = new Promise((resolve) => (ann.socket.onmessage = resolve)); // The client misses the reply.
    const outcomes = Promise.allSettled([queues.enqueue("again", 1, { idempotencyKey: "a" }), queues.enqueue("again", 2)]);
    await stored;
    await reset(ann);
    const [keyed, plain] = await outcomes;
    assert.deepEqual([keyed.value?.offset, keyed.value?.repeated], [1, true]);
    assert.equal(plain.reason.outcome, "unknown");
  },

  async "a publication that is sent again stays ahead of later ones"(ann) {
    ann.socket.send = () => {};
    const first = ann.publish("kept.order", 1, { idempotencyKey: "a" });
    const second = once(ann, "away").then(() => ann.publish("kept.order", 2));
    await reset(ann);
    assert.deepEqual([(await first).offset, (await second).offset], [1, 2]);
  },

  async "a latest push replaces only those to the same target"(ann, bob) {
    const values = [];
    bob.onPush("move", ({ value }) => { values.push(value); });
    ann.addEventListener("away", () => {
      for (const [user, value] of [["bob", 1], ["bob", 2], ["ann", 3]]) {
        ann.push({ user }, "move", value, { ack: false, flags: ["latest"] });
      }
    }, { once: true });
    await reset(ann);
    await ann.push({ user: "bob" }, "move", "last");
    await until("the last push arrives", () => values.includes("last"));
    assert.deepEqual(values, [2, "last"]);
  },

  async "an explicit consumer keeps a message when its handler throws"(ann) {
    const [queues, frames] = [new Queues(ann), sentBy(ann)];
    let delivery;
    await queues.consume("explicit", (each) => {
      delivery = each;
      throw new Error("no");
    }, { explicit: true });
    await Promise.all([once(ann, "trouble"), queues.enqueue("explicit", 1)]);
    await delivery.ack();
    assert.ok(!frames.some(({ kind }) => kind === "nack"));
  },

  async "the credit of a handler that has thrown is freed when the lease expires"(ann) {
    const queues = new Queues(ann);
    const jobs = [];
    const started = performance.now();
    await Promise.all([queues.enqueue("thrown", "bad"), queues.enqueue("thrown", "next")]);
    await queues.consume("thrown", (job) => {
      jobs.push(job);
      if (job.value === "bad") throw new Error("no");
    }, { explicit: true, credits: 1, leaseMs: 300 });
    await until("another job arrives", () => jobs.length > 1);
    assert.ok(performance.now() - started >= 300);
    await jobs[0].ack();
  },

  async "a listener that fails or leaves does not affect the others"(ann, bob) {
    const values = [];
    const failing = ann.subscribe("shared", null, { token: () => Promise.reject(new Error("no token")) });
    const staying = ann.subscribe("shared", ({ value }) => values.push(value), { token: async () => undefined });
    await assert.rejects(failing, /no token/);
    await staying;
    const watching = await ann.subscribe("shared", null, { presence: true });
    const frames = sentBy(ann);
    await watching.unsubscribe();
    assert.deepEqual(frames.map(({ kind, body }) => [kind, body.presence]), [["subscribe", false]]);
    await bob.publish("shared", 1);
    await until("the event arrives", () => values.length === 1);
  },

  async "listeners that join together send one subscribe request at a time"(ann) {
    const directions = [];
    ann.onframe = (direction, text) => {
      if (["subscribe", "reply"].includes(JSON.parse(text).kind)) directions.push(direction);
    };
    await Promise.all([ann.subscribe("kept.both"), ann.subscribe("kept.both", null, { presence: true })]);
    assert.deepEqual(directions, ["out", "in", "out", "in"]);
  },

  async "a subscription that a new session refuses is ended"(ann) {
    let failure;
    await ann.subscribe("closed", null, { onEnd: (error) => (failure = error) });
    ann.options.user = "limited";
    await reset(ann);
    await until("it ends", () => failure);
    assert.deepEqual([failure.code, ann.subscriptions.size], [21, 0]);
  },

  async "a handler of a lost session does not answer a call of the next"(ann, bob) {
    const running = [];
    await ann.register("report", (name, call) => new Promise((resolve) => running.push(() => {
      call.progress(name);
      resolve(name);
    })), { policy: "last" });
    bob.call("report", "first").catch(() => {});
    await until("the first call runs", () => running.length === 1);
    await reset(ann);
    await ann.presence("report"); // Its reply follows that of the registration.
    const progress = [];
    const second = bob.call("report", "second", { onProgress: (name) => progress.push(name) });
    await until("the second call runs", () => running.length === 2);
    for (const finish of running) finish();
    assert.deepEqual([await second, progress], ["second", ["second"]]);
  },

  async "the most specific procedure handles a call"(ann, bob) {
    for (const pattern of ["math.**", "math.*.*", "math.int.*"]) await ann.register(pattern, () => pattern);
    assert.deepEqual([await bob.call("math.int.add"), await bob.call("math.real.add")], ["math.int.*", "math.*.*"]);
  },

  async "camel-cased options become the protocol's fields"(ann) {
    const frames = sentBy(ann);
    await ann.publish("kept.camel", 1, { ttlMs: 5000, idempotencyKey: "a", orderingKey: "b", conflationKey: "c" });
    const due = Date.now() + 60_000;
    await new Queues(ann).enqueue("camel", 1, { idempotencyKey: "d", deliverAt: new Date(due) });
    const [{ ttl_ms, idempotency_key, ordering_key, conflation_key }, { level, deliver_at }] = frames;
    assert.deepEqual([ttl_ms, idempotency_key, ordering_key, conflation_key], [5000, "a", "b", "c"]);
    assert.deepEqual([level, deliver_at], [2, due]);
  },
};

await runChecks(checks, connect, url);
