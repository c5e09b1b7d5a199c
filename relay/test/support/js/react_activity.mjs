// node react_activity.mjs WS_URL: tests that no hook comes back from React's <Activity> with an old state that it calls
// current, in a project that has the packed client installed. `door` is retained, and `board` has a history.

import assert from "node:assert/strict";
import { after, afterEach, test } from "node:test";
import { JSDOM } from "jsdom";
import WebSocket from "ws";
import { Activity, createElement as h, useEffect, useLayoutEffect } from "react";
import { connect } from "relay-messaging";
import { Queues } from "relay-messaging/queues";
import { RelayProvider, useConnection, useJob, useLastValues, useLive, usePresence } from "relay-messaging/react";
import { until } from "./module_tools.mjs";

globalThis.window = new JSDOM("").window;
globalThis.document = window.document;
const { createRoot } = await import("react-dom/client");
const warnings = [];
console.error = console.warn = (...values) => warnings.push(values);

const url = process.argv[2];
const backend = await connect({ url, WebSocket });
let root;
afterEach(() => {
  root.unmount();
  assert.deepEqual(warnings.splice(0), []);
});
after(() => backend.close());

/** Renders the text that `useText` returns. The result has the `firstText` that was painted when it last appeared. */
function mount(useText, { hidesProvider = false } = {}) {
  const element = document.createElement("div");
  const tab = { isActive: false, firstText: undefined };
  function Probe() {
    useLayoutEffect(() => {
      tab.firstText = element.textContent;
    }, []);
    useEffect(() => {
      tab.isActive = true;
      return () => (tab.isActive = false);
    }, []);
    return h("p", null, useText());
  }
  const provide = (child) => h(RelayProvider, { url, WebSocket }, child);
  // The same element each time, as a router's children are, so that only a change of its state renders it again.
  const content = hidesProvider ? provide(h(Probe)) : h(Probe);
  const page = (mode) => (hidesProvider ? h(Activity, { mode }, content) : provide(h(Activity, { mode }, content)));
  tab.setMode = async (mode) => {
    root.render(page(mode));
    await until(`it is ${mode}`, () => tab.isActive === (mode === "visible"));
  };
  tab.shows = (text) => until(`it shows ${text}`, () => element.textContent === text);
  root = createRoot(element);
  root.render(page("visible"));
  return tab;
}

/** Hides the tab once it shows `before`, and returns what is painted first when it comes back after `change`. */
async function comeBack(tab, before, change = () => {}) {
  await tab.shows(before);
  await tab.setMode("hidden");
  await change();
  await tab.setMode("visible");
  return tab.firstText;
}

test("useLastValues comes back stale", async () => {
  await backend.publish("door", "locked");
  const tab = mount(() => {
    const { status, values } = useLastValues("door");
    return `${status} ${values.get("door")?.value}`;
  });
  assert.equal(await comeBack(tab, "live locked", () => backend.publish("door", "open")), "stale locked");
  await tab.shows("live open");
});

test("useLive comes back stale", async () => {
  let version = 1;
  const tab = mount(() => {
    const { status, value } = useLive("board", () => version);
    return `${status} ${value}`;
  });
  assert.equal(await comeBack(tab, "live 1", () => (version = 2)), "stale 1");
  await tab.shows("live 2");
});

test("useJob comes back unknown", async () => {
  const { handle } = await new Queues(backend).enqueue("idle", 1, { track: true });
  const tab = mount(() => useJob(handle).state);
  assert.equal(await comeBack(tab, "waiting"), "unknown");
  await tab.shows("waiting");
});

test("usePresence comes back unsubscribed", async () => {
  const tab = mount(() => {
    const { subscribed, memberCount } = usePresence("lobby");
    return `${subscribed} ${memberCount}`;
  });
  assert.equal(await comeBack(tab, "true 1"), "false 0");
  await tab.shows("true 1");
});

test("a provider comes back connecting", async () => {
  const tab = mount(() => useConnection().status, { hidesProvider: true });
  assert.equal(await comeBack(tab, "connected"), "connecting");
  await tab.shows("connected");
});
