// node no_webrtc.mjs MODULES WS_URL: checks conversations on a platform without WebRTC. Prints "ok" or the failure.

import assert from "node:assert/strict";

const [modules, url] = process.argv.slice(2);
const { connect } = await import(`${modules}/relay.js`);

assert.equal(typeof RTCPeerConnection, "undefined");

const ann = await connect(url, { user: "ann" });
const bob = await connect(url, { user: "bob" });
const troubles = [];
for (const client of [ann, bob]) {
  client.addEventListener("trouble", ({ detail }) => troubles.push(detail.error.message));
}
await bob.onDirect((direct) => direct.register("double", (value) => 2 * value));

const direct = await ann.direct("bob");
assert.equal(await direct.pull("double", 2), 4);

// A caller that has WebRTC sends an offer and candidates, which the callee must ignore.
for (const signal of [{ description: { type: "offer", sdp: "" } }, { candidate: { candidate: "" } }]) {
  await ann.call("$direct.signal", `${direct.call} ${JSON.stringify({ generation: 1, ...signal })}`);
}
assert.equal(await direct.pull("double", 3), 6);
assert.equal(direct.path, "node");
assert.deepEqual(troubles, []);

direct.close();
await ann.close();
await bob.close();
console.log("ok");
