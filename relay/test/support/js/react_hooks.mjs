// node react_hooks.mjs WS_URL SECRET: connects with the packed client and renders its hooks under StrictMode, in a
// project that has it installed. Prints "ok", or what is wrong.

import assert from "node:assert/strict";
import { createHmac } from "node:crypto";
import { JSDOM } from "jsdom";
import WebSocket from "ws";
import { StrictMode, createElement as h } from "react";
import { renderToString } from "react-dom/server";
import { connect } from "relay-messaging";
import { RelayProvider, useConnection, useHistory, usePresence, useSubscription } from "relay-messaging/react";
import { once, until } from "./module_tools.mjs";

for (const [path, name] of Object.entries({ queues: "Queues", files: "sendFile", rooms: "Rooms", direct: "Direct" })) {
  assert.equal(typeof (await import(`relay-messaging/${path}`))[name], "function", path);
}

const [url, secret] = process.argv.slice(2);
function sign(claims) {
  const encode = (value) => Buffer.from(JSON.stringify(value)).toString("base64url");
  const text = `${encode({ alg: "HS256" })}.${encode({ ...claims, exp: Math.floor(Date.now() / 1000) + 600 })}`;
  return `${text}.${createHmac("sha256", secret).update(text).digest("base64url")}`;
}
const login = (sub) => sign({ sub, permissions: { subscribe: ["open"] } });

delete globalThis.WebSocket;
await assert.rejects(connect({ url }), /the ws package/);
await assert.rejects(connect({ WebSocket }), /no URL was given/);
// The error comes with the timeout, which a busy node may miss before it has answered at all.
let refusal = "";
for (let connectTimeoutMs = 500; connectTimeoutMs <= 16000 && !refusal.includes("404"); connectTimeoutMs *= 2) {
  refusal = await connect({ url: `${url}/missing`, WebSocket, connectTimeoutMs }).catch((error) => error.message);
}
assert.match(refusal, /404.*WebSocket path/);

const all = ["**"];
const bob = await connect({
  url, WebSocket, token: sign({ sub: "bob", permissions: { publish: all, subscribe: all, presence: all } }),
});
const say = async (from, to) => {
  for (let number = from; number <= to; number += 1) await bob.publish("chat.a", number);
};
const range = (from, to) => Array.from({ length: to - from + 1 }, (_, index) => from + index);
await say(1, 7);
await bob.publish("chat.b", "other");

// A new session is bound to the same user again, before the subscriptions that need that user's permissions.
const bound = await connect({ url, WebSocket, token: login("guest"), backoffMinMs: 1 });
await bound.bind({ token: sign({ sub: "carol", permissions: { subscribe: ["carol"] } }) });
const notes = [];
await bound.subscribe("carol", ({ value }) => notes.push(value));
bound.welcome.secret = undefined;
bound.socket.terminate();
await once(bound, "reset");
await until("the subscription is restored", () => bound.requests.size === 0);
await bob.publish("carol", "hello");
await until("carol receives it", () => notes.length === 1);
assert.equal(bound.user, "carol");
bound.close();

globalThis.window = new JSDOM("").window;
globalThis.document = window.document;
const { createRoot } = await import("react-dom/client");
const warnings = [];
console.error = (...values) => warnings.push(values);

let sockets = 0;
class CountedSocket extends WebSocket {
  constructor(...values) {
    super(...values);
    sockets += 1;
  }
}
const seen = {};
const heard = [];
const token = async (channel) => sign({ sub: "ann", channel });
function Messages({ name, channel, eventsMax }) {
  seen[name] = useHistory(channel, { pageSize: 3, eventsMax, token: (each) => token(each) });
  for (const event of seen[name].events) assert.equal(event.name, channel);
  return null;
}
function Others() {
  seen.connection = useConnection();
  seen.presence = usePresence("chat.a", { token });
  seen.denied = useSubscription("chat.secret", () => {});
  seen.unkept = useHistory("open");
  useSubscription("chat.a", ({ value }) => heard.push(value), { token });
  return null;
}
const root = createRoot(window.document.createElement("div"));
const render = (second) => root.render(h(StrictMode, null, h(
  RelayProvider, { url, WebSocket: CountedSocket, token: () => login("ann"), backoffMinMs: 1 },
  h(Messages, { name: "first", channel: "chat.a" }), h(Others), second && h(Messages, { name: "second", ...second }),
)));
const shows = (name, values) => until(`${name} shows ${values}`, () => (
  seen[name]?.loading === false && `${seen[name].events.map(({ value }) => value)}` === `${values}`));
