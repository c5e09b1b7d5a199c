// node live_queries.mjs WS_URL SECRET HOOK_PORT: tests `live` and `useLive`, in a project that has the packed client.
// Users may subscribe to `board.*` and `short.*`, which have histories, and to `plain`. `private.*` needs a token.
// The node asks a hook at HOOK_PORT before it allows `board.approved`.

import assert from "node:assert/strict";
import { createHmac } from "node:crypto";
import { createServer } from "node:http";
import { after, afterEach, beforeEach, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { JSDOM } from "jsdom";
import WebSocket from "ws";
import { StrictMode, createElement as h } from "react";
import { renderToString } from "react-dom/server";
import { Client, ErrorCode, SignedOut, connect } from "relay-messaging";
import { live } from "relay-messaging/live";
import { RelayProvider, useLive } from "relay-messaging/react";
import { once, reset, sentBy, until } from "./module_tools.mjs";

globalThis.window = new JSDOM("").window;
globalThis.document = window.document;
const { createRoot } = await import("react-dom/client");
const warnings = [];
console.error = console.warn = (...values) => warnings.push(values);

const [url, secret, hookPort] = process.argv.slice(2);
const PAUSE_MS = 5;
/** Long enough for a load that should not happen to show itself. */
const SETTLE_MS = 30 * PAUSE_MS;

function sign(claims, lifetimeS = 600) {
  const encode = (value) => Buffer.from(JSON.stringify(value)).toString("base64url");
  const text = `${encode({ alg: "HS256" })}.${encode({ sub: "ann", ...claims, exp: Date.now() / 1000 + lifetimeS })}`;
  return `${text}.${createHmac("sha256", secret).update(text).digest("base64url")}`;
}

const login = sign({ permissions: { subscribe: ["board.*", "short.*", "plain"] } });
const backend = await connect({ url, WebSocket, token: sign({ sub: "site", permissions: { publish: ["**"] } }) });
const cleanups = [];
let boardCount = 0;
let client;

/** Returns a client that has not connected. While its `isOffline` is set, it cannot. */
function createClient() {
  class Socket extends WebSocket {
    constructor(address, protocols) {
      super(created.isOffline ? `${address}/missing` : address, protocols);
    }
  }
  const created = new Client({ url, WebSocket: Socket, token: login, backoffMinMs: 1, backoffMaxMs: 20, connectTimeoutMs: Infinity });
  cleanups.push(() => created.close());
  return created;
}

beforeEach(async () => {
  client = createClient();
  await client.connect();
});
afterEach(() => {
  for (const cleanup of cleanups.splice(0).reverse()) cleanup();
  assert.deepEqual(warnings.splice(0), []);
});
after(() => backend.close());

/** The application's side: a version that a view returns, and a channel that announces its changes. */
class Board {
  constructor(prefix = "board") {
    this.channel = `${prefix}.${boardCount++}`;
    this.version = 0;
    this.loads = [];
    this.beforeAnswer = () => {};
  }

  load = async ({ signal }) => {
    const { version } = this;
    const load = { signal, startedAt: performance.now() };
    this.loads.push(load);
    try {
      await this.beforeAnswer();
    } finally {
      load.endedAt = performance.now();
    }
    return version;
  };

  async write() {
    this.version += 1;
    await backend.publish(this.channel, "changed");
  }

  /** Delays the answers until the returned function is called. */
  hold() {
    let release;
    const released = new Promise((resolve) => (release = resolve));
    this.beforeAnswer = () => released;
    return release;
  }

  /** Returns the times between the end of each load and the start of the next. */
  get pausesMs() {
    return this.loads.slice(1).map(({ startedAt }, index) => startedAt - this.loads[index].endedAt);
  }
}

/** Starts a query. The result is its store, with the `states` so far and a function to `stop` it. */
function watch(board, options = {}, { channels = board.channel, on = client } = {}) {
  const query = live(on, channels, board.load, { pauseMs: PAUSE_MS, ...options });
  const states = [];
  const stop = query.subscribe((state) => states.push(state));
  cleanups.push(stop);
  return { ...query, states, stop };
}

const shows = (query, status, value) => until(`it is ${status} with ${value}`, () => (
  query.get().status === status && query.get().value === value));

async function watchUntilLive(board, options, target) {
  const query = watch(board, options, target);
  await shows(query, "live", board.version);
  return query;
}

async function errorOf(query) {
  await until("it has an error and a value", () => query.get().error && query.get().status === "stale");
  return query.get().error;
}

/** Returns the error of a channel that is not retried, which the console must show too. */
async function finalErrorOf(query) {
  const error = await errorOf(query);
  assert.deepEqual(warnings.splice(0), [[`relay: a live query stays stale: ${error.message}`]]);
  return error;
}

/** Runs `action` while the client is offline. Unless it `resumes`, it then starts a new session. */
async function duringOutage(action, { resumes = false } = {}) {
  client.isOffline = true;
  if (!resumes) client.welcome.secret = undefined;
  client.socket.terminate();
  await once(client, "away");
  await action();
  client.isOffline = false;
  await once(client, resumes ? "resumed" : "reset");
}

// --- loading ---------------------------------------------------------------------------------------------------------

test("an announcement causes a load", async () => {
  const board = new Board();
  const query = await watchUntilLive(board);
  await board.write();
  await shows(query, "live", 1);
  assert.deepEqual(query.states[0], { value: undefined, status: "loading", error: undefined });
});

test("each of several channels causes a load", async () => {
  const [board, other] = [new Board(), new Board()];
  const query = await watchUntilLive(board, {}, { channels: [board.channel, other.channel] });
  board.version = 1;
  await other.write();
  await shows(query, "live", 1);
});

test("announcements during a load cause one more, after it", async () => {
  const board = new Board();
  const query = await watchUntilLive(board);
  const loadCount = board.loads.length;
  const release = board.hold();
  await board.write();
  await until("a load has begun", () => board.loads.length > loadCount);
  for (let count = 0; count < 4; count += 1) await board.write();
  await until("all have arrived", () => client.position(board.channel).offset === 5);
  assert.equal(board.loads.length, loadCount + 1);
  release();
  await shows(query, "live", 5);
  await sleep(SETTLE_MS);
  assert.equal(board.loads.length, loadCount + 2);
});

test("under steady writes, the value advances at most five times a second", async () => {
  const board = new Board();
  const query = await watchUntilLive(board, { pauseMs: undefined });
  while (new Set(query.states.map(({ value }) => value)).size < 5) await board.write();
  assert.ok(Math.min(...board.pausesMs) > 195, `${board.pausesMs}`);
});

test("a slow view gets a longer pause", async () => {
  const board = new Board();
  board.beforeAnswer = () => sleep(200);
  const query = await watchUntilLive(board);
  await board.write();
  await shows(query, "live", 1);
  assert.ok(board.pausesMs.at(-1) > 150, `${board.pausesMs}`);
});

test("a failed load is retried with a growing pause, and the value remains", async () => {
  const board = new Board();
  const query = await watchUntilLive(board);
  const loadCount = board.loads.length;
  board.beforeAnswer = () => assert.ok(board.loads.length > loadCount + 3, "status 503");
  await board.write();
  await shows(query, "live", 1);
  assert.ok(query.states.some(({ status, value, error }) => status === "stale" && value === 0 && error?.message === "status 503"));
  assert.equal(query.get().error, undefined);
  assert.ok(board.pausesMs.at(-1) > 300, `${board.pausesMs}`);
});

test("a load that throws SignedOut is repeated only on request", async () => {
  const board = new Board();
  const query = await watchUntilLive(board);
  board.beforeAnswer = () => Promise.reject(new SignedOut());
  await board.write();
  assert.ok(await errorOf(query) instanceof SignedOut);
  board.beforeAnswer = () => {};
  await sleep(2 * SETTLE_MS);
  assert.equal(query.get().value, 0);
  query.refresh();
  await shows(query, "live", 1);
});

test("a load that hangs is aborted and retried, and its late result is ignored", async (context) => {
  const board = new Board();
  const query = await watchUntilLive(board);
  const timers = context.mock.method(globalThis, "setTimeout");
  const release = board.hold();
  query.refresh();
  const deadline = () => timers.mock.calls.find((call) => call.arguments[1] === 30_000);
  await until("the load has begun", deadline);
  const { signal } = board.loads.at(-1);
  board.version = 1;
  board.beforeAnswer = () => {};
  deadline().arguments[0]();
  await shows(query, "live", 1);
  release();
  await sleep(PAUSE_MS);
  assert.deepEqual([signal.reason.code, query.get().value], [ErrorCode.DEADLINE, 1]);
});

test("a change that nobody announces is shown by the periodic load, and the status stays live", async () => {
  const board = new Board();
  const query = await watchUntilLive(board, { reloadMs: 20 });
  const stateCount = query.states.length;
  for (const version of [1, 2]) {
    board.version = version;
    await shows(query, "live", version);
  }
  assert.deepEqual(query.states.slice(stateCount).map(({ status }) => status), ["live", "live"]);
});

test("by default, the periodic load is due in four to five minutes, and each load postpones it", async (context) => {
  const [timers, cleared] = ["setTimeout", "clearTimeout"].map((name) => context.mock.method(globalThis, name));
  const pending = () => timers.mock.calls.filter(({ arguments: [, delayMs], result }) => (
    delayMs >= 240_000 && delayMs <= 300_000 && !cleared.mock.calls.some((call) => call.arguments[0] === result)));
  const board = new Board();
  const query = await watchUntilLive(board);
  await board.write();
  await shows(query, "live", 1);
  assert.equal(pending().length, 1);
  query.stop();
  assert.equal(pending().length, 0);
});

for (const reloadMs of [Infinity, 2 ** 32]) {
  test(`a reloadMs of ${reloadMs} causes no load`, async () => {
    const board = new Board();
    await watchUntilLive(board, { reloadMs });
    const loadCount = board.loads.length;
    await sleep(SETTLE_MS);
    assert.equal(board.loads.length, loadCount);
  });
}

test("the periodic load ends with the client", async () => {
  const board = new Board();
  await watchUntilLive(board, { reloadMs: 10 });
  client.close();
  const loadCount = board.loads.length;
  await sleep(SETTLE_MS);
  assert.ok(board.loads.length <= loadCount + 1); // One may have been due already.
});

// --- outages ---------------------------------------------------------------------------------------------------------

test("the first load does not wait for a connection, and a second follows the subscription", async () => {
  const board = new Board();
  const offline = createClient();
  offline.isOffline = true;
  offline.connect();
  const query = watch(board, {}, { on: offline });
  await shows(query, "stale", 0);
  await board.write();
  offline.isOffline = false;
  await shows(query, "live", 1);
  assert.ok(!query.states.some(({ status, value }) => status === "live" && value === 0));
});

test("the first load does not wait for a node that has fallen silent", async () => {
  client.socket.pause();
  await shows(watch(new Board()), "stale", 0);
  client.socket.resume();
});

for (const resumes of [true, false]) {
  const session = resumes ? "a resumed session" : "a new session";

  test(`${session} that missed nothing causes no load`, async () => {
    const board = new Board();
    const query = await watchUntilLive(board);
    const loadCount = board.loads.length;
    await duringOutage(() => assert.deepEqual(query.get(), { value: 0, status: "stale", error: undefined }), { resumes });
    await shows(query, "live", 0);
    await sleep(SETTLE_MS);
    assert.equal(board.loads.length, loadCount);
  });

  test(`${session} shows what it has missed`, async () => {
    const board = new Board();
    const query = await watchUntilLive(board);
    await duringOutage(() => board.write(), { resumes });
    await shows(query, "live", 1);
  });
}

test("a new session is stale until it has recovered", async () => {
  const query = await watchUntilLive(new Board());
  let status;
  client.addEventListener("reset", () => (status = query.get().status));
  await reset(client);
  assert.equal(status, "stale");
});

test("after a failed recovery, the status is stale until a new load has ended", async () => {
  const board = new Board("short");
  const query = await watchUntilLive(board);
  const loadCount = board.loads.length;
  const release = board.hold();
  await duringOutage(() => Promise.all([board.write(), board.write(), board.write()]));
  await until("a load has begun", () => board.loads.length > loadCount);
  assert.equal(query.get().status, "stale");
  release();
  await shows(query, "live", 3);
});

test("a query is stale while its node cannot read the history", async () => {
  const board = new Board();
  const query = await watchUntilLive(board);
  const cutOff = Object.assign(new Error("this node has lost Redis"), { temporary: true });
  client._page = () => Promise.reject(cutOff);
  client.positions.leftOut();
  assert.equal(await errorOf(query), cutOff);

  board.version = 1;
  delete client._page;
  await shows(query, "live", 1);
});

test("a query is stale while its node has only a copy of the history that may be old", async () => {
  const board = new Board();
  const query = await watchUntilLive(board);
  const readPage = client._page.bind(client);
  client._page = async (...request) => {
    const { messages, end } = await readPage(...request);
    return { messages, end: { ...end, stale: true } };
  };
  client.positions.leftOut();
  assert.match((await errorOf(query)).message, /majority/);

  board.version = 1;
  delete client._page;
  client.positions.leftOut();
  await shows(query, "live", 1);
});

test("dropped frames cause a load", async () => {
  const board = new Board();
  const query = await watchUntilLive(board);
  board.version = 1;
  client.dispatchEvent(new CustomEvent("gap", { detail: { frames: 1 } }));
  assert.equal(query.get().status, "stale");
  await shows(query, "live", 1);
});

test("the load after an outage is delayed at random, with the status stale", async (context) => {
  const board = new Board();
  const query = await watchUntilLive(board, { pauseMs: 50 });
  context.mock.method(Math, "random", () => 0.99);
  let recoveredAt;
  client.addEventListener("recovered", () => (recoveredAt = performance.now()));
  await duringOutage(() => board.write());
  await shows(query, "live", 1);
  assert.ok(board.loads.at(-1).startedAt - recoveredAt > 300);
  assert.equal(query.states.at(-2).status, "stale");
});

test("a closed client is an error", async () => {
  const query = await watchUntilLive(new Board());
  client.close();
  assert.equal((await errorOf(query)).code, ErrorCode.CONNECTION_CLOSED);
});

for (const seed of [1, 2, 3, 4, 5]) {
  test(`writes, slow and failing loads and lost sessions in the order of seed ${seed}`, async () => {
    let state = seed;
    const random = (count) => (state = (state * 48_271) % 2_147_483_647) % count;
    const board = new Board(seed % 2 ? "short" : "board");
    const query = watch(board);
    const write = () => Promise.all(Array.from({ length: random(4) }, () => board.write()));
    const delays = Array.from({ length: 50 }, () => random(30));
    board.beforeAnswer = async () => {
      const delayMs = delays[board.loads.length % delays.length];
      await sleep(delayMs);
      if (delayMs % 7 === 0) throw new Error("status 503");
    };
    const steps = [write, write, () => sleep(random(30)), () => duringOutage(write), () => duringOutage(write, { resumes: true })];
    for (let round = 0; round < 4; round += 1) {
      for (let count = 0; count < 8; count += 1) await steps[random(steps.length)]();
      await shows(query, "live", board.version);
    }
    const values = query.states.map(({ value }) => value ?? -1);
    assert.deepEqual(values, values.toSorted((one, other) => one - other));
    assert.ok(board.pausesMs.every((pauseMs) => pauseMs >= 0), "loads have overlapped");
  });
}

// --- channels --------------------------------------------------------------------------------------------------------

test("a channel without a history is an error", async () => {
  const query = watch(new Board(), {}, { channels: "plain" });
  assert.match((await finalErrorOf(query)).message, /plain has no history.*history: \{\}/);
});

test("a denied channel is an error, and is tried again on request", async () => {
  const board = new Board("private");
  const query = watch(board);
  const error = await finalErrorOf(query);
  assert.equal(error.code, ErrorCode.DENIED);
  assert.match(error.message, /`subscribe` permission.*`token`/);
  await client.refresh(sign({ permissions: { subscribe: [board.channel] } }));
  query.refresh();
  await shows(query, "live", 0);
});

test("a private channel is stale from its token's expiry until it has a new one", async () => {
  const board = new Board("private");
  let lifetimeS = 3;
  let renewal;
  const token = async (channel) => {
    await renewal;
    return sign({ channel }, lifetimeS);
  };
  const query = await watchUntilLive(board, { token });
  let allowRenewal;
  renewal = new Promise((resolve) => (allowRenewal = resolve));
  await shows(query, "stale", 0);
  await board.write();
  lifetimeS = 600;
  allowRenewal();
  await shows(query, "live", 1);
});

test("a subscription whose approval has expired is replaced", async () => {
  let approvalCount = 0;
  const hook = createServer((request, response) => {
    response.writeHead(200, { "Content-Type": "application/json", Connection: "close" });
    response.end(JSON.stringify({ expires_in_s: approvalCount++ ? 600 : 1 }));
  }).listen(Number(hookPort), "127.0.0.1");
  cleanups.push(() => hook.close());
  const query = watch(new Board(), {}, { channels: "board.approved" });
  await until("it has been approved again", () => approvalCount === 2);
  await shows(query, "live", 0);
});

test("a subscription that fails for the time being is tried again by itself", async () => {
  const board = new Board("private");
  client.options.connectTimeoutMs = 1000; // The client itself then does not repeat the token function.
  let isFailing = true;
  const query = watch(board, { token: (channel) => (isFailing ? Promise.reject(new Error("status 503")) : sign({ channel })) });
  assert.equal((await errorOf(query)).message, "status 503");
  isFailing = false;
  await shows(query, "live", 0);
});

test("a subscription that the node ends is an error", async () => {
  const query = await watchUntilLive(new Board());
  await client.refresh(sign({ permissions: { subscribe: ["plain"] } }));
  assert.equal((await finalErrorOf(query)).code, ErrorCode.DENIED);
});

test("a query that stops leaves the page's subscription and another query alone", async () => {
  const board = new Board();
  const events = [];
  await client.subscribe(board.channel, (event) => events.push(event));
  const [first, second] = [await watchUntilLive(board), await watchUntilLive(board)];
  first.stop();
  await board.write();
  await shows(second, "live", 1);
  second.stop();
  await board.write();
  await until("the page has both events", () => events.length === 2);
  assert.equal(first.get().value, 0);
});

test("the page can subscribe with a replay beside a query", async () => {
  const board = new Board("private");
  await board.write();
  const query = await watchUntilLive(board, { token: sign({ channel: board.channel }) });
  const offsets = [];
  const token = () => sleep(SETTLE_MS, sign({ channel: board.channel }));
  await client.subscribe(board.channel, ({ offset }) => offsets.push(offset), { last: 10, token });
  await board.write();
  await shows(query, "live", 2);
  await until("the page has the new event", () => offsets.includes(2));
  assert.deepEqual(offsets, [1, 2]);
});

test("a replay still conflicts with the page's own subscription", async () => {
  const board = new Board();
  await watchUntilLive(board);
  await client.subscribe(board.channel, () => {});
  await assert.rejects(client.subscribe(board.channel, () => {}, { last: 1 }), { code: ErrorCode.CONFLICT });
});

// --- the outbox, whose real rows test_live_queries has ----------------------------------------------------------------

const report = (body) => client.socket.onmessage({ data: JSON.stringify({ kind: "event", name: "$outbox", body }) });
const outboxRequests = (frames) => frames.filter(({ name }) => name === "$outbox");

test("only the queries whose announcements wait are stale", async () => {
  const [board, other] = [new Board(), new Board()];
  const queries = [await watchUntilLive(board), await watchUntilLive(other)];
  const statuses = () => queries.map((query) => query.get().status);
  report({ channels: [board.channel] });
  assert.deepEqual(statuses(), ["stale", "live"]);
  report({ all: true });
  assert.deepEqual(statuses(), ["stale", "stale"]);
});

test("when announcements wait no longer, a query is stale until it has loaded again", async () => {
  const board = new Board();
  const query = await watchUntilLive(board);
  report({ all: true });
  board.version = 1;
  report({ all: false });
  assert.equal(query.get().status, "stale");
  await shows(query, "live", 1);
});

test("a query that starts while announcements wait is stale", async () => {
  await watchUntilLive(new Board());
  report({ all: true });
  const board = new Board();
  const query = watch(board);
  await shows(query, "stale", 0);
  await sleep(SETTLE_MS);
  assert.ok(!query.states.some(({ status }) => status === "live"));
});

test("one subscription serves all queries, and the program sees nothing of it", async () => {
  const frames = sentBy(client);
  const unclaimed = [];
  client.addEventListener("unclaimed", ({ detail }) => unclaimed.push(detail));
  await Promise.all([watchUntilLive(new Board()), watchUntilLive(new Board())]);
  assert.deepEqual([outboxRequests(frames).length, unclaimed], [1, []]);
});

for (const resumes of [true, false]) {
  test(`a ${resumes ? "resumed" : "new"} session is stale until it has a report`, async () => {
    const query = await watchUntilLive(new Board());
    const deliver = client._onOutboxReport;
    const held = [];
    client._onOutboxReport = (body) => held.push(body);
    await duringOutage(() => {}, { resumes });
    await until("the node has reported", () => held.length);
    await sleep(SETTLE_MS);
    assert.equal(query.get().status, "stale");
    deliver(held[0]);
    await shows(query, "live", 0);
  });
}

test("a report that may have been dropped is requested again", async () => {
  const query = await watchUntilLive(new Board());
  report({ all: true });
  client.dispatchEvent(new CustomEvent("gap", { detail: { frames: 1 } }));
  await shows(query, "live", 0);
});

test("a query is live without reports if they are refused", async () => {
  const send = client.socket.send.bind(client.socket);
  client.socket.send = (text) => send(text.replace("$outbox", "$refused"));
  await watchUntilLive(new Board());
});

// --- the store -------------------------------------------------------------------------------------------------------

test("the last listener to leave aborts the load and unsubscribes", async () => {
  const board = new Board();
  const query = await watchUntilLive(board);
  const frames = sentBy(client);
  board.hold();
  await board.write();
  await until("a load has begun", () => !board.loads.at(-1).endedAt);
  query.stop();
  assert.ok(board.loads.at(-1).signal.aborted);
  assert.ok(frames.some(({ kind }) => kind === "unsubscribe"));
});

test("a store that gets a listener again starts with its stale value", async () => {
  const board = new Board();
  const query = await watchUntilLive(board);
  query.stop();
  await board.write();
  const states = [];
  cleanups.push(query.subscribe((state) => states.push(state)));
  assert.deepEqual(states, [{ value: 0, status: "stale", error: undefined }]);
  await shows(query, "live", 1);
});

test("a listener that leaves at once causes no request", async () => {
  const board = new Board();
  const frames = sentBy(client);
  watch(board).stop();
  await sleep(SETTLE_MS);
  assert.deepEqual([frames, board.loads], [[], []]);
});

test("a listener that throws is logged, and stops nothing", async () => {
  const board = new Board();
  const query = await watchUntilLive(board);
  cleanups.push(query.subscribe(({ value }) => assert.notEqual(value, 1)));
  await board.write();
  await shows(query, "live", 1);
  await board.write();
  await shows(query, "live", 2);
  assert.equal(warnings.splice(0).length, 1);
});

test("Node.js takes no number of queries for a leak", async () => {
  await Promise.all(Array.from({ length: 11 }, () => watchUntilLive(new Board())));
  assert.deepEqual(warnings, []);
});

test("wrong arguments are refused", () => {
  const load = () => 1;
  assert.throws(() => live(Promise.resolve(client), "board.1", load), /await it/);
  assert.throws(() => live(client, [], load), /at least one name/);
  assert.throws(() => live(client, undefined, load), /name of a channel/);
  assert.throws(() => live(client, "board.*", load), /is a pattern/);
  assert.throws(() => live(client, "board.1", "/cards"), /must be a function/);
  assert.throws(() => live(client, "board.1", load, { pauseMs: NaN }), /pauseMs/);
  assert.throws(() => live(client, "board.1", load, { reloadMs: 0 }), /reloadMs/);
});

// --- React -----------------------------------------------------------------------------------------------------------

/** Renders `useHook(argument)` under StrictMode. The result can `get` the hook's state, and `render` another argument. */
function mount(useHook, first) {
  const renders = [];
  function Probe({ argument }) {
    renders.push({ argument, ...useHook(argument) });
    return null;
  }
  const root = createRoot(document.createElement("div"));
  const render = (argument) => root.render(h(StrictMode, null, h(RelayProvider, { url, WebSocket, token: login }, h(Probe, { argument }))));
  cleanups.push(() => root.unmount());
  render(first);
  return { renders, render, get: () => renders.at(-1) ?? {} };
}

test("useLive follows its channel, and never shows the value of earlier dependencies", async () => {
  const board = new Board();
  const view = mount((page) => (
    useLive(board.channel, async (context) => `${page}:${await board.load(context)}`, [page], { pauseMs: PAUSE_MS })), "a");
  await shows(view, "live", "a:0");
  await board.write();
  await shows(view, "live", "a:1");
  view.render("b");
  await shows(view, "live", "b:1");
  assert.ok(view.renders.every(({ argument, value }) => value === undefined || value.startsWith(argument)));
});

test("useLive loads periodically", async () => {
  const board = new Board();
  const view = mount(() => useLive(board.channel, board.load, [], { pauseMs: PAUSE_MS, reloadMs: 20 }));
  await shows(view, "live", 0);
  board.version = 1;
  await shows(view, "live", 1);
});

test("useLive loads nothing without a channel", async () => {
  const board = new Board();
  const view = mount((channel) => useLive(channel, board.load), null);
  await shows(view, "loading", undefined);
  await sleep(SETTLE_MS);
  assert.deepEqual(board.loads, []);
  view.render([board.channel]);
  await shows(view, "live", 0);
});

test("useLive tries a new token, and keeps its value meanwhile", async () => {
  const board = new Board("private");
  const view = mount((token) => useLive(board.channel, board.load, [], { token }), sign({ channel: "private.other" }));
  await finalErrorOf(view);
  const renderCount = view.renders.length;
  view.render(sign({ channel: board.channel }));
  await shows(view, "live", 0);
  assert.ok(view.renders.slice(renderCount).every(({ value }) => value === 0));
});

test("useLive is loading on a server", () => {
  const Status = () => useLive("board.1", assert.fail).status;
  assert.equal(renderToString(h(RelayProvider, { url }, h(Status))), "loading");
});
