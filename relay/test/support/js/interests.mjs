// node interests.mjs MODULES WS_URL: joins, leaves and closing at awkward moments. Prints "ok", or the checks that fail.

import assert from "node:assert/strict";
import { mock } from "node:test";
import { once, reset, runChecks, sentBy, until } from "./module_tools.mjs";

const [modules, url] = process.argv.slice(2);
const { Client, ErrorCode, connect, matches } = await import(`${modules}/relay.js`);
const { Queues } = await import(`${modules}/relay-queues.js`);

function ignore() {}

/** Makes the connection lose whatever the client sends. */
function mute(client) {
  client.socket.send = ignore;
}

function loseRepliesToPublications({ socket }) {
  const { onmessage } = socket;
  socket.onmessage = (event) => JSON.parse(event.data).offset || onmessage(event);
}

async function resume(client) {
  client.socket.close();
  await once(client, "resumed");
}

/** Resolves when the node has handled everything that the client has sent. */
function roundTrip(client) {
  return client.presence("nobody");
}

/** Resolves with the result of `action()`, which runs when the client has lost its connection. */
function whileAway(client, action) {
  return once(client, "away").then(action);
}

/** Lets the requests that `start()` returns time out, and then resumes the session. */
async function timeOut(client, start) {
  mute(client);
  client.options.requestTimeoutMs = 0;
  await Promise.all(start().map((request) => assert.rejects(request, { code: ErrorCode.DEADLINE })));
  client.options.requestTimeoutMs = 30_000;
  await resume(client);
  await roundTrip(client);
}

function joinAll(client, name) {
  return [client.subscribe(name), client.register(name, () => name), new Queues(client).consume(name, ignore)];
}

/** Resolves with the numbers of subscribers, providers and consumers that the node has for a name. */
async function countHolders(observer, name) {
  const { count } = await observer.presence(name);
  const providers = await observer.register(name, ignore).then((each) => each.unregister().then(() => 0), () => 1);
  const { consumers } = await new Queues(observer).command(name, "info");
  return [count, providers, consumers];
}

