// node views.mjs WS_URL SECRET: tests `lastValuesView` and `useLastValues`, in a project that has the packed client
// installed. Users may subscribe to `open.**`, and `private.*` needs a token. test_view_clients has the faults.

import assert from "node:assert/strict";
import { createHmac } from "node:crypto";
import { after, afterEach, beforeEach, test } from "node:test";
import { JSDOM } from "jsdom";
import WebSocket from "ws";
import { StrictMode, createElement as h } from "react";
import { renderToString } from "react-dom/server";
import { ref } from "vue";
import { Client, ErrorCode, SignedOut, connect } from "relay-messaging";
import { RelayProvider, useLastValues, useRelay } from "relay-messaging/react";
import { lastValuesView } from "relay-messaging/views";
import { once, sentBy, until } from "./module_tools.mjs";

globalThis.window = new JSDOM("").window;
globalThis.document = window.document;
const { createRoot } = await import("react-dom/client");
const warnings = [];
console.error = console.warn = (...values) => warnings.push(values);

const [url, secret] = process.argv.slice(2);

function sign(claims) {
  const encode = (value) => Buffer.from(JSON.stringify(value)).toString("base64url");
  const text = `${encode({ alg: "HS256" })}.${encode({ sub: "ann", ...claims, exp: Date.now() / 1000 + 600 })}`;
  return `${text}.${createHmac("sha256", secret).update(text).digest("base64url")}`;
}

const login = sign({ permissions: { subscribe: ["open.**"] } });
const backend = await connect({ url, WebSocket, token: sign({ sub: "site", permissions: { publish: ["**"] } }) });
const retain = (channel, value) => backend.publish(channel, value, { retained: true });
const cleanups = [];
let client;

beforeEach(async () => {
  client = await connect({ url, WebSocket, token: login });
});
afterEach(() => {
  for (const cleanup of cleanups.splice(0)) cleanup();
  client.close();
  assert.deepEqual(warnings.splice(0), []);
});
after(() => backend.close());

test("a view reads like a map, and has called back before it is returned", async () => {
  await retain("open.map.a", 1);
  const calls = [];
  const view = await lastValuesView(client, "open.map.*", (_, channels) => calls.push(channels));
  assert.deepEqual(calls, [["open.map.a"]]);
  assert.deepEqual([view.pattern, view.size, view.has("open.map.a"), view.staleReason], ["open.map.*", 1, true, ""]);
  assert.deepEqual([[...view.keys()], [...view.values()]], [["open.map.a"], [view.get("open.map.a")]]);
  view.forEach(({ value }, channel) => calls.push([channel, value]));
  assert.deepEqual(calls.at(-1), ["open.map.a", 1]);
});

test("closed views keep their values, and no longer count against the session's limit of three", async () => {
  await retain("open.closed", 1);
  for (let count = 0; count < 4; count += 1) {
    const view = await lastValuesView(client, "open.closed");
    view.close();
    assert.deepEqual([view.size, view.isCurrent, view.error], [1, false, undefined]);
  }
});

test("closing the client ends a view without a call", async () => {
  let callCount = 0;
  const view = await lastValuesView(client, "open.nothing", () => (callCount += 1));
  client.close();
  assert.deepEqual([callCount, view.isCurrent, view.error], [1, false, undefined]);
  await assert.rejects(lastValuesView(client, "open.nothing"), /closed/);
});

test("a callback that throws is logged, and the view goes on", async () => {
  const view = await lastValuesView(client, "open.throws", () => {
    throw new Error("a bug");
  });
  await retain("open.throws", 1);
  await until("it has the value", () => view.size === 1);
  assert.equal(warnings.splice(0).length, 2);
});

test("a view without a callback reports its end as trouble", async () => {
  await lastValuesView(client, "open.trouble");
  const trouble = once(client, "trouble");
  await client.refresh(sign({ permissions: { subscribe: ["other"] } }));
  assert.equal((await trouble).error.code, ErrorCode.DENIED);
});

test("an answer that lacks a reply is requested again", async () => {
  const view = await lastValuesView(client, "open.dropped");
  const { onmessage } = client.socket;
  client.socket.onmessage = (event) => {
    if (JSON.parse(event.data).name === "open.dropped") client.socket.onmessage = onmessage;
    else onmessage(event);
  };
  await retain("open.dropped", 1);
  await until("it has the value", () => view.size === 1);
});

test("a view is not current after the device has slept", async (context) => {
  const view = await lastValuesView(client, "open.nothing");
  const later = Date.now() + 60_000;
  context.mock.method(Date, "now", () => later);
  assert.equal(view.isCurrent, false);
});

test("an empty view whose channels no rule retains warns once", async () => {
  await lastValuesView(client, "open.unruled.a");
  await lastValuesView(client, "open.unruled.b");
  const [[text], ...others] = warnings.splice(0);
  assert.match(text, /view of open.unruled.a is empty.*retained: true/);
  assert.deepEqual(others, []);
});

