// node warnings.mjs MODULES: the warnings of mistakes that would fail in silence. Prints "ok", or the checks that fail.

import assert from "node:assert/strict";
import { FakeSocket } from "./fake_socket.mjs";
import { runChecks, until } from "./module_tools.mjs";

const { connect } = await import(`${process.argv[2]}/relay.js`);
const { live } = await import(`${process.argv[2]}/relay-live.js`);

const warnings = [];
console.warn = (text) => warnings.push(text);

function assertWarnedOnce(pattern) {
  assert.equal(warnings.length, 1, warnings.join("\n"));
  assert.match(warnings.pop(), pattern);
}

const checks = {
  async "an unknown option warns once, and the request is made"(ann) {
    await ann.subscribe("one", null, { history: 5 });
    await ann.subscribe("two", null, { history: 5 });
    assertWarnedOnce(/subscribe has no option "history"; its options are last, since, /);
  },

  async "an event that close gets as a listener is not taken for options"(ann) {
    ann.close(Object.assign(new Event("click"), { button: 0 }));
    assert.deepEqual(warnings, []);
  },

  async "a live query does not warn"(ann) {
    const stop = live(ann, "board", () => 1).subscribe(() => {});
    await until("it subscribes", () => ann.subscriptions.has("board"));
    stop();
    assert.deepEqual(warnings, []);
  },

  async "the warnings are bounded"(ann) {
    for (let number = 0; number < 200; number += 1) await ann.publish("news", 1, { ack: false, [number]: true });
    assert.equal(warnings.length, 100);
  },

  async "a listener for an unknown event warns once, and is added"(ann) {
    let count = 0;
    ann.addEventListener("close", () => (count += 1));
    ann.addEventListener("close", () => (count += 1));
    ann.dispatchEvent(new Event("close"));
    assertWarnedOnce(/Client has no event "close"; its events are .*closed/);
    assert.equal(count, 2);
  },

  async "the wildcards of other systems warn once each"(ann) {
    for (const ending of [".>", "/#", ":*"]) {
      await ann.subscribe(`orders${ending}`);
      await ann.subscribe(`users${ending}`, null, { group: "workers" });
      assertWarnedOnce(/is not a wildcard, so the subscription to orders.* orders\.\*\*/);
    }
  },

  async "ordinary names and patterns do not warn"(ann) {
    for (const name of ["orders.*", "orders.**", "orders:1", "orders/#1"]) await ann.subscribe(name);
    assert.deepEqual(warnings, []);
  },

  async "since: 0 warns once if nothing is replayed"(ann) {
    const { recovered } = await ann.subscribe("trimmed", null, { since: 0 });
    await ann.subscribe("expired", null, { since: 0 });
    assertWarnedOnce(/since: 0 replays nothing of trimmed.* last /);
    assert.equal(recovered, false);
  },

  async "a replay that works, or one from a position, does not warn"(ann) {
    await ann.subscribe("complete", null, { since: 0 });
    await ann.subscribe("trimmed", null, { since: { offset: 3, epoch: "e" } });
    assert.deepEqual(warnings, []);
  },

  async "since: 0 does not warn while the program listens for recovered"(ann) {
    ann.addEventListener("recovered", () => {}, { once: true });
    await ann.subscribe("trimmed", null, { since: 0 });
    ann.dispatchEvent(new Event("recovered"));
    await ann.subscribe("expired", null, { since: 0 });
    assertWarnedOnce(/replays nothing of expired/);
  },
};

function connectAfresh(url, options) {
  warnings.length = 0;
  return connect(url, { ...options, WebSocket: FakeSocket });
}

await runChecks(checks, connectAfresh, "ws://fake");
