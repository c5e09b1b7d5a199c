// node invitations.mjs MODULES WS_URL: checks who gets an invitation, and with which servers. Prints "ok" or the failure.

import assert from "node:assert/strict";
import { once } from "node:events";
import { reset } from "./module_tools.mjs";

const [modules, url] = process.argv.slice(2);
const { ErrorCode, RelayError, connect } = await import(`${modules}/relay.js`);
const { sendFile } = await import(`${modules}/relay-files.js`);

const clients = [];
async function clientOf(user, options = {}) {
  clients.push(await connect(url, { user, ...options }));
  return clients.at(-1);
}
const ann = await clientOf("ann");

/** Connects a client that claims to have every file that it is offered. Node.js has no IndexedDB to store one. */
async function receiverOf(user) {
  const client = await clientOf(user);
  client.own.set("file.offer", () => ({ transfer: "0", have: "", window: 1, whole: true, session: client.session }));
  return client;
}
const sendTo = (user) => sendFile(ann, new Blob(["text"]), user, { name: "sent" });

async function falsyVerdictDeclines() {
  await (await clientOf("bob")).onDirect(() => {}, { accept: ({ info }) => info });
  for (const info of [false, undefined, 0, ""]) await assert.rejects(ann.direct("bob", { info }), /declined/);
  (await ann.direct("bob", { info: "yes" })).close();
}

async function strictAccessCannotBeTurnedOff() {
  await clientOf("kim", { strictAccess: true });
  await assert.rejects(clientOf("kim", { strictAccess: false }), /return true from the accept callback/);
}

async function fileDoesNotDisturbAnApplication() {
  const receiver = await receiverOf("eve");
  (await receiver._conversations()).takeFiles(() => {});
  const taken = [];
  for (const client of [receiver, await clientOf("eve")]) await client.onDirect((direct) => taken.push(direct));
  await sendTo("eve");
  assert.equal(taken.length, 0);
}

async function applicationKeepsAnInvitationThatMentionsAFile() {
  const receiver = await receiverOf("sue");
  (await receiver._conversations()).takeFiles(() => {});
  const taken = [];
  await receiver.onDirect((direct) => taken.push(direct));
  (await ann.direct("sue", { info: { file: true, name: "notes" } })).close();
  assert.equal(taken.length, 1);
}

async function fileReceiverKeepsAnEarlierHandler() {
  const receiver = await receiverOf("una");
  const taken = [];
  await receiver.onDirect((direct) => taken.push(direct));
  (await receiver._conversations()).takeFiles(() => {});
  await sendTo("una");
  (await ann.direct("una")).close();
  assert.equal(taken.length, 1);
}

async function applicationIsSkippedForAReceiverThatDeclaresNothing() {
  let reportTaken;
  const taken = new Promise((resolve) => (reportTaken = resolve));
  await (await receiverOf("joe")).onDirect(() => {}, { accept: () => taken });
  await (await clientOf("joe")).onDirect((direct) => direct.addEventListener("closed", () => reportTaken(true)));
  await sendTo("joe");
}

async function laterAttemptAsksForTheServersAgain() {
  const direct = await ann.direct("bob", { info: true });
  direct._setServers({ stun: ["stun:former.invalid:3478"] });
  globalThis.RTCPeerConnection = class {};
  const servers = await new Promise((resolve) => {
    direct._connect = (generation, iceServers) => resolve(iceServers);
    direct._attempt(2);
  });
  assert.deepEqual(servers, []);
}

async function invitationOfALostSessionStartsNoConversation() {
  const callee = await clientOf("max");
  const taken = [];
  const decide = await new Promise((resolve) => {
    const ready = callee.onDirect((direct) => taken.push(direct), { accept: () => new Promise(resolve) });
    ready.then(() => assert.rejects(ann.direct("max")));
  });
  await reset(callee);
  decide(true);
  await new Promise(setImmediate);
  assert.equal(taken.length, 0);
}

/** Returns a conversation that seems to have a direct path, and whose requests to rejoin the node denies. */
async function deniedConversation(user, side) {
  const [caller, callee] = [await clientOf(`${user}-caller`), await clientOf(user, { rejoinTimeoutMs: 1 })];
  const accepted = Promise.withResolvers();
  await callee.onDirect(accepted.resolve);
  const direct = { caller: await caller.direct(user), callee: await accepted.promise }[side];
  const call = direct.client.call.bind(direct.client);
  const denial = new RelayError("no permission", ErrorCode.DENIED);
  direct.client.call = (name, ...rest) => (name === "$direct.rejoin" ? Promise.reject(denial) : call(name, ...rest));
  Object.defineProperty(direct, "path", { get: () => "direct", set() {} });
  return direct;
}

async function directPathEndsWithItsPermission() {
  for (const side of ["caller", "callee"]) {
    const direct = await deniedConversation(`denied-${side}`, side);
    direct._interrupt();
    const [{ detail }] = await once(direct, "closed", { signal: AbortSignal.timeout(30_000) });
    assert.match(detail.error.message, /no permission/);
  }
}

async function directPathEndsWithItsClient() {
  const [caller, callee] = [await clientOf("leaving"), await clientOf("staying")];
  await callee.onDirect(() => {});
  const direct = await caller.direct("staying");
  let isConnectionClosed = false;
  Object.assign(direct, { path: "direct", connection: { close: () => (isConnectionClosed = true) } });
  const ends = [];
  direct.addEventListener("closed", ({ detail }) => ends.push(detail));
  caller.close();
  assert.deepEqual(ends, [{ reason: "closed here", error: undefined }]);
  assert.ok(isConnectionClosed);
}

async function callerWhoLacksCallRunsNoProcedure() {
  const standby = await clientOf("standby");
  await standby.register("refund", () => "done");
  assert.ok(standby.procedures.findHandler({ name: "refund" }));
  assert.equal(standby.procedures.findHandler({ name: "refund", lacks_call: true }), undefined);
}

await directPathEndsWithItsPermission();
await directPathEndsWithItsClient();
await callerWhoLacksCallRunsNoProcedure();
await invitationOfALostSessionStartsNoConversation();
await falsyVerdictDeclines();
await strictAccessCannotBeTurnedOff();
await fileDoesNotDisturbAnApplication();
await applicationKeepsAnInvitationThatMentionsAFile();
await fileReceiverKeepsAnEarlierHandler();
await applicationIsSkippedForAReceiverThatDeclaresNothing();
await laterAttemptAsksForTheServersAgain();
for (const client of clients) await client.close();
console.log("ok");
