// Renews a subscription token and loses a registration and a consumer. Run by test_subscription_tokens.py.
import assert from "node:assert/strict";

const [modules, url] = process.argv.slice(2);
const { connect } = await import(`${modules}/relay.js`);
const { Queues } = await import(`${modules}/relay-queues.js`);
const [reader, writer] = [await connect(url, { token: "none" }), await connect(url, { token: "all" })];

// The first token expires before it can be renewed, and the second is renewed in time.
const tokens = ["chat 0.1", "chat 4", "chat 600"];
const received = new Promise((resolve, reject) => {
  reader.subscribe("chat", resolve, { token: async () => tokens.shift(), onEnd: reject }).catch(reject);
});
while (tokens.length) await new Promise((resolve) => setTimeout(resolve, 20));
await reader.refresh("none"); // Its reply comes after that to the last renewal.
await writer.publish("chat", "hello");
assert.equal((await received).value, "hello");

// A new session gets the last value again, although another listener has come and gone.
const watcher = await connect(url, { token: "all" });
const values = [];
await watcher.publish("door", "open", { retained: true });
await watcher.subscribe("door", ({ value }) => values.push(value), { retained: true });
await (await watcher.subscribe("door", () => {})).unsubscribe();
const reset = new Promise((resolve) => watcher.addEventListener("reset", resolve));
watcher.welcome.secret = "";
watcher.socket.close(4008);
await reset;
while (!watcher.subscriptions.get("door").isActive) await new Promise((resolve) => setTimeout(resolve, 20));
await watcher.publish("door", "end");
while (!values.includes("end")) await new Promise((resolve) => setTimeout(resolve, 20));
assert.deepEqual(values, ["open", "open", "end"]);
await watcher.close();

const troubles = [];
writer.addEventListener("trouble", ({ detail }) => troubles.push(detail.message.kind));
const queues = new Queues(writer);
await writer.register("double", (value) => 2 * value);
await queues.consume("jobs", () => {});
await writer.refresh("none");
assert.deepEqual([troubles, writer.procedures.size, queues.consumers.size], [["unregister", "unconsume"], 0, 0]);
await Promise.all([reader.close(), writer.close()]);
