// Runs in the arena's page for test_rooms_process. Draws invalid game states, and joins as a second player.

const { connect } = await import("./relay.js");
const { Rooms } = await import("./relay-rooms.js");
const { draw } = await import("./draw.js");
const until = async (condition) => {
  while (!condition()) await new Promise((resolve) => setTimeout(resolve, 20));
};

const canvas = document.createElement("canvas");
const odd = [-5, 0, 1e308, -1e308, NaN, Infinity, null, undefined, "x", {}, []];
const states = [null, {}, { blobs: { a: null }, food: { a: null } }];
for (const v of odd) states.push({ blobs: { a: { x: v, y: v, mass: v, hue: v, name: v }, b: { mass: v } }, food: { a: { x: v } } });
for (const before of states) for (const after of states) draw(canvas, { before, after, part: odd[0] }, "a");

// A state may have any keys, and an update may arrive late or refer to an unknown base.
const handlers = {};
const seat = { room: "r", member: "m" };
const still = { state: "open", session: "s", onPush: (name, handler) => (handlers[name] = handler), call: async () => seat, push: async () => {}, addEventListener() {}, _warnings: { checkOptions() {} }, _sender: { releaseChannels() {} } };
const tell = (text) => handlers["$room.state"]({ value: { ...seat, ...JSON.parse(text) } });
const joining = new Rooms(still).join("r");
tell('{"tick":1,"time":1,"state":{"a":{"b":1,"c":2}}}');
const played = await joining;
tell('{"tick":3,"time":3,"base":1,"state":{"__proto__":{"x":1},"a":{"d":null}},"gone":[["a","b"]]}');
tell('{"tick":2,"time":2,"state":{}}');
tell('{"tick":4,"time":4,"base":2,"state":{}}');
await played.leave();

const client = await connect({ user: "second" });
const rooms = new Rooms(client);
const room = await rooms.create("arena.*", { private: true });
room.input({ dx: 0.5, dy: 0 });
await until(() => room.state.blobs[room.member].dx === 0.5);
const { session } = client;
client.welcome.secret = ""; // forces a new session on reconnect
client.socket.close();
await until(() => client.state === "open" && client.session !== session);
room.input({ dx: -0.5, dy: 0 });
await until(() => room.state.blobs[room.member]?.dx === -0.5 || room.reason);
const listed = await rooms.list("arena.*");
await room.leave();
return [JSON.stringify(played.state), room.taken, room.reason, listed.map((each) => each.players)];
