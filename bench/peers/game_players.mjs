// Plays the game of game_relay.py through relay's JavaScript client or Colyseus's, as a stand-in for `bench/load -rounds`.
//
// A round counts the ticks of all rooms, by the updates that their players have decoded. Afterwards every player checks
// every sheep, and that its last input has arrived. Between rounds the rooms almost stand still, because the other
// side's server needs the core.

import assert from "node:assert/strict";
import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { pathToFileURL } from "node:url";

const FIELD_SIZE = 1600;
const PAUSED_RATE = 0.1;
const WAIT_MS = 60_000;
const GOLDEN_RATIO = 1.618;

const options = Object.fromEntries(process.argv.slice(2).map((argument) => argument.slice(1).split("=")));
const properties = { entities: Number(options.entities), moving: Number(options.moving) };
const seats = Number(options.members);
const tickRate = Number(options.rate);
const tickMs = 1000 / tickRate;
const require = createRequire(`${options.modules}/`);

const sockets = [];
let updateCount = 0;

/** Both clients use this class, which reveals the TCP sockets so that their bytes can be counted. */
globalThis.WebSocket = class extends require("ws") {
  constructor(url, protocols) {
    // Colyseus passes an object with options in place of the protocols.
    super(url, Array.isArray(protocols) ? protocols : [], { perMessageDeflate: false });
    this.on("upgrade", (response) => sockets.push(response.socket));
  }
};

function countUpdate() {
  updateCount += 1;
}

function receivedBytes() {
  return sockets.reduce((sum, socket) => sum + socket.bytesRead, 0);
}

/** Returns a player in the room `roomId`, or in a new room if that is undefined. */
async function joinRelay(roomId) {
  const { connect } = await import(pathToFileURL(`${options.library}/relay.js`));
  const { Rooms } = await import(pathToFileURL(`${options.library}/relay-rooms.js`));
  const client = await connect({ url: options.address, user: crypto.randomUUID() });
  const lobby = new Rooms(client);
  const room = roomId
    ? await lobby.join(roomId, { onState: countUpdate })
    : await lobby.create("field.*", { properties, onState: countUpdate });
  return {
    roomId: room.name,
    ownEntity: () => room.state.players[room.member],
    world: () => room.state,
    steer: (direction) => room.input(direction),
    setRate: (rate) => room.ask("rate", rate),
    leave: () => room.leave().then(() => client.close()),
  };
}

/** Like `joinRelay`, but on Colyseus. */
async function joinColyseus(roomId) {
  const { Client } = require("@colyseus/sdk");
  const client = new Client(options.address);
  const room = roomId ? await client.joinById(roomId) : await client.create("field", properties);
  await new Promise((resolve) => room.onStateChange.once(resolve));
  room.onStateChange(countUpdate);
  return {
    roomId: room.roomId,
    ownEntity: () => room.state.players.get(room.sessionId),
    world: () => room.state.toJSON(),
    steer: (direction) => room.send("steer", direction),
    setRate: (rate) => room.send("rate", rate),
    leave: () => room.leave(),
  };
}

/** Creates a full room, pauses it, and returns its players. */
async function fillRoom() {
  const join = options.dialect === "colyseus" ? joinColyseus : joinRelay;
  const creator = await join();
  const others = await Promise.all(Array.from({ length: seats - 1 }, () => join(creator.roomId)));
  await creator.setRate(PAUSED_RATE);
  return [creator, ...others];
}

async function waitUntil(condition, what) {
  const deadline = performance.now() + WAIT_MS;
  while (!condition()) {
    assert(performance.now() < deadline, `timed out waiting for ${what}`);
    await sleep(5);
  }
}

/** Spreads rooms or players over the length of a tick. A server could batch them if they acted together. */
function waitForPhase(number) {
  return sleep((number * GOLDEN_RATIO * tickMs) % tickMs);
}

async function resumeRoom([creator], number) {
  await waitForPhase(number);
  await creator.setRate(tickRate);
}

/** Makes a player change its direction once in each tick, and returns the timer. */
async function startSteering(player, number) {
  await waitForPhase(number);
  let turn = number;
  return setInterval(() => {
    turn += 1;
    player.steer({ dx: 8 + (turn % 3), dy: 1 + (turn % 9) });
  }, tickMs);
}

function checkSheep({ tick, sheep }) {
  const expected = {};
  for (let number = 0; number < properties.entities; number++) {
    const steps = number < properties.moving ? tick : 0;
    const dx = 1 + (number % 7);
    const dy = 1 + (number % 5);
    const x = (number * 613 + dx * steps) % FIELD_SIZE;
    const y = (number * number * 389 + dy * steps) % FIELD_SIZE;
    expected[number] = { x, y, dx, dy, health: 100, kind: "sheep" };
  }
  assert.deepEqual(sheep, expected, `a player has a wrong state at tick ${tick}`);
}

function emit(values) {
  console.log(JSON.stringify(values));
}

async function measure() {
  emit({ mark: "begin" });
  const startedAt = performance.now();
  const cpuBefore = process.cpuUsage();
  const bytesBefore = receivedBytes();
  updateCount = 0;
  await sleep(Number(options.seconds) * 1000);
  await waitUntil(() => updateCount >= seats, "a tick");
  emit({ mark: "end" });
  const { user, system } = process.cpuUsage(cpuBefore);
  return {
    count: Math.round(updateCount / seats),
    seconds: (performance.now() - startedAt) / 1000,
    cpu_s: (user + system) / 1e6,
    update_bytes: (receivedBytes() - bytesBefore) / updateCount,
  };
}

async function runRound(rooms) {
  const players = rooms.flat();
  await Promise.all(rooms.map(resumeRoom));
  const timers = await Promise.all(players.map(startSteering));
  await waitUntil(() => players.every((player) => player.ownEntity()?.dx > 0), "the players to move");
  await sleep(Number(options.warmup) * 1000);

  const result = await measure();

  timers.forEach(clearInterval);
  for (const player of players) player.steer({ dx: 0, dy: 0 });
  await waitUntil(() => players.every((player) => player.ownEntity().dx === 0), "the players to stop");
  await Promise.all(rooms.map(([creator]) => creator.setRate(PAUSED_RATE)));
  for (const player of players) checkSheep(player.world());
  assert.equal(sockets.length, players.length, "a player has reconnected");
  return result;
}

// The comparison shows only the end of the output, which would otherwise be part of a state or of a stack.
process.on("uncaughtException", (error) => {
  console.error(error.message.split("\n")[0]);
  process.exit(1);
});

const rooms = await Promise.all(Array.from({ length: Number(options.rooms) }, fillRoom));
emit({ mark: "open" });
// Each line on standard input requests one round.
const requests = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
while (!(await requests.next()).done) emit(await runRound(rooms));
await Promise.all(rooms.flat().map((player) => player.leave()));
