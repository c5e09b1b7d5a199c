// node wamp_wampy.mjs NODE_MODULES RELAY_MODULES WS_URL TICKET: checks that wampy.js interoperates with relay.js.
// Prints "ok" or the failure.

import assert from "node:assert/strict";
import { createRequire } from "node:module";

const [packages, modules, url, ticket] = process.argv.slice(2);
const { Wampy } = await import(`${packages}/wampy/dist/esm/wampy.js`);
const { connect } = await import(`${modules}/relay.js`);
const serializers = { msgpack: "MsgpackSerializer", cbor: "CborSerializer" };
const ws = WebSocket;
let form = "json";
const open = async (more = {}) => {
  const options = { realm: "realm1", ws, autoReconnect: false, ...more };
  if (form in serializers) {
    const module = await import(`${packages}/wampy/dist/esm/serializers/${form}-serializer.js`);
    options.serializer = new module[serializers[form]]();
  }
  const client = new Wampy(url, options);
  await client.connect();
  return client;
};
const until = async (what, is) => {
  for (let tries = 0; !is(); tries += 1) {
    assert.ok(tries < 2000, what);
    await new Promise((resolve) => setTimeout(resolve, 5));
  }
};

for (form of ["json", "msgpack", "cbor"]) {
  const name = `com.wampy.${form}`;
  const one = await open();
  const two = await open();
  const native = await connect(url, { user: "ann" });
  const got = [];
  const theirs = [];
  await one.subscribe(`${name}.news`, ({ argsList, argsDict }) => { got.push([argsList, argsDict]); });
  await native.subscribe(`${name}.news`, (event) => { theirs.push(event.value); });
  await two.publish(`${name}.news`, "é");
  await two.publish(`${name}.news`, { argsList: [1, 2], argsDict: { a: 3 } });
  await native.publish(`${name}.news`, 7);
  await until("events", () => got.length === 3 && theirs.length === 3);
  assert.deepEqual(got.map(([args]) => args), [["é"], [1, 2], [7]]);
  assert.deepEqual(theirs, ["é", { args: [1, 2], kwargs: { a: 3 } }, 7]);

  await one.register(`${name}.add`, ({ argsList: [a, b] }) => ({ argsList: [a + b] }));
  await native.register(`${name}.native`, (value) => value * 2);
  assert.deepEqual((await two.call(`${name}.add`, [2, 3])).argsList, [5]);
  assert.deepEqual((await two.call(`${name}.native`, 4)).argsList, [8]);
  await assert.rejects(two.call(`${name}.none`), (error) => error.errorUri === "wamp.error.no_such_procedure");

  // Payload passthru mode, and a progressive call.
  const custom = { ppt_scheme: "x_custom", ppt_serializer: "native" };
  await two.publish(`${name}.news`, { argsList: [8], argsDict: { b: 9 } }, custom);
  await until("a payload passed through", () => got.length === 4);
  assert.deepEqual(got[3], [[8], { b: 9 }]);
  let sum = 0;
  await one.register(`${name}.sum`, ({ details, argsList: [value] }) => {
    sum += value;
    return { argsList: [sum], options: { progress: details.progress === true } };
  });
  const sums = [];
  const call = two.progressiveCall(`${name}.sum`, 1, {
    progress_callback: ({ argsList: [value] }) => { sums.push(value); },
  });
  call.sendData(2);
  call.sendData(3, { progress: false });
  assert.deepEqual((await call.result).argsList, [6]);
  assert.deepEqual(sums, [1, 3]);
  await one.unregister(`${name}.sum`);

  await one.unsubscribe(`${name}.news`);
  await one.unregister(`${name}.add`);
  await assert.rejects(two.call(`${name}.add`, [2, 3]));

  const known = await open({ authid: "joe", authmethods: ["ticket"], onChallenge: () => ticket });
  await known.disconnect();
  await one.disconnect();
  native.close();
}
console.log("ok");
process.exit(0);
