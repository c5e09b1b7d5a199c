// What the programs that try the browser module in node have in common: the events of a browser's window, and waiting.

import assert from "node:assert/strict";

/** Has the events of the window: "online", "offline". */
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
