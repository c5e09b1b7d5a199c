// node centrifuge_node.mjs NODE_MODULES RELAY_MODULES WS_URL TICKET SECRET TRANSPORT [restricted]: checks that
// centrifuge-js and relay.js share channels. Prints each check that passes, then "ok" or the failure. Channels that
// match kept.** have history. With "restricted", subscribing to secret.** is denied. TRANSPORT is websocket,
// http_stream or sse.

import assert from "node:assert/strict";
import { createHmac } from "node:crypto";
import { createRequire } from "node:module";

const [packages, modules, url, ticket, secret, transport, restricted] = process.argv.slice(2);
const { Centrifuge } = createRequire(`${packages}/x.js`)("centrifuge");
const { connect } = await import(`${modules}/relay.js`);
const http = url.replace("ws", "http");
const place = [{ transport, endpoint: new URL(`/connection/${transport}`, transport === "websocket" ? url : http).href }];
const { EventSource } = createRequire(`${packages}/x.js`)("eventsource");
const common = { minReconnectDelay: 10, maxReconnectDelay: 50, eventsource: EventSource, emulationEndpoint: new URL("/emulation", http).href };

const encoded = (value) => Buffer.from(value).toString("base64url");
const token = (claims) => {
  const text = `${encoded('{"alg":"HS256"}')}.${encoded(JSON.stringify({ exp: Math.floor(Date.now() / 1000) + 3600, ...claims }))}`;
  return `${text}.${createHmac("sha256", secret).update(text).digest("base64url")}`;
};
const inSeconds = (seconds) => Math.floor(Date.now() / 1000) + seconds;
const until = async (what, is) => {
  for (let tries = 0; !is(); tries += 1) {
    assert.ok(tries < 2000, what);
    await new Promise((resolve) => setTimeout(resolve, 5));
  }
};
const open = async (options = {}) => {
  const client = new Centrifuge(place, { ...common, ...options });
  client.on("error", (context) => { if (process.env.DEBUG) console.error(context); });
  client.connect();
  await client.ready(5000);
  return client;
};
const subscribe = async (client, channel, options = {}) => {
  const subscription = client.newSubscription(channel, options);
  const got = [];
  const states = [];
  subscription.on("publication", (each) => { got.push(each.data); });
  subscription.on("subscribed", (each) => { states.push(each); });
  subscription.subscribe();
  await subscription.ready(5000);
  return { subscription, got, states };
};
const failure = (promise) => promise.then(() => "none", (error) => error.code);
// Simulates a network failure, after which the client reconnects by itself.
const broken = ({ _transport: { _transport, _abortController } }) => {
  if (transport === "sse") _transport.onerror(new Event("error"));
  else if (transport === "http_stream") _abortController.abort();
  else _transport.close();
};

