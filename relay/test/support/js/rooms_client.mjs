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
