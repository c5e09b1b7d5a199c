// node react_streams.mjs WS_URL: tests `useJob`, and `useHistory` with `since: 0`, under StrictMode, in a project that
// has the packed client installed.

import assert from "node:assert/strict";
import { after, afterEach, test } from "node:test";
import { JSDOM } from "jsdom";
import WebSocket from "ws";
import { StrictMode, createElement as h } from "react";
import { Client, connect } from "relay-messaging";
import { jobStatus } from "relay-messaging/jobs";
import { Queues } from "relay-messaging/queues";
import { RelayProvider, useHistory, useJob, useRelay } from "relay-messaging/react";
import { until } from "./module_tools.mjs";

globalThis.window = new JSDOM("").window;
globalThis.document = window.document;
const { createRoot } = await import("react-dom/client");
const warnings = [];
console.error = (...values) => warnings.push(values);

const url = process.argv[2];
const backend = await connect({ url, WebSocket });
const queues = new Queues(backend);
let root;
afterEach(() => {
  root.unmount();
  assert.deepEqual(warnings.splice(0), []);
});
after(() => backend.close());

/** Renders `useHook(argument)`. The returned view has its `current` result, and can `render` it with another argument. */
function mount(useHook, first) {
  function Probe({ argument }) {
    view.client = useRelay();
    view.current = useHook(argument);
    view.renders.push({ argument, ...view.current });
    return null;
  }
  const page = (argument) => h(StrictMode, null, h(RelayProvider, { url, WebSocket }, h(Probe, { argument })));
  const view = { current: {}, renders: [], render: (argument) => root.render(page(argument)) };
  root = createRoot(document.createElement("div"));
  view.render(first);
  return view;
}

const range = (from, to) => Array.from({ length: to - from + 1 }, (_, index) => from + index);
const publish = (channel, from, to) => Promise.all(range(from, to).map((number) => backend.publish(channel, number)));
const replay = (channel, options) => mount(() => useHistory(channel, { since: 0, ...options }));
const valuesOf = ({ events }) => events.map(({ value }) => value);
const shows = (view, from, to) => until(`it shows ${from} to ${to}`, () => (
  view.current.loading === false && `${valuesOf(view.current)}` === `${range(from, to)}`));
const reaches = (view, state) => until(`the job is ${state}`, () => view.current.state === state);

/** Replaces the next read of a history with `replacement(read)`, where `read` does the real one. */
function interceptHistory(context, replacement) {
  const { history } = Client.prototype;
  context.mock.method(Client.prototype, "history", function (...values) {
    return replacement(() => history.apply(this, values));
  }, { times: 1 });
}

/** Publishes, and waits until the view's client has received it. */
async function publishLive(view, channel, number) {
  await backend.publish(channel, number);
  await until("the event arrives", () => view.client.position(channel).offset === number);
}

test("a replay spans pages, and live events displace nothing", async () => {
  await publish("long.pages", 1, 600);
  await publish("long.pages", 601, 1100);
  const view = replay("long.pages");
  await shows(view, 1, 1100);
  await publish("long.pages", 1101, 1102);
  await shows(view, 1, 1102);
  assert.deepEqual([view.current.error, view.current.hasMore], [undefined, false]);
});

test("a replay can begin before the first event", async () => {
  const view = replay("long.empty");
  await shows(view, 1, 0);
  await publish("long.empty", 1, 2);
  await shows(view, 1, 2);
  assert.equal(view.current.error, undefined);
});

test("a replay can begin on a channel that is already subscribed", async () => {
  await publish("long.shared", 1, 5);
  const view = mount((since) => {
    useHistory("long.shared");
    return useHistory("long.shared", { since, pageSize: 2 });
  });
  await shows(view, 4, 5);
  view.render(0);
  await shows(view, 1, 5);
});

test("events that arrive while the history loads are shown once, and never without the start", async (context) => {
  await publish("long.race", 1, 2);
  interceptHistory(context, async (read) => {
    await publishLive(view, "long.race", 3);
    const page = await read();
    await publishLive(view, "long.race", 4);
    return page;
  });
  const view = replay("long.race");
  await shows(view, 1, 4);
  for (const render of view.renders) assert.deepEqual(valuesOf(render), range(1, render.events.length));
});

