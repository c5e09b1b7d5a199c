// Checks relay-rooms.js against scripted replies. Usage: node rooms_client.mjs MODULE_URL
import assert from "node:assert/strict";
import test from "node:test";

import { FakeSocket } from "./fake_socket.mjs";

const { Rooms } = await import(process.argv[2]);
const { connect } = await import(new URL("relay.js", process.argv[2]));
const NOT_FOUND = 35;
const GONE = 37;

/** Joins a room that has not had a step yet. */
async function joinRoom(options) {
  const handlers = new Map();
  const seat = { room: "game.a", member: "m" };
  const client = {
    state: "open",
    session: "first",
    options: { requestTimeoutMs: 60_000, pendingMax: 3 },
    _warnings: { checkOptions() {} },
    _sender: { releaseChannels() {} },
    onPush: (name, handler) => handlers.set(name, handler),
    addEventListener: (name, listener) => handlers.set(name, listener),
    push: async () => {},
    call: async () => {
      handlers.get("$room.state")({ value: { ...seat, tick: 0, time: 0, state: { turn: 1 } } });
      return seat;
    },
  };
  const rooms = new Rooms(client);
  return { client, handlers, rooms, room: await rooms.join(seat.room, options) };
}

/** Returns the reason for leaving that a new session reports if rejoining fails with this error code. */
async function reasonAfterFailedRejoin(code) {
  let onLeft;
  const reason = new Promise((resolve) => (onLeft = resolve));
  const { client } = await joinRoom({ onLeft });
  client.call = () => Promise.reject({ code });
  client.session = "second";
  return reason;
}

test("a game can keep its own count of rollbacks", async () => {
  const { room } = await joinRoom();
  await room.leave();
  room.rollbacks = 3;
  assert.equal(room.rollbacks, 3);
});

test("the state of tick 0 completes a join", async () => {
  const { room } = await joinRoom();
  await room.leave();
  assert.deepEqual(room.state, { turn: 1 });
});

test("the rate is that of the newest state that has one", async () => {
  const { handlers, room } = await joinRoom();
  for (const update of [{ tick: 2, rate: 2 }, { tick: 1, rate: 1 }, { tick: 3 }]) {
    handlers.get("$room.state")({ value: { room: room.name, member: room.member, time: 0, state: {}, ...update } });
  }
  await room.leave();
  assert.equal(room.rate, 2);
});

test("a missing room is lost", async () => assert.equal(await reasonAfterFailedRejoin(NOT_FOUND), "lost"));

test("the ending that precedes a failed rejoin counts", async () => {
  let onLeft;
  const left = new Promise((resolve) => (onLeft = resolve));
  const { client, handlers, room } = await joinRoom({ onLeft });
  const seat = { room: room.name, member: room.member };
  client.call = async () => {
    handlers.get("$room.state")({ value: { ...seat, tick: 9, time: 1, state: { winner: "bob" } } });
    handlers.get("$room.left")({ value: { ...seat, name: "closed", value: { interruption: "operator" } } });
    throw Object.assign(new Error("there is no room"), { code: NOT_FOUND });
  };
  client.session = "second";
  await left;
  await new Promise(setImmediate);
  assert.deepEqual([room.reason, room.interruption, room.state], ["closed", "operator", { winner: "bob" }]);
});

test("a missing seat has expired", async () => assert.equal(await reasonAfterFailedRejoin(GONE), "expired"));

/** Joins a room whose client gets a new session at its next call. `received` has what then reaches the room. */
async function joinBeforeNewSession({ isRoomPaused = false } = {}) {
  const { client, room } = await joinRoom();
  const received = [];
  let isSeated = false;
  client.call = async (procedure, { value }) => {
    client.session = "second";
    if (procedure === "$room.join") {
      if (isRoomPaused) throw { temporary: true };
      isSeated = true;
    } else if (isSeated) received.push(value ?? procedure);
    else if (procedure === "$room.ask") throw { code: NOT_FOUND, message: "this session is not in game.a" };
  };
  return { client, room, received };
}

test("moves wait for the seat, and keep their order and values", async () => {
  const { room, received } = await joinBeforeNewSession();
  const value = [1];
  const first = room.ask("move", value);
  value[0] = 2;
  await Promise.all([first, room.ask("move", value), room.leave()]);
  assert.deepEqual(received, [[1], [2], "$room.leave"]);
});

test("leaving during a reconnect frees the seat", async () => {
  const { room, received } = await joinBeforeNewSession();
  await room.leave();
  assert.deepEqual(received, ["$room.leave"]);
});

