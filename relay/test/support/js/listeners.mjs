// node listeners.mjs MODULES WS_URL: a listener's own rate, and a channel with more than the two members that the node
// lists. Prints "ok" or the failure.

import assert from "node:assert/strict";
import { until } from "./module_tools.mjs";

const [modules, url] = process.argv.slice(2);
const { connect } = await import(`${modules}/relay.js`);
const clients = await Promise.all(["ann", "bob", "cy"].map((user) => connect(url, { user })));
const [ann, bob, cy] = clients;

for (const [channel, other] of [["same.a", "same.a"], ["pattern.a", "pattern.*"]]) {
  const [slow, latest, all] = [[], [], []];
  await ann.subscribe(channel, ({ value }) => slow.push(value), { maxRate: 0.001 });
  await ann.subscribe(channel, ({ value }) => latest.push(value), { maxRate: 5, latest: true });
  await ann.subscribe(other, ({ value }) => all.push(value));
  await Promise.all(Array.from({ length: 200 }, (_, number) => bob.publish(channel, number)));
  await until("the last event arrives", () => all.length === 200 && latest.at(-1) === 199);
  assert.deepEqual(slow, [0]);
  assert.ok(latest.length < 200);
}

await bob.subscribe("hall");
const small = await cy.subscribe("hall", null, { presence: true });
assert.deepEqual([small.members.length, small.memberCount], [2, 2]);
const large = await ann.subscribe("hall", null, { presence: true });
assert.deepEqual([large.members, large.memberCount], [null, 3]);
await Promise.all([bob.close(), cy.close()]);
await until("the others have left", () => large.memberCount === 1);

await ann.close();
console.log("ok");
