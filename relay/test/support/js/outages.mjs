// node outages.mjs MODULES WS_URL: refused connections and logins, on the built-in WebSocket. Prints "ok" or the failures.

import assert from "node:assert/strict";
import { once as onceEmitted } from "node:events";
import { createServer, connect as dial } from "node:net";
import { once, runChecks } from "./module_tools.mjs";

const [modules, url] = process.argv.slice(2);
const { Client, connect } = await import(`${modules}/relay.js`);

const SESSIONS_MAX = 12; // The node's user_budget.sessions_max.
const LIMIT_MS = 20_000;
/** No attempt times out, so a client that waits for that misses the limit, however fast the machine is. */
const OPTIONS = { attemptTimeoutMs: Infinity, connectTimeoutMs: LIMIT_MS, backoffMaxMs: 20 };

async function listen(server, port = 0) {
  await onceEmitted(server.listen(port, "127.0.0.1").unref(), "listening");
  return server.address().port;
}

/** Returns a URL that refuses connections. Its port belongs to an outgoing connection, so that no server can take it. */
async function refusingUrl() {
  const port = await listen(createServer((socket) => socket.unref()));
  const holder = dial({ port, host: "127.0.0.1", localAddress: "127.0.0.1" }).unref();
  await onceEmitted(holder, "connect");
  return `ws://127.0.0.1:${holder.localPort}/ws`;
}

function inTime(promise) {
  const signal = AbortSignal.timeout(LIMIT_MS);
  return Promise.race([promise, onceEmitted(signal, "abort").then(() => assert.fail("the client is not back in time"))]);
}

/** Returns the message with which `connect` fails, if its time runs out just after the first attempt has ended. */
async function explainFailure(address, options) {
  const client = new Client(address, { ...OPTIONS, ...options, connectTimeoutMs: Infinity });
  const connecting = client.connect().catch(() => {});
  await inTime(once(client, "away")).finally(() => client.close());
  await connecting;
  return client._whyUnavailable();
}

const checks = {
  async "failover reaches a third address"() {
    const client = await connect([await refusingUrl(), await refusingUrl(), url], OPTIONS);
    client.close();
  },

  async "a session resumes after refused connections and a proxy's errors"(_, bob) {
    const badGateway = createServer((socket) => socket.on("error", () => {}).resume().end("HTTP/1.1 502 No\r\n\r\n"));
    const outage = [await refusingUrl(), `ws://127.0.0.1:${await listen(badGateway)}/ws`];
    const client = await connect(url, OPTIONS);
    const { promise: event, resolve } = Promise.withResolvers();
    await client.subscribe("orders", ({ value }) => resolve(value));

    client.urls = [...outage, url];
    client.socket.onmessage = null;
    await bob.publish("orders", 1);
    client.socket.close();
    const [, value] = await inTime(Promise.all([once(client, "resumed"), event])).finally(() => client.close());
    assert.equal(value, 1);
  },

  async "a failed handshake is explained by the path and the proxy, and by the origin only in a page"() {
    const wrongPath = url.replace("/ws", "/");
    const text = await explainFailure(wrongPath);
    assert.match(text, /WebSocket path.*Upgrade/);
    assert.doesNotMatch(text, /origin/);

    globalThis.location = { origin: "https://shop.example" };
    const inPage = await explainFailure(wrongPath).finally(() => delete globalThis.location);
    assert.match(inPage, /websocket.origins allows https:\/\/shop.example/);
  },

  async "a temporary refusal is explained by the node's reason"() {
    const guests = Array.from({ length: SESSIONS_MAX }, () => new Client(url, OPTIONS));
    for (const guest of guests) await Promise.race([guest.connect().catch(() => {}), once(guest, "away")]);
    const text = await explainFailure(url).finally(() => guests.forEach((guest) => guest.close()));
    assert.match(text, /the node refused the login: .*sessions_max/);
  },
};

await runChecks(checks, connect, url);