const behaviours = {
  async "meets relay.js"() {
    const client = await open({ token: ticket });
    const native = await connect(url, { user: "ann" });
    const theirs = [];
    await native.subscribe("news.a", (event) => { theirs.push(event.value); });
    const { subscription, got } = await subscribe(client, "news:a");
    await subscription.publish({ from: "centrifuge", text: "é\n" });
    await native.publish("news.a", "hi");
    await client.publish("news:a", [1]);
    await until("all three", () => got.length === 3 && theirs.length === 3);
    assert.deepEqual([...got].sort(), [...theirs].sort());
    assert.deepEqual(theirs[0], { from: "centrifuge", text: "é\n" });
    subscription.unsubscribe();
    await native.publish("news.a", "unheard");
    await client.presenceStats("news:a");
    assert.equal(got.length, 3);
    native.close();
    client.disconnect();
  },
  async "recovery"() {
    const client = await open();
    const native = await connect(url, { user: "ann" });
    const { subscription, got, states } = await subscribe(client, `kept:${transport}`, { recoverable: true });
    for (const each of [1, 2]) await native.publish(`kept.${transport}`, each);
    await until("before the break", () => got.length === 2);
    client.on("connecting", () => {});
    const back = new Promise((resolve) => { subscription.once("subscribing", resolve); });
    broken(client);
    await back;
    for (const each of [3, 4]) await native.publish(`kept.${transport}`, each);
    await until("after the break", () => got.length === 4 && states.length === 2);
    await subscription.publish(5);
    await until("the last", () => got.length === 5);
    assert.deepEqual(got, [1, 2, 3, 4, 5]);
    assert.deepEqual([states[1].wasRecovering, states[1].recovered], [true, true]);
    const lost = await subscribe(await open(), `kept:${transport}`, { since: { offset: 1, epoch: "another" } });
    assert.deepEqual([lost.states[0].wasRecovering, lost.states[0].recovered], [true, false]);
    const history = await client.history(`kept:${transport}`, { limit: 2, reverse: true });
    assert.deepEqual([history.offset, history.publications.map((each) => each.data)], [5, [5, 4]]);
    const rest = await client.history(`kept:${transport}`, { limit: -1, since: { offset: 3, epoch: history.epoch } });
    assert.deepEqual(rest.publications.map((each) => each.offset), [4, 5]);
    native.close();
    client.disconnect();
  },
  async "deltas"() {
    const client = await open();
    const { subscription, got } = await subscribe(client, "delta:js", { delta: "fossil" });
    const items = Array.from({ length: 50 }, (_, number) => ({ name: `é${number}`, price: number }));
    for (let number = 0; number < 5; number += 1) {
      items[number * 7].price = -1;
      await subscription.publish(items);
    }
    await until("the last", () => got.length === 5);
    assert.deepEqual(got[4], items);
    const { numFullPayloads, numDeltaPayloads, compressionRatio } = subscription.deltaStats();
    assert.deepEqual([numFullPayloads, numDeltaPayloads, compressionRatio > 0.7], [1, 4, true]);
    client.disconnect();
  },
  async "filters on tags"() {
    const client = await open();
    const native = await connect(url, { user: "ann" });
    const { got } = await subscribe(client, "news:tags", { tagsFilter: { key: "price", cmp: "gt", val: "9" } });
    for (const price of ["8", "10", "9", "11"]) await native.publish("news.tags", price, { tags: { price } });
    await until("the last", () => got.length === 2);
    assert.deepEqual(got, ["10", "11"]);
    native.close();
    client.disconnect();
  },
  async "presence"() {
    const one = await open({ token: ticket });
    const two = await open({ token: token({ sub: "eve", info: { n: 1 } }) });
    const { subscription } = await subscribe(one, "room:js", { joinLeave: true });
    const seen = [];
    subscription.on("join", ({ info }) => { seen.push(["join", info.user, info.connInfo]); });
    subscription.on("leave", ({ info }) => { seen.push(["leave", info.user, info.connInfo]); });
    const other = await subscribe(two, "room:js");
    const { clients } = await subscription.presence();
    assert.deepEqual(Object.values(clients).map((each) => each.user).sort(), ["eve", "joe"]);
    assert.deepEqual(await subscription.presenceStats(), { numClients: 2, numUsers: 2 });
    other.subscription.unsubscribe();
    await until("join and leave", () => seen.length === 3);
    assert.deepEqual(seen, [["join", "joe", undefined], ["join", "eve", { n: 1 }], ["leave", "eve", { n: 1 }]]);
    one.disconnect();
    two.disconnect();
  },
  async "rpc"() {
    const client = await open();
    const native = await connect(url, { user: "ann" });
    await native.register("math.double", (value) => value * 2);
    assert.equal((await client.rpc("math:double", 21)).data, 42);
    assert.equal(await failure(client.rpc("nobody", null)), 104);
    native.close();
    client.disconnect();
  },
  async "server-side subscriptions"() {
    const client = new Centrifuge(place, { ...common, token: token({ sub: "joe", subs: { [`kept:own-${transport}`]: { data: { a: 1 } } } }) });
    const native = await connect(url, { user: "ann" });
    const got = [];
    const states = [];
    client.on("publication", ({ channel, data }) => { got.push([channel, data]); });
    client.on("subscribed", (each) => { states.push([each.data, each.recoverable, each.recovered]); });
    client.connect();
    await client.ready(5000);
    await native.publish(`kept.own-${transport}`, 1);
    await until("the first", () => got.length === 1);
    const back = new Promise((resolve) => { client.once("connecting", resolve); });
    broken(client);
    await back;
    await native.publish(`kept.own-${transport}`, 2);
    await until("the second", () => got.length === 2);
    assert.deepEqual(got, [[`kept:own-${transport}`, 1], [`kept:own-${transport}`, 2]]);
    assert.deepEqual(states, [[{ a: 1 }, true, false], [{ a: 1 }, true, true]]);
    native.close();
    client.disconnect();
  },
  async "tokens"() {
    let asked = 0;
    const getToken = async () => { asked += 1; return token({ sub: "joe", exp: inSeconds(3600) }); };
    const client = await open({ token: token({ sub: "joe", exp: inSeconds(-3600) }), getToken });
    assert.equal(asked, 1);
    const short = await open({ token: token({ sub: "joe", exp: inSeconds(2) }), getToken });
    await until("a refresh", () => asked === 2);
    const mine = (channel, more = {}) => token({ sub: "joe", channel: channel.replace(":", "."), exp: inSeconds(3600), ...more });
    await subscribe(client, "secret:js", { token: mine("secret:js") });
    let renewed = 0;
    const brief = async () => { renewed += 1; return mine("secret:brief", { exp: inSeconds(3) }); };
    const { subscription: held, got, states } = await subscribe(client, "secret:brief", { getToken: brief });
    await until("a new token for the subscription", () => renewed === 2);
    await held.publish("still there");
    await until("the event", () => got.length === 1);
    assert.equal(states.length, 1);
    if (restricted) {
      const subscription = client.newSubscription("secret:other");
      const ended = new Promise((resolve) => { subscription.on("unsubscribed", resolve); });
      subscription.subscribe();
      assert.equal((await ended).code, 103);
    }
    const gone = new Promise((resolve) => { short.on("disconnected", resolve); });
    short.newSubscription("secret:other", { token: mine("secret:js") }).subscribe();
    assert.equal((await gone).code, 3500);
    const refused = new Centrifuge(place, { ...common, token: `${ticket}x` });
    const why = new Promise((resolve) => { refused.on("disconnected", resolve); });
    refused.connect();
    assert.equal((await why).code, 3500);
    client.disconnect();
  },
};

for (const [name, run] of Object.entries(behaviours)) {
  await run();
  console.log(name);
}
console.log("ok");
process.exit(0);