const present = (users) => until(`${users} are present`, () => (
  `${seen.presence.members.map(({ user }) => user).sort()}` === users));

// Two components share a channel, and each pages on its own.
render({ channel: "chat.a", eventsMax: 4 });
await shows("first", [5, 6, 7]);
await shows("second", [5, 6, 7]);
assert.deepEqual([seen.connection.status, sockets], ["connected", 1]);
await Promise.all([seen.first.loadMore(), seen.first.loadMore()]);
await shows("first", range(2, 7));
await seen.first.loadMore();
await shows("first", range(1, 7));
assert.deepEqual([seen.first.hasMore, seen.second.hasMore], [false, true]);
await until("the errors are shown", () => seen.denied.error && seen.unkept.error);
assert.equal(seen.denied.error.code, 21);
assert.match(seen.unkept.error.message, /keeps no history/);

// Live events arrive once, and those that they displace can be loaded again.
await say(8, 10);
await shows("first", range(1, 10));
await shows("second", range(7, 10));
await seen.second.loadMore();
await shows("second", range(4, 10));
assert.deepEqual(heard, [8, 9, 10]);
for (const { offset, value, epoch, time } of seen.first.events) {
  assert.ok(offset === value && epoch && Math.abs(Date.now() - time) < 600_000);
}

await present("ann");
const visit = await bob.subscribe("chat.a", null, { presence: true });
await present("ann,bob");

// A component that changes its channel or unmounts does not disturb the others.
render({ channel: "chat.b" });
await shows("second", ["other"]);
render(null);
const { client } = seen.connection;
await until("chat.b is released", () => !client.subscriptions.has("chat.b"));

// The session is lost, and what happened in the meantime is recovered.
const { session } = client;
client.welcome.secret = undefined;
client.retryAfterMs = 600_000;
client.socket.terminate();
await until("it is reconnecting", () => seen.connection.status === "reconnecting");
await say(11, 12);
await visit.unsubscribe();
client.onnetwork();
await shows("first", range(1, 12));
await present("ann");
assert.notEqual(client.session, session);
assert.deepEqual([seen.connection.status, heard], ["connected", range(8, 12)]);

client.close();
await until("it is closed", () => seen.connection.status === "closed");
seen.connection.reconnect();
await shows("first", [10, 11, 12]);

root.unmount();
assert.equal(seen.connection.client.state, "closed");

// Renewed token strings and a new info keep the session and the membership.
function Status({ info, jti }) {
  seen.connection = useConnection();
  seen.presence = usePresence("chat.c", { info, token: sign({ sub: "ann", channel: "chat.c", jti }) });
  return h("p", null, seen.connection.status);
}
const page = (props, status) => h(StrictMode, null, h(RelayProvider, { url, WebSocket, ...props }, h(Status, status)));
const changes = [];
const record = (kind) => ({ info }) => changes.push(`${kind} ${info}`);
const watcher = await bob.subscribe("chat.c", null, {
  presence: true, info: "idle", onJoined: record("joined"), onLeft: record("left"), onUpdated: record("updated"),
});
const showsInfo = (text) => until(text, () => `${seen.presence.members.map(({ info }) => info)}` === text);
const other = createRoot(window.document.createElement("div"));
other.render(page({ token: login("ann") }, { info: "here", jti: "1" }));
await showsInfo("idle,here");
const first = seen.connection.client;
other.render(page({ token: sign({ sub: "ann", permissions: { publish: all } }) }, { info: "away", jti: "2" }));
await showsInfo("idle,away");
await first.publish("open", "only the new token allows this");
await watcher.setInfo("typing");
await showsInfo("typing,away");
assert.deepEqual(changes, ["joined here", "updated away", "updated typing"]);
assert.equal(seen.connection.client, first);

// Another user's token starts a new session.
other.render(page({ token: login("eve") }));
await until("eve is connected", () => seen.connection.client.user === "eve");
assert.equal(first.state, "closed");

// The provider outlasts a token endpoint that is down for longer than connectTimeoutMs.
const backAt = Date.now() + 2500;
const flaky = () => (Date.now() < backAt ? Promise.reject(new Error("503")) : login("ann"));
other.render(page({ token: flaky, connectTimeoutMs: 2000, backoffMaxMs: 100 }, { info: "back" }));
await showsInfo("typing,back");
other.unmount();

assert.deepEqual(warnings, []);

// A server renders the children without connecting.
assert.equal(renderToString(page({ token: login("ann") })), "<p>connecting</p>");
assert.equal(seen.connection.client.state, "new");
bob.close();
console.log("ok");
