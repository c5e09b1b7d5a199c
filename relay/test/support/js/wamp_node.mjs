// node wamp_node.mjs NODE_MODULES RELAY_MODULES WS_URL TICKET RAW_PORT: runs the WAMP scenario with autobahn-js from
// npm, and checks its RawSocket transport.

import { createRequire } from "node:module";
import { scenario } from "./wamp_scenario.mjs";

const [packages, modules, url, ticket, port] = process.argv.slice(2);
const autobahn = createRequire(`${packages}/`)("autobahn");
const { connect } = await import(`${modules}/relay.js`);
console.log(await scenario(autobahn, connect, url, ticket));

const transports = [{ type: "rawsocket", host: "127.0.0.1", port: Number(port) }];
const raw = new autobahn.Connection({ transports, realm: "realm1", max_retries: 0 });
raw.onclose = (reason) => { console.log(reason); process.exit(1); };
raw.onopen = async (session) => {
  await session.register("com.raw.double", ([value]) => value * 2);
  console.log((await session.call("com.raw.double", [21])) === 42 ? "ok" : "wrong");
  process.exit(0);
};
raw.open();
