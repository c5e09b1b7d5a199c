// Joins an arena, steers by pointer or arrow keys, and draws. ?name=ann chooses a name, ?watch makes a spectator.

import { connect } from "./relay.js";
import { Rooms } from "./relay-rooms.js";
import { draw } from "./draw.js";

const KEYS = { ArrowLeft: [-1, 0], ArrowRight: [1, 0], ArrowUp: [0, -1], ArrowDown: [0, 1] };
const asked = new URLSearchParams(location.search);
const say = (text) => (document.querySelector("#news").textContent = text);

async function enter() {
  const user = asked.get("name") || (sessionStorage.user ??= `guest ${Math.floor(Math.random() * 1000)}`);
  const rooms = new Rooms(await connect({ user }));
  const options = {
    onEvent: (name, value) => {
      if (name === "eaten") say(`${value.by} has eaten ${value.who}`);
      if (name === "$rollback") say("The server has failed, and the game has gone back a moment");
    },
    onLeft: (reason) => say(`The game is over (${reason})`),
  };
  if (asked.has("watch")) return rooms.join("arena.*", { ...options, spectator: true });
  // After a reload, return to the same seat if it is still reserved. Otherwise take a new one.
  const { name, key } = JSON.parse(sessionStorage.seat ?? "{}");
  const held = key && (await rooms.join(name, { ...options, key }).catch(() => null));
  const room = held || (await rooms.joinOrCreate("arena.*", options));
  sessionStorage.seat = JSON.stringify({ name: room.name, key: room.key });
  return room;
}

function steer(room) {
  let wanted = null;
  const down = new Set();
  addEventListener("pointermove", ({ clientX, clientY }) => {
    const [dx, dy] = [clientX - innerWidth / 2, clientY - innerHeight / 2];
    const length = Math.max(80, Math.hypot(dx, dy));
    wanted = { dx: dx / length, dy: dy / length };
  });
  for (const type of ["keydown", "keyup"]) {
    addEventListener(type, ({ key }) => {
      if (!Object.hasOwn(KEYS, key)) return;
      if (type === "keydown") down.add(key);
      else down.delete(key);
      const sum = (axis) => [...down].reduce((total, each) => total + KEYS[each][axis], 0);
      wanted = { dx: sum(0), dy: sum(1) };
    });
  }
  setInterval(() => {
    if (wanted) room.input(wanted);
    wanted = null;
  }, 500 / room.rate);
}

function rank(room) {
  const largest = Object.entries(room.state.blobs).sort(([, one], [, other]) => other.mass - one.mass).slice(0, 8);
  document.querySelector("ol").replaceChildren(...largest.map(([id, blob]) => {
    const [line, name, mass] = ["li", "bdi", "b"].map((tag) => document.createElement(tag));
    [name.textContent, mass.textContent] = [blob.name, Math.round(blob.mass)];
    line.classList.toggle("own", id === room.member);
    line.append(name, mass);
    return line;
  }));
}

try {
  const room = await enter();
  say(room.spectator ? `Watching ${room.name}` : "Steer with the pointer or the arrow keys");
  if (!room.spectator) steer(room);
  rank(room);
  setInterval(() => rank(room), 500);
  const frame = () => {
    draw(document.querySelector("canvas"), room.around(2 / room.rate), room.member); // two steps late, to be smooth
    requestAnimationFrame(frame);
  };
  frame();
} catch (error) {
  say(error.message);
}
