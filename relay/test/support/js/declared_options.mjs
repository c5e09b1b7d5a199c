// node declared_options.mjs PACKAGE: every method warns of an unknown option or event, and lists the declared ones.

import assert from "node:assert/strict";
import { readdirSync } from "node:fs";
import { JSDOM } from "jsdom";
import { act, createElement } from "react";
import { createRoot } from "react-dom/client";
import { Client } from "relay-messaging";
import { Direct } from "relay-messaging/direct";
import { receiveFiles, sendFile } from "relay-messaging/files";
import { cancelJob, followJob } from "relay-messaging/jobs";
import { live } from "relay-messaging/live";
import { Queues } from "relay-messaging/queues";
import { RelayProvider, useHistory, useLastValues, useLive } from "relay-messaging/react";
import { Rooms } from "relay-messaging/rooms";
import { lastValuesView } from "relay-messaging/views";
import { isInterfaceDeclaration, isParameterDeclaration } from "typescript/ast";
import { API } from "typescript/sync";
import { FakeSocket } from "./fake_socket.mjs";

const [PACKAGE] = process.argv.slice(2);
const OPTION_PARAMETERS = ["options", "fields", "keys"];
/** These pass their options to a method that is checked, or have no client through which they could warn. */
const UNCHECKED = ["connect", "Client.pull", "useSubscription", "usePresence", "FailJob.constructor", "RetryJob.constructor"];

const unknown = { banana: 1 };
const settings = { url: "ws://fake", WebSocket: FakeSocket };
const ignore = () => {};

/** Returns the declared names, by `Class.method` for options and by the name of their interface for events. */
function readDeclarations() {
  const paths = readdirSync(PACKAGE).filter((name) => name.endsWith(".d.ts")).map((name) => `${PACKAGE}/${name}`);
  const program = new API().createProgram(paths, { strict: true, types: [] });
  const { checker } = program.getProject();
  const declared = {};
  const add = (key, node) => {
    const properties = checker.getTypeAtLocation(node).getNonNullableType().getProperties();
    declared[key] = new Set([...(declared[key] ?? []), ...properties.map(({ name }) => name)]);
  };
  const visit = (node) => {
    if (isInterfaceDeclaration(node) && node.name.text.endsWith("Events")) add(node.name.text, node);
    if (isParameterDeclaration(node) && OPTION_PARAMETERS.includes(node.name.text)) {
      const method = node.parent;
      const key = [method.parent.name?.text, method.name?.text ?? "constructor"].filter(Boolean).join(".");
      if (!/EventListener|TypedClient/.test(key) && !UNCHECKED.includes(key)) add(key, node);
    }
    node.forEachChild(visit);
  };
  for (const path of paths) visit(program.getSourceFile(path));
  return declared;
}

function converse(client) {
  return new Direct(client, { call: "c", session: "other" }, false);
}

async function nackJob(client) {
  const { socket } = client;
  socket.send = (text) => socket.receive({ kind: "reply", seq: JSON.parse(text).seq });
  await new Queues(client).consume("jobs", (job) => job.nack(unknown), { explicit: true });
  socket.receive({ kind: "push", name: "jobs", queue: "jobs", offset: 1 });
}

async function render(useHook) {
  const Component = () => void useHook();
  const root = createRoot(document.createElement("div"));
  await act(async () => root.render(createElement(RelayProvider, settings, createElement(Component))));
  await act(async () => root.unmount());
}

const mistakes = {
  "Client.constructor": () => new Client({ ...settings, ...unknown }),
  "Client.publish": (client) => client.publish("news", 1, unknown),
  "Client.subscribe": (client) => client.subscribe("news", null, unknown),
  "Client.history": (client) => client.history("news", unknown),
  "Client.lastValues": (client) => client.lastValues("news", unknown),
  "Client.setWill": (client) => client.setWill("news", 1, unknown),
  "Client.push": (client) => client.push({ user: "bob" }, "hello", 1, unknown),
  "Client.call": (client) => client.call("add", 1, unknown),
  "Client.register": (client) => client.register("add", ignore, unknown),
  "Client.presence": (client) => client.presence("news", unknown),
  "Client.direct": (client) => client.direct("bob", unknown),
  "Client.onDirect": (client) => client.onDirect(ignore, unknown),
  "Client.close": (client) => client.close(unknown),
  "ClientEvents": (client) => client.addEventListener("banana", ignore),
  "Direct.push": (client) => converse(client).push("move", 1, unknown),
  "Direct.pull": (client) => converse(client).pull("add", 1, unknown),
  "DirectEvents": (client) => converse(client).addEventListener("banana", ignore),
  "Queues.enqueue": (client) => new Queues(client).enqueue("jobs", 1, unknown),
  "Queues.consume": (client) => new Queues(client).consume("jobs", ignore, unknown),
  "Queues.command": (client) => new Queues(client).command("jobs", "peek", unknown),
  "Delivery.nack": nackJob,
  "followJob": (client) => followJob(client, "key:1:jobs", unknown).next(),
  "cancelJob": (client) => cancelJob(client, "key:1:jobs", unknown),
  "Rooms.joinOrCreate": (client) => new Rooms(client).joinOrCreate("arena.*", unknown),
  "Rooms.join": (client) => new Rooms(client).join("arena.*", unknown),
  "Rooms.create": (client) => new Rooms(client).create("arena.*", unknown),
  "Rooms.list": (client) => new Rooms(client).list("arena.*", unknown),
  "sendFile": (client) => sendFile(client, new Blob([]), "bob", unknown),
  "receiveFiles": (client) => receiveFiles(client, unknown),
  "live": (client) => live(client, "news", ignore, unknown),
  "useHistory": () => render(() => useHistory("news", unknown)),
  "useLive": () => render(() => useLive("news", ignore, [], unknown)),
  "lastValuesView": (client) => lastValuesView(client, "news", ignore, unknown),
  "useLastValues": () => render(() => useLastValues("news", unknown)),
};

/** Makes a mistake, and resolves with the names that its warning lists. The request itself may fail or never end. */
async function namesListedAfter(mistake) {
  const client = new Client(settings);
  await client.connect();
  const warning = await new Promise((resolve) => {
    console.warn = resolve;
    Promise.allSettled([mistake(client)]);
  });
  return new Set(warning.match(/"banana"; its \w+ are (.*)/)[1].split(", "));
}

const { window } = new JSDOM();
Object.assign(globalThis, { window, document: window.document, IS_REACT_ACT_ENVIRONMENT: true });

const declared = readDeclarations();
assert.deepEqual(Object.keys(mistakes).sort(), Object.keys(declared).sort());
for (const [key, mistake] of Object.entries(mistakes)) {
  console.log(key); // If no warning comes, the output ends with the method that lacks it.
  assert.deepEqual(await namesListedAfter(mistake), declared[key]);
}
process.exit(0); // The requests are still waiting for their responses.