test("a request to a room that is set aside fails without waiting for the seat", async () => {
  const { client, room } = await joinRoom();
  const setAside = { temporary: true, data: { set_aside: "crashes" } };
  client.call = () => Promise.reject(setAside);
  client.session = "second";
  const outcome = await room.ask("move").catch((error) => error);
  const { reason } = room;
  client.state = "closed";
  assert.deepEqual([outcome, reason], [setAside, ""]);
});

test("a seat that is regained after leaving has timed out is freed", async () => {
  const { client, handlers, room } = await joinRoom();
  const confirmRejoin = await new Promise((resolve) => {
    client.call = () => new Promise(resolve);
    client.session = "second";
  });
  client.options.requestTimeoutMs = 0;
  await assert.rejects(room.leave(), /not regained in time/);
  confirmRejoin();

  const procedures = [];
  client.call = async (procedure) => procedures.push(procedure);
  await new Promise(setImmediate);
  handlers.get("$room.state")({ value: { room: "game.a", member: "m", tick: 1, time: 1, state: {} } });
  assert.deepEqual(procedures, ["$room.leave"]);
});

test("the updates for a lost session's join do not reach a later one", async () => {
  const { client, handlers, rooms, room } = await joinRoom();
  await room.leave();
  const { call } = client;
  client.call = async () => {
    handlers.get("$room.state")({ value: { room: "game.a", member: "", tick: 9, time: 9, state: { turn: 9 } } });
    handlers.get("reset")();
    throw new Error("the session was lost");
  };
  await assert.rejects(rooms.join("game.a"), /lost/);

  client.call = call;
  const later = await rooms.join("game.a");
  await later.leave();
  assert.deepEqual(later.state, { turn: 1 });
});

test("a move after the end of the membership says why it fails", async () => {
  const { room } = await joinBeforeNewSession({ isRoomPaused: true });
  room._end("closed");
  await assert.rejects(room.ask("move", 1), { code: NOT_FOUND, message: /has ended \(closed\)/ });
});

test("a move of an ended membership is not made from a newer seat", async (context) => {
  const { rooms, room } = await joinRoom();
  await room.leave();
  const newer = await rooms.join("game.a");
  context.after(() => newer.leave());
  await assert.rejects(room.ask("move", 1), { code: NOT_FOUND, message: /use the newer one/ });
});

test("a join that overtakes a rejoin ends the earlier membership", async () => {
  const { client, handlers, rooms, room } = await joinRoom();
  const seat = { room: "game.a", member: "newer" };
  client.session = "second";
  client.call = async () => {
    handlers.get("$room.state")({ value: { ...seat, tick: 1, time: 1, state: {} } });
    return seat;
  };
  const newer = await rooms.join("game.a");
  client.state = "closed";
  assert.deepEqual([room.reason, newer.reason], ["replaced", ""]);
});

test("a move that may have reached the room is not repeated", async () => {
  for (const error of [{ code: 44, outcome: "unknown" }, { code: NOT_FOUND, message: "no such card" }]) {
    const { client, room, received } = await joinBeforeNewSession();
    const { call } = client;
    client.call = async () => {
      Object.assign(client, { session: "second", call });
      throw error;
    };
    await assert.rejects(room.ask("move", 1), error);
    await room.leave();
    assert.deepEqual(received, ["$room.leave"]);
  }
});

test("waiting moves are limited in number and time", async () => {
  const { client, room } = await joinBeforeNewSession({ isRoomPaused: true });
  client.session = "second";
  client.options.requestTimeoutMs = 1;
  const results = await Promise.allSettled([1, 2, 3, 4].map((value) => room.ask("move", value)));
  client.state = "closed";
  assert.deepEqual(results.map(({ reason }) => reason.code), [33, 33, 33, 41]);
});

/** Returns the states that a page is handed for a whole state, and then for a delta from it. */
async function statesAround(whole, delta, gone) {
  const states = [];
  const { room } = await joinRoom({ onState: (state) => states.push(state) });
  room._take("state", { tick: 1, time: 1, state: whole });
  room._take("state", { tick: 2, time: 2, state: delta, base: 1, gone });
  await room.leave();
  return states.slice(1);
}

test("a delta leaves the old state alone, and shares its unchanged parts", async () => {
  const whole = { moved: { x: 1, y: 1 }, still: { x: 2 }, fewer: { a: 1, b: 2, c: {} } };
  const gone = [["fewer", "a"], ["fewer", "b"]];
  const [before, after] = await statesAround(structuredClone(whole), { moved: { x: 5 } }, gone);
  assert.deepEqual(before, whole);
  assert.deepEqual(after, { moved: { x: 5, y: 1 }, still: { x: 2 }, fewer: { c: {} } });
  assert.equal(after.still, before.still);
  assert.equal(after.fewer.c, before.fewer.c);
});