test("a read that fails temporarily is repeated", async (context) => {
  await publish("long.failure", 1, 2);
  interceptHistory(context, () => Promise.reject(Object.assign(new Error("no store"), { temporary: true })));
  const view = replay("long.failure");
  await shows(view, 1, 2);
  assert.equal(view.current.error, undefined);
});

test("a stale page leaves no gap before the live events", async (context) => {
  await publish("long.stale", 1, 2);
  interceptHistory(context, async (read) => {
    const page = await read();
    await publishLive(view, "long.stale", 3);
    return { ...page, events: page.events.slice(0, 1), last: 1, stale: true };
  });
  const view = replay("long.stale");
  await shows(view, 1, 3);
});

test("a failed recovery replaces the read in flight", async (context) => {
  await publish("long.gap", 1, 2);
  let isAnswered = false;
  interceptHistory(context, async (read) => {
    const page = await read();
    await publishLive(view, "long.gap", 3);
    view.client.dispatchEvent(new CustomEvent("recovered", { detail: { channel: "long.gap", recovered: false } }));
    await shows(view, 1, 3);
    isAnswered = true;
    return page;
  });
  const view = replay("long.gap");
  await until("the first read is answered", () => isAnswered);
  await publish("long.gap", 4, 4);
  await shows(view, 1, 4);
});

test("a history that has lost its start is an error", async () => {
  await publish("short", 1, 5);
  const view = replay("short");
  await shows(view, 3, 5);
  assert.match(view.current.error.message, /no longer has all its events/);
});

test("more than eventsMax is an error, and the start is kept", async () => {
  await publish("long.full", 1, 3);
  const view = mount((eventsMax) => useHistory("long.full", { since: 0, eventsMax }), 3);
  await shows(view, 1, 3);
  assert.equal(view.current.error, undefined);
  await publish("long.full", 4, 4);
  await until("it reports the limit", () => view.current.error);
  await shows(view, 1, 3);

  view.render(2);
  await shows(view, 1, 2);
  assert.match(view.current.error.message, /more than 2 events; raise `eventsMax`/);
});

const enqueue = async (queue) => (await queues.enqueue(queue, 1, { track: true })).handle;

test("a job is followed to its result", async () => {
  const view = mount(useJob, await enqueue("finished"));
  await reaches(view, "waiting");
  await queues.consume("finished", async (job) => {
    job.progress(50);
    await until("the progress is shown", () => view.current.progress === 50);
    return "report";
  }, { track: true });
  await reaches(view, "done");
  assert.deepEqual([view.current.result, view.current.ended, view.current.error], ["report", true, undefined]);
});

test("another handle never shows the previous job", async () => {
  const view = mount(useJob, await enqueue("idle"));
  await reaches(view, "waiting");
  await view.current.cancel();
  await reaches(view, "cancelled");
  const second = await enqueue("idle");
  view.render(second);
  await reaches(view, "waiting");
  assert.ok(!view.renders.some(({ argument, ended }) => argument === second && ended));
});

test("dropping the handle ends the following, but not the job", async () => {
  const handle = await enqueue("idle");
  const view = mount(useJob, handle);
  await reaches(view, "waiting");
  view.render(null);
  await reaches(view, "unknown");
  await until("no request is left", () => view.client.requests.size === 0);
  assert.equal((await jobStatus(backend, handle)).state, "waiting");
});

test("a closed client is an error of the job", async () => {
  const view = mount(useJob, await enqueue("idle"));
  await reaches(view, "waiting");
  view.client.close();
  await until("it reports the error", () => view.current.error);
  assert.equal(view.current.state, "unknown");
});

test("a cancellation that fails is an error, and does not reject", async () => {
  const view = mount(useJob, null);
  await reaches(view, "unknown");
  await view.current.cancel();
  await until("it reports the error", () => view.current.error);
  assert.match(view.current.error.message, /not a job's handle/);
});
