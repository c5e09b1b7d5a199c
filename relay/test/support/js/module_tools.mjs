// Helpers for testing the browser module in Node.js: simulated window events, and waiting for a condition.

import assert from "node:assert/strict";

/** The target of the window's "online" and "offline" events. */
export const network = new EventTarget();
globalThis.addEventListener = network.addEventListener.bind(network);
globalThis.removeEventListener = network.removeEventListener.bind(network);

export const once = (client, name) => new Promise((resolve) => client.addEventListener(name, (event) => resolve(event.detail), { once: true }));

export const until = async (what, is) => {
  for (let tries = 0; !is(); tries += 1) {
    assert.ok(tries < 2000, what);
    await new Promise((resolve) => setTimeout(resolve, 5));
  }
};