test("a new state can be modified, even if the page has frozen the old one", async () => {
  const [, after] = await statesAround(Object.freeze({ a: 1 }), { a: 2, b: 2, c: 2 });
  Object.assign(after, { a: 3, b: 3 });
  delete after.c;
  assert.deepEqual(after, { a: 3, b: 3 });
});

test("__proto__ is an ordinary key", async () => {
  const whole = JSON.parse('{"old": {"__proto__": {"a": 1, "b": 1}}, "new": {}}');
  const delta = JSON.parse('{"old": {"__proto__": {"a": 2}}, "new": {"__proto__": {"a": 3}}}');
  const [, after] = await statesAround(whole, delta, [["old", "__proto__", "b"]]);
  assert.deepEqual(after, JSON.parse('{"old": {"__proto__": {"a": 2}}, "new": {"__proto__": {"a": 3}}}'));
});

/** Connects a real client to a scripted node, which never resumes a session and answers each call with `reply`. */
function connectToScript(reply) {
  class ScriptedSocket {
    readyState = 1;

    constructor() {
      setTimeout(() => this.onopen());
    }

    send(text) {
      const { kind, seq } = JSON.parse(text);
      const answers = {
        hello: { kind: "welcome", body: { session: "s", secret: "x", heartbeat_ms: 60_000, features: ["resume"] } },
        pull: { kind: "reply", seq, ...reply },
      };
      if (answers[kind]) setTimeout(() => this.onmessage({ data: JSON.stringify(answers[kind]) }));
    }

    close() {
      this.onclose?.({ code: 1006 });
    }
  }
  return connect("ws://scripted.invalid/ws", { WebSocket: ScriptedSocket, backoffMinMs: 1 });
}

test("leaving succeeds if the client closes meanwhile", async () => {
  const { client, room } = await joinRoom();
  client.call = async () => {
    client.state = "closed";
    throw new Error("the client is closed");
  };
  await room.leave();
  assert.equal(room.reason, "left");
});

test("a list says whether it is incomplete", async () => {
  for (const [metadata, expected] of [[undefined, false], [{ incomplete: "true" }, true]]) {
    const client = await connectToScript({ body: [{ room: "game.a" }], metadata });
    const listed = await new Rooms(client).list("game.*");
    client.close();
    assert.deepEqual([listed, listed.incomplete], [[{ room: "game.a" }], expected]);
  }
});

test("a reset counts the unconfirmed messages that were sent, but not those that still wait", async () => {
  const client = await connectToScript();
  const reset = new Promise((resolve) => client.addEventListener("reset", resolve));
  await client.publish("moves", 1, { ack: false });
  client.socket.close();
  await client.publish("moves", 2, { ack: false });
  const { detail } = await reset;
  client.close();
  assert.equal(detail.lost, 1);
});

test("a publication to the room's channel waits for the seat, and delays no other channel", async () => {
  const published = [];
  const seat = { room: "game.a", member: "m" };
  let sessionCount = 0;
  let grantSeat;
  globalThis.WebSocket = class extends FakeSocket {
    send(text) {
      const { kind, seq, name } = JSON.parse(text);
      if (kind === "hello") this.receive({ kind: "welcome", body: { session: `s${(sessionCount += 1)}` } });
      if (kind === "publish") published.push(name);
      if (name !== "$room.join") return;
      grantSeat = () => {
        this.receive({ kind: "reply", seq, body: seat });
        this.receive({ kind: "push", name: "$room.state", body: { ...seat, tick: 0, time: 0, state: {} } });
      };
      if (sessionCount === 1) grantSeat();
    }
  };
  const until = async (condition) => {
    while (!condition()) await new Promise((resolve) => setTimeout(resolve, 5));
  };
  const client = await connect("ws://node.invalid/ws");
  await new Rooms(client).join(seat.room);
  grantSeat = undefined;
  client._lost({ code: 1006 });
  for (const name of ["game.a.chat", "lobby"]) await client.publish(name, 1, { ack: false });
  await until(() => grantSeat);
  const early = [...published];

  grantSeat();
  await until(() => published.length === 2);
  await client.close();
  assert.deepEqual([early, published], [["lobby"], ["lobby", "game.a.chat"]]);
});