const checks = {
  async "unanswered joins move to a new session"(ann, bob) {
    mute(ann);
    await Promise.all([...joinAll(ann, "moved"), ann.setWill("moved", 1), reset(ann)]);
    assert.deepEqual(await countHolders(bob, "moved"), [1, 1, 1]);
    assert.equal(await bob.call("moved"), "moved");
  },

  async "joins that time out are undone"(ann, bob) {
    await timeOut(ann, () => joinAll(ann, "undone"));
    assert.deepEqual(await countHolders(bob, "undone"), [0, 0, 0]);
  },

  async "leaves that time out are still sent"(ann, bob) {
    const [subscription, registration, consumer] = await Promise.all(joinAll(ann, "left"));
    await timeOut(ann, () => [subscription.unsubscribe(), registration.unregister(), consumer.stop()]);
    assert.deepEqual(await countHolders(bob, "left"), [0, 0, 0]);
  },

  async "leaves succeed if their session is lost"(ann) {
    const [subscription, registration, consumer] = await Promise.all(joinAll(ann, "lost"));
    mute(ann);
    const leaves = [subscription.unsubscribe(), registration.unregister(), consumer.stop()];
    const frames = sentBy(ann);
    await Promise.all([...leaves, reset(ann)]);
    assert.deepEqual(frames.map(({ kind }) => kind), ["hello"]);
  },

  async "a leave is sent although too many requests are pending"(ann, bob) {
    const subscription = await ann.subscribe("crowded");
    Object.assign(ann.options, { pendingMax: 0, keptMax: 0 });
    await subscription.unsubscribe();
    assert.equal((await bob.presence("crowded")).count, 0);
  },

  async "a bind that is accepted after its timeout is kept"(ann) {
    await timeOut(ann, () => [ann.bind({})]);
    assert.equal(ann.user, "");
    await reset(ann);
    await roundTrip(ann);
    assert.equal(ann.user, "");
  },

  async "a message stays ahead of a later bind in a new session"(ann, bob) {
    const sent = whileAway(ann, () => Promise.all([ann.publish("kept.ahead", 1, { ack: false }), ann.bind({})]));
    await Promise.all([sent, reset(ann)]);
    assert.deepEqual((await bob.history("kept.ahead")).events.map(({ from }) => from.user), ["ann"]);
  },

  async "a publication is not repeated under the name of a later bind"(ann) {
    loseRepliesToPublications(ann);
    const failure = assert.rejects(ann.publish("kept.renamed", 1, { idempotencyKey: "a" }), { outcome: "unknown" });
    await ann.bind({});
    await Promise.all([failure, reset(ann)]);
  },

  async "a publication is not repeated under the name of a bind that a resume confirms"(ann, bob) {
    ann.socket.onmessage = null;
    const failure = assert.rejects(ann.publish("kept.resumed", 1, { idempotencyKey: "a" }), { outcome: "unknown" });
    const bound = ann.bind({});
    await bob.subscribe("resumed", () => ann.socket.close());
    await Promise.all([ann.publish("resumed", 1, { ack: false }), once(ann, "away")]);
    ann.addEventListener("resumed", () => loseRepliesToPublications(ann));
    await bound;
    await Promise.all([failure, reset(ann)]);
  },

  async "messages do not wait for a bind that cannot be repeated"(ann) {
    await ann.bind({});
    const kinds = [];
    ann.addEventListener("trouble", ({ detail }) => kinds.push(detail.message.kind));
    ann.options.trace = () => assert.fail("no tracer");
    await reset(ann);
    ann.options.trace = undefined;
    await until("both problems are reported", () => kinds.length === 2);
    assert.deepEqual(kinds, ["bind", "welcome"]);
    await ann.publish("unbound", 1);
  },

  async "changes that wait for their turn do not time out while the node answers"(ann) {
    const subscription = await ann.subscribe("busy");
    ann.options.requestTimeoutMs = 1000;
    clearTimeout(ann.heartbeat); // The mock cannot clear a real timer.
    mock.timers.enable({ apis: ["setTimeout"] });
    ann.onframe = (direction) => direction === "in" && mock.timers.tick(500);
    const changes = Array.from({ length: 10 }, (_, number) => subscription.setInfo(number));
    await Promise.all(changes).finally(() => {
      ann.onframe = null;
      mock.timers.reset();
    });
  },

  async "a revocation that overtakes the reply ends a registration, unless it is for a predecessor"(ann, bob) {
    const ended = [];
    const registerAndRevoke = (name) => {
      const registered = ann.register(name, () => name, { onEnd: () => ended.push(name) });
      ann.socket.onmessage({ data: JSON.stringify({ kind: "unregister", name, error: ErrorCode.DENIED }) });
      return registered;
    };
    const old = await ann.register("successor", ignore);
    await Promise.all([old.unregister(), registerAndRevoke("successor"), registerAndRevoke("overtaken")]);
    assert.deepEqual(ended, ["overtaken"]);
    assert.equal(await bob.call("successor"), "successor");
  },

  async "a consumer whose replacement is refused does not stay on the node"(ann, bob) {
    await new Queues(ann).consume("reloaded", ignore);
    await assert.rejects(new Queues(ann).consume("reloaded", ignore, { credits: -1 }), { outcome: "not_done" });
    await roundTrip(ann);
    assert.deepEqual(await countHolders(bob, "reloaded"), [0, 0, 0]);
  },

  async "a lost session's job neither reports progress nor extends a lease in the next"(ann) {
    const queues = new Queues(ann);
    let job;
    const work = (delivery) => {
      job = delivery;
      return once(ann, "closed");
    };
    await queues.consume("reported", work, { track: true });
    await queues.enqueue("reported", 1, { track: true });
    await until("the job arrives", () => job);
    await reset(ann); // The lost session still holds the job.
    const frames = sentBy(ann);
    job.progress(1);
    await until("the report is sent", () => frames.length);
    assert.deepEqual(frames[0].body, { extend: false });
  },

  async "a subscription before the first welcome gets its history"(ann) {
    await ann.publish("kept.early", 1);
    const early = new Client(url);
    const values = [];
    await Promise.all([early.subscribe("kept.early", ({ value }) => values.push(value), { since: 0 }), early.connect()]);
    await until("the history arrives", () => values.length).finally(() => early.close());
  },

  async "an event reaches the matching subscriptions in their order, and looks at no others"(ann) {
    const patterns = ["t.**", "t.a.b", "t.*.b", "t.a", "t.*", "t.a.**", "t.*.*", "t.b", "t.a.b.c"];
    const heard = [];
    const handles = [];
    for (const pattern of patterns) handles.push(await ann.subscribe(pattern, () => heard.push(pattern)));
    await handles[patterns.indexOf("t.a")].unsubscribe();
    ann.subscriptions[Symbol.iterator] = () => assert.fail("all subscriptions are searched");
    for (const name of ["t", "t.a", "t.b", "t.a.b", "t.c.b", "t.a.b.c", "u.a"]) {
      ann._deliver({ kind: "event", name });
      assert.deepEqual(heard.splice(0), patterns.filter((pattern) => pattern !== "t.a" && matches(pattern, name)), name);
    }
    await Promise.all(handles.map((handle) => handle.unsubscribe()));
    assert.equal(ann.subscriptions.tree.children.size, 0);
  },

  async "a subscription that a callback makes gets the event that caused it"(ann) {
    const heard = [];
    let subscribing;
    await ann.subscribe("found.*", ({ name }) => {
      heard.push("pattern");
      subscribing ??= ann.subscribe(name, () => heard.push("name"));
    });
    await ann.publish("found.a", 1);
    await until("the event arrives", () => subscribing);
    await subscribing;
    assert.deepEqual(heard, ["pattern", "name"]);
  },

  async "a subscription that a callback makes gets the change of presence that caused it"(ann, bob) {
    const heard = [];
    let subscribing;
    const onJoined = ({ user }) => {
      if (user === "bob") subscribing ??= ann.subscribe("met.*", ignore, { onJoined: (member) => heard.push(member.user) });
    };
    await ann.subscribe("met.a", ignore, { presence: true, onJoined });
    await bob.subscribe("met.a", ignore, { presence: true });
    await until("bob joins", () => subscribing);
    await subscribing;
    assert.deepEqual(heard, ["bob"]);
  },

  async "a new listener gets nothing of its predecessor"(ann, bob) {
    const old = await ann.subscribe("replaced");
    ann.socket.onmessage = null;
    await bob.publish("replaced", "old");
    const values = [];
    await Promise.all([old.unsubscribe(), ann.subscribe("replaced", ({ value }) => values.push(value)), resume(ann)]);
    await ann.publish("replaced", "new");
    assert.deepEqual(values, ["new"]);
  },

  async "a replay is not preceded by the events of a pattern"(ann, bob) {
    await bob.publish("kept.replay.a", 1);
    await ann.subscribe("kept.replay.*");
    ann.socket.onmessage = null;
    await bob.publish("kept.replay.a", 2);
    const values = [];
    await Promise.all([ann.subscribe("kept.replay.a", ({ value }) => values.push(value), { since: 0 }), resume(ann)]);
    await until("the replay arrives", () => values.length >= 2);
    assert.deepEqual(values, [1, 2]);
  },

  async "a replay without a history gets no earlier event of a pattern"(ann) {
    await ann.subscribe("overlap.*");
    ann.publish("overlap.a", "earlier", { ack: false });
    const values = [];
    await ann.subscribe("overlap.a", ({ value }) => values.push(value), { last: 5 });
    await ann.publish("overlap.a", "later");
    assert.deepEqual(values, ["later"]);
  },

  async "a replay without a history gets no event of a pattern that was left"(ann) {
    const pattern = await ann.subscribe("left.*");
    ann.publish("left.a", "earlier", { ack: false });
    const values = [];
    await Promise.all([pattern.unsubscribe(), ann.subscribe("left.a", ({ value }) => values.push(value), { last: 5 })]);
    await ann.publish("left.a", "later");
    assert.deepEqual(values, ["later"]);
  },

  async "a change that a new session refuses does not end the subscription"(ann) {
    const values = [];
    const subscription = await ann.subscribe("changed", ({ value }) => values.push(value));
    mute(ann);
    await Promise.all([assert.rejects(subscription.setInfo("x".repeat(5000)), { code: ErrorCode.LIMIT }), reset(ann)]);
    await ann.publish("changed", 1);
    assert.deepEqual(values, [1]);
  },

  async "neither an old handle nor a second attempt ends a registration"(ann, bob) {
    const old = await ann.register("twice", () => "old");
    await old.unregister();
    await ann.register("twice", () => "new");
    await assert.rejects(old.unregister(), { code: ErrorCode.NOT_FOUND });
    await assert.rejects(ann.register("twice", ignore), { code: ErrorCode.CONFLICT });
    assert.equal(await bob.call("twice"), "new");
  },

  async "a registration whose name is taken keeps asking, with or without onEnd"(ann) {
    await ann.bind({}); // The lost session of a named user would yield to the new one.
    const codes = [];
    await ann.register("heard", ignore, { onEnd: ({ code }) => codes.push(code) });
    await ann.register("unheard", ignore);
    ann._instance = "another"; // The lost session still holds both names, and now counts as another client's.
    const [{ error }] = await Promise.all([once(ann, "trouble"), reset(ann)]);
    const frames = sentBy(ann);
    const askedNames = () => new Set(frames.filter(({ kind }) => kind === "register").map(({ name }) => name));
    await until("both names are asked for again", () => askedNames().size === 2);
    assert.deepEqual([error.code, codes], [ErrorCode.CONFLICT, []]);
  },

  async "a stopped consumer's job is not settled in the next session"(ann) {
    const queues = new Queues(ann);
    const jobs = [];
    const consumer = await queues.consume("outlived", (job) => jobs.push(job), { explicit: true });
    await Promise.all([queues.enqueue("outlived", 1), queues.enqueue("outlived", 2)]);
    await until("both jobs arrive", () => jobs.length === 2);
    await consumer.stop();
    const frames = sentBy(ann);
    await Promise.all([assert.rejects(whileAway(ann, () => jobs[0].ack()), { code: ErrorCode.NOT_FOUND }), reset(ann)]);
    await assert.rejects(jobs[1].ack(), { code: ErrorCode.NOT_FOUND });
    assert.ok(!frames.some(({ kind }) => kind === "ack"));
  },

  async "a position that was evicted and found again prevents a second replay"(ann) {
    ann.options.positionsMax = 1;
    const values = [];
    await ann.subscribe("kept.evicted", ({ value }) => values.push(value), { last: 10 });
    await ann.subscribe("kept.evicting.*", ignore);
    await ann.publish("kept.evicting.a", 0);
    await ann.publish("kept.evicted", 1);
    await until("the first event arrives", () => values.length);
    await reset(ann);
    await ann.publish("kept.evicted", 2);
    await until("the second event arrives", () => values.includes(2));
    assert.deepEqual(values, [1, 2]);
  },

  async "closing says which requests were never sent"(ann) {
    mute(ann);
    const sent = ann.publish("closing", 1);
    ann.socket.close();
    await once(ann, "away");
    const unsent = ann.publish("closing", 2);
    ann.close();
    await assert.rejects(sent, { message: "the client is closed", outcome: "unknown" });
    await assert.rejects(unsent, { message: "the client is closed", outcome: "not_done" });
    await assert.rejects(ann.connect(), /create a new one/);
  },

  async "a leave succeeds if the client closes before or after it"(ann) {
    const leaves = [];
    for (const name of ["before", "after"]) {
      const shared = await ann.subscribe(`${name}.shared`, ignore, { presence: true });
      await ann.subscribe(`${name}.shared`, ignore);
      const subscription = await ann.subscribe(name, ignore);
      const registration = await ann.register(name, ignore);
      const consumer = await new Queues(ann).consume(name, ignore);
      leaves.push([shared.unsubscribe, subscription.unsubscribe, registration.unregister, consumer.stop]);
    }
    const early = leaves[0].map((leave) => leave());
    ann.close();
    await Promise.all([...early, ...leaves[1].map((leave) => leave())]);
  },

  async "closing before the welcome ends the session"(ann) {
    let hasLeft = false;
    await ann.subscribe("$user.hasty", null, { onVacated: () => (hasLeft = true) });
    const hasty = new Client(url, { user: "hasty" });
    hasty.onframe = (direction) => direction === "in" && hasty.close();
    await assert.rejects(hasty.connect(), /the client is closed/);
    await until("the user is offline", () => hasLeft);
  },
};

await runChecks(checks, connect, url);
