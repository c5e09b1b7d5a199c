// Checks relay-rooms.js against scripted replies. Usage: node rooms_client.mjs MODULE_URL
import assert from "node:assert/strict";
import test from "node:test";

const { Rooms } = await import(process.argv[2]);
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
    onPush: (name, handler) => handlers.set(name, handler),
    push: async () => {},
    call: async () => {
      handlers.get("$room.state")({ value: { ...seat, tick: 0, time: 0, state: { turn: 1 } } });
      return seat;
    },
  };
  return { client, room: await new Rooms(client).join(seat.room, options) };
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

test("the state of tick 0 completes a join", async () => {
  const { room } = await joinRoom();
  await room.leave();
  assert.deepEqual(room.state, { turn: 1 });
});

test("a missing room is lost", async () => assert.equal(await reasonAfterFailedRejoin(NOT_FOUND), "lost"));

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

test("a move after the end of the membership says why it fails", async () => {
  const { room } = await joinBeforeNewSession({ isRoomPaused: true });
  room._end("closed");
  await assert.rejects(room.ask("move", 1), { code: NOT_FOUND, message: /has ended \(closed\)/ });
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