test("a view that cannot open is rejected with the cause", async () => {
  const signOut = () => Promise.reject(new SignedOut());
  await assert.rejects(lastValuesView(client, "private.a"), { code: ErrorCode.DENIED });
  await assert.rejects(lastValuesView(client, "private.a", null, { token: signOut }), SignedOut);
  await assert.rejects(lastValuesView(client, "open.a", null, { signal: AbortSignal.abort() }), { code: ErrorCode.CANCELLED });
  await assert.rejects(lastValuesView(new Client({ url }), "open.a", null, { timeoutMs: 1 }), /in time: .* not connected/);
});

test("a cancelled view has the signal's reason as its cause", async () => {
  const cause = new Error("the user has left");
  await assert.rejects(lastValuesView(client, "open.a", null, { signal: AbortSignal.abort(cause) }), { cause });
  const waiting = new AbortController();
  const opening = lastValuesView(client, "open.a", null, { signal: waiting.signal });
  waiting.abort(cause);
  await assert.rejects(opening, { code: ErrorCode.CANCELLED, cause });
});

test("a view works in Vue's ref", async () => {
  await retain("open.vue", 1);
  const view = ref(await lastValuesView(client, "open.vue")).value;
  assert.deepEqual([view.isCurrent, view.get("open.vue").value, [...view].length], [true, 1, 1]);
  view.close();
  assert.equal(view.isCurrent, false);
});

test("Node.js takes no number of views for a leak", async () => {
  const waiting = new Client({ url });
  const views = Array.from({ length: 11 }, () => lastValuesView(waiting, "open.a", null, { timeoutMs: 1 }));
  await Promise.allSettled(views);
  assert.deepEqual(warnings, []);
});

test("wrong arguments are refused", async () => {
  await assert.rejects(lastValuesView(Promise.resolve(client), "open.a"), /await it/);
  await assert.rejects(lastValuesView(client, ["open.a"]), /name of a channel/);
  await assert.rejects(lastValuesView(client, "open.a", { token: "" }), /options come after/);
  await assert.rejects(lastValuesView(client, "open.a", null, { timeoutMs: NaN }), /timeoutMs/);
});

// --- React -----------------------------------------------------------------------------------------------------------

/** Renders `useLastValues(pattern, { token })` under StrictMode. The result can `render` other arguments. */
function mount(first) {
  const renders = [];
  function Probe({ pattern, token }) {
    renders.push({ pattern, client: useRelay(), ...useLastValues(pattern, { token }) });
    return null;
  }
  const root = createRoot(document.createElement("div"));
  const render = (props) => root.render(h(StrictMode, null, h(RelayProvider, { url, WebSocket, token: login }, h(Probe, props))));
  cleanups.push(() => root.unmount());
  render(first);
  return { renders, render, get: () => renders.at(-1) };
}

const shows = (probe, status, ...values) => until(`it is ${status} with ${values}`, () => (
  probe.get()?.status === status && `${[...probe.get().values.values()].map(({ value }) => value)}` === `${values}`));

test("useLastValues follows changes with a new map for each", async () => {
  await retain("open.hook.a", 1);
  const probe = mount({ pattern: "open.hook.*" });
  await shows(probe, "live", 1);
  const { values } = probe.get();
  await retain("open.hook.a", "");
  await shows(probe, "live");
  assert.deepEqual([probe.renders[0].status, values.size], ["loading", 1]);
});

test("useLastValues is stale while it is not connected, and once the client is closed", async () => {
  await retain("open.stale", 1);
  const probe = mount({ pattern: "open.stale" });
  await shows(probe, "live", 1);
  probe.get().client.retryAfterMs = 500;
  probe.get().client.socket.terminate();
  await until("it has been stale", () => probe.renders.some(({ status, values }) => status === "stale" && values.size === 1));
  await shows(probe, "live", 1);
  probe.get().client.close();
  await shows(probe, "stale", 1);
});

test("useLastValues closes the view of an earlier pattern, and never shows its values", async () => {
  await Promise.all([retain("open.first", 1), retain("open.second", 2)]);
  const probe = mount({ pattern: null });
  await shows(probe, "loading");
  const frames = sentBy(probe.get().client);
  probe.render({ pattern: "open.first" });
  await shows(probe, "live", 1);
  probe.render({ pattern: "open.second" });
  await shows(probe, "live", 2);
  assert.ok(probe.renders.every(({ pattern, values }) => [...values.keys()].every((channel) => channel === pattern)));
  assert.deepEqual(frames.filter(({ body }) => body?.close).map(({ name }) => name), ["open.first"]);
});

test("useLastValues tries a new token after an error", async () => {
  await retain("private.hook", 1);
  const probe = mount({ pattern: "private.hook", token: sign({ channel: "private.other" }) });
  await until("it is denied", () => probe.get()?.error?.code === ErrorCode.DENIED);
  probe.render({ pattern: "private.hook", token: sign({ channel: "private.hook" }) });
  await shows(probe, "live", 1);
});

test("useLastValues passes its pattern to a token function", async () => {
  await retain("private.function", 1);
  await shows(mount({ pattern: "private.function", token: (channel) => sign({ channel }) }), "live", 1);
});

test("useLastValues is loading on a server", () => {
  const Status = () => useLastValues("open.a").status;
  assert.equal(renderToString(h(RelayProvider, { url }, h(Status))), "loading");
});
