// node centrifugo_back_end.mjs NODE_MODULES URL KEY: uses cent.js as a back end. Prints "ok" or the failure.

import assert from "node:assert/strict";
import { createRequire } from "node:module";

const [packages, url, key] = process.argv.slice(2);
const { CentClient } = createRequire(`${packages}/x.js`)("cent.js");
const back = new CentClient({ url: `${url}api`, apiKey: key });
const first = await back.publish({ channel: "kept:npm", data: { text: "é" } });
assert.equal(first.offset, 1);
await back.broadcast({ channels: ["kept:npm", "news:npm"], data: 2 });
const history = await back.getHistory({ channel: "kept:npm", limit: 10 });
assert.deepEqual(history.publications.map((each) => each.data), [{ text: "é" }, 2]);
assert.equal((await back.getPresenceStats({ channel: "news:npm" })).num_clients, 0);
const both = await back.pipeline([{ method: "publish", params: { channel: "kept:npm", data: 3 } }, { method: "info", params: {} }]);
assert.deepEqual([both[0].offset, both[1].nodes.length], [3, 1]);
console.log("ok");
