// node mqtt_node.mjs NODE_MODULES RELAY_MODULES WS_URL TICKET MQTT_URL...: checks that mqtt.js interoperates with
// relay.js. Prints each check that passes, then "ok" or the failure.

import assert from "node:assert/strict";
import { createRequire } from "node:module";

const [packages, modules, url, ticket, ...places] = process.argv.slice(2);
const mqtt = createRequire(`${packages}/x.js`)("mqtt");
const { connect } = await import(`${modules}/relay.js`);

const until = async (what, is) => {
  for (let tries = 0; !is(); tries += 1) {
    assert.ok(tries < 2000, what);
    await new Promise((resolve) => setTimeout(resolve, 5));
  }
};
const open = async (place, protocolVersion, more = {}) => {
  const client = await mqtt.connectAsync(place, { protocolVersion, reconnectPeriod: 0, ...more });
  const got = [];
  client.on("message", (topic, payload, packet) => { got.push([topic, payload.toString(), packet.qos, packet]); });
  return { client, got };
};

const behaviours = {
  async publish(place, version) {
    const one = await open(place, version);
    const two = await open(place, version);
    for (const qos of [0, 1, 2]) {
      await one.client.subscribeAsync(`js/${qos}/+`, { qos });
      await two.client.publishAsync(`js/${qos}/a`, "é", { qos });
    }
    await until("three messages", () => one.got.length === 3);
    assert.deepEqual(one.got.map((each) => each.slice(0, 3)), [["js/0/a", "é", 0], ["js/1/a", "é", 1], ["js/2/a", "é", 2]]);
    await one.client.unsubscribeAsync("js/0/+");
    await one.client.endAsync();
    await two.client.endAsync();
  },
  async native(place, version) {
    const { client, got } = await open(place, version);
    const native = await connect(url, { user: "ann" });
    const theirs = [];
    await native.subscribe("js.native", (event) => { theirs.push(event.value); });
    await client.subscribeAsync("js/native", { qos: 1 });
    await client.publishAsync("js/native", JSON.stringify({ a: [1] }), { qos: 1 });
    await native.publish("js.native", "hi");
    await until("both", () => theirs.length === 2 && got.length === 2);
    assert.deepEqual([theirs, got[1].slice(0, 3)], [[{ a: [1] }, "hi"], ["js/native", "hi", 1]]);
    native.close();
    await client.endAsync();
  },
  async login(place, version) {
    const { client } = await open(place, version, { username: "joe", password: ticket });
    await client.endAsync();
    await assert.rejects(open(place, version, { username: "joe", password: "wrong" }));
  },
  async properties(place, version) {
    if (version !== 5) return;
    const { client, got } = await open(place, version, { properties: { topicAliasMaximum: 5 } });
    await client.subscribeAsync("js/five", { qos: 1, properties: { subscriptionIdentifier: 7 } });
    const userProperties = { k: "v" };
    await client.publishAsync("js/five", "x", { qos: 1, properties: { userProperties, topicAlias: 1 } });
    await client.publishAsync("", "y", { qos: 1, properties: { topicAlias: 1, responseTopic: "r" } });
    await until("two messages", () => got.length === 2);
    assert.equal(got[0][3].properties.userProperties.k, "v");
    assert.deepEqual([got[1][0], got[1][3].properties.responseTopic, got[1][3].properties.subscriptionIdentifier], ["js/five", "r", 7]);
    await client.endAsync();
  },
};

for (const place of places) {
  for (const version of [4, 5]) {
    for (const [name, behaviour] of Object.entries(behaviours)) {
      await behaviour(place, version);
      console.log(`right: ${name} ${version} ${place}`);
    }
  }
}
console.log("ok");
process.exit(0);
