// node mixed_files.mjs MODULES WS_URL: uses a copy of the client whose files may be of several versions. Prints "ok".

import assert from "node:assert/strict";
import { reset, until } from "./module_tools.mjs";

const [modules, url] = process.argv.slice(2);
const { RelayError, connect } = await import(`${modules}/relay.js`);
const { Queues } = await import(`${modules}/relay-queues.js`);

const name = `kept.${process.pid}`;
const [client, other] = [await connect(url, { user: "ann" }), await connect(url, { user: "bob" })];
const [events, jobs] = [[], []];
await client.subscribe("kept.*", (event) => events.push(event.value));
const consumer = await new Queues(client).consume(name, (job) => jobs.push(job.value));
await other.publish(name, 1);
await until("the first event arrives", () => events.length === 1);

// The pattern fetches what it has missed, and the consumer is restored.
client.socket.onmessage = null;
await other.publish(name, 2);
await new Queues(other).enqueue(name, "job");
await reset(client);
await until("the missed event and the job arrive", () => events.length === 2 && jobs.length === 1);
assert.deepEqual([events, jobs], [[1, 2], ["job"]]);

// The modules recognize each other's errors, also that of a session that is lost while the consumer stops.
await assert.rejects(new Queues(client).consume(name, () => {}, { timeLimitMs: 0 }), RelayError);
client.socket.onmessage = null;
const isVersion08 = !("ErrorCode" in await import(`${modules}/relay.js`)); // Its own `stop` fails in this case.
if (!isVersion08) await Promise.all([consumer.stop(), reset(client)]);

for (const each of [client, other]) each.close();
console.log("ok");
