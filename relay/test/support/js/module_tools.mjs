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

/** Replaces the client's session with a new one. */
export async function reset(client) {
  client.welcome.secret = undefined;
  client.socket.close();
  await once(client, "reset");
}

/** Returns a list that collects the frames that the client sends. */
export function sentBy(client) {
  const frames = [];
  client.onframe = (direction, text) => direction === "out" && frames.push(JSON.parse(text));
  return frames;
}

/** Runs each check with two new clients, and prints "ok" or the failures. */
export async function runChecks(checks, connect, url) {
  const failures = [];
  for (const [name, check] of Object.entries(checks)) {
    const clients = [await connect(url, { user: "ann", backoffMinMs: 1 }), await connect(url, { user: "bob" })];
    await check(...clients).catch((error) => failures.push(`${name}: ${error.stack}`));
    for (const client of clients) client.close();
  }
  console.log(failures.join("\n") || "ok");
}
