// Game rooms for the JavaScript client: join a room, receive its state and send input.
//
//   import { connect } from "/relay.js";
//   import { Rooms } from "/relay-rooms.js";
//   const room = await new Rooms(await connect({ user: "ann" })).joinOrCreate("arena.*");
//   room.input({ dx: 1, dy: 0 });                                     // the room gets this, or a newer one
//   const { before, after, part } = room.around(0.1);                 // for drawing smoothly
//
// A new session rejoins its rooms automatically. See relay-rooms.d.ts for the API and docs/reference/service-protocols.md for the protocol.

import { RequestError } from "./relay-form.js";

const KEPT = 128; // Enough snapshots to cover every base that a room may use for a delta.
const DRIFT = 0.01; // The clock estimate follows the fastest update; each slower one corrects it by this fraction.
const CONFIRM_S = 0.1;
const LOOK_MS = 250;
const FIRST_S = 30;
const EARLY_MAX = 1000;
const PROBED_RATE_MIN = 1; // In a room with fewer steps per second, silence is normal and does not cause a probe.
const ROLLBACK_TICKS = 2 ** 32;
const DEADLINE_EXCEEDED = 33;
const NOT_FOUND = 35;
const CONFLICT = 36;
const GONE = 37;
const LIMIT_EXCEEDED = 41;

const seconds = () => performance.now() / 1000;
const isObject = (value) => typeof value === "object" && value !== null && !Array.isArray(value);

/** Merges `changes` into a copy of `old`. It assigns only to own keys, because users can supply `__proto__`. */
function laidOver(old, changes) {
  const merged = { ...old };
  for (const key of Object.keys(changes)) {
    const value = changes[key];
    if (!Object.hasOwn(merged, key)) {
      Object.defineProperty(merged, key, { value, writable: true, enumerable: true, configurable: true });
    } else merged[key] = isObject(value) && isObject(merged[key]) ? laidOver(merged[key], value) : value;
  }
  return merged;
}

/** Deletes `paths` from a new `state`. Older states may share the objects on the way, so each is copied, once. */
function without(state, paths) {
  const copies = new Set();
  for (const path of paths) {
    let parent = state;
    for (const key of path.slice(0, -1)) {
      if (!Object.hasOwn(parent, key)) throw new TypeError(`the state lacks ${key}; do not modify a room's states`);
      if (!copies.has(parent[key])) parent[key] = { ...parent[key] };
      parent = parent[key];
      copies.add(parent);
    }
    delete parent[path.at(-1)];
  }
  return state;
}

/** The client's membership of a room. */
class Joined {
  constructor(owner, seat, options) {
    const { room: name, member, key, code, spectator, rate, properties } = seat;
    Object.assign(this, { name, member, key, code, spectator, rate, properties, reason: "", interruption: "", taken: 0 });
    Object.assign(this, { _owner: owner, _options: options, _stills: [], _events: [], _seq: 0, _value: null });
    this._behind = Infinity;
    this._saidAt = -Infinity;
    this._began = seconds();
    this._session = owner.client.session;
    this._routedSession = this._session; // Its node knows where the room is, perhaps only after confirming a rejoin.
    this._requestCount = 0;
    this._heldRequests = []; // Those that wait for the seat.
    this._first = new Promise((resolve, reject) => (this._waiting = { resolve, reject }));
    this._timer = setInterval(() => this._look(), LOOK_MS);
  }

  get state() {
    return this._stills.at(-1).state;
  }

  get tick() {
    return this._stills.at(-1)?.tick ?? 0;
  }

  get rollbacks() {
    return Math.floor(this.tick / ROLLBACK_TICKS);
  }

  /** A game that predicts its moves may keep its own count under this name. */
  set rollbacks(value) {
    Object.defineProperty(this, "rollbacks", { value, writable: true, enumerable: true, configurable: true });
  }

  /** Estimates the room time, in seconds, of a state that would arrive now. */
  now() {
    return seconds() - this._behind;
  }

  /** Returns the states before and after `now() - delayS`, and the interpolation factor between them. */
  around(delayS) {
    const time = this.now() - delayS;
    const at = this._stills.findLastIndex((each) => each.time <= time);
    const before = this._stills[Math.max(at, 0)];
    const after = this._stills[at + 1] ?? before;
    const span = after.time - before.time;
    return { before: before.state, after: after.state, part: span > 0 ? (time - before.time) / span : 0 };
  }

  /** Sets the player's current input and returns its sequence number. */
  input(value) {
    if (this.spectator) throw new TypeError("a spectator has no input");
    this._value = JSON.parse(JSON.stringify(value ?? null));
    this._seq += 1;
    this._say();
    return this._seq;
  }

  /** Calls the room's `asked` method and resolves with its result. It waits for the seat during a reconnect. */
  ask(name, value) {
    return this._callFromSeat("$room.ask", { room: this.name, name, value });
  }

  async leave() {
    if (this.reason) return;
    try {
      await this._callFromSeat("$room.leave", { room: this.name, member: this.member });
    } catch (error) {
      if (this._owner.client.state !== "closed") throw error;
    } finally {
      this._end("left");
    }
  }

  /**
   * A disconnected client queues the call as usual, so that it keeps its place if the session is resumed. In a new
   * session it precedes the rejoin, and the node keeps it from the room. Only then is it sent again.
   */
  async _callFromSeat(procedure, body) {
    const { client } = this._owner;
    const request = JSON.parse(JSON.stringify(body)); // The program may change the value while the request waits.
    const number = this._requestCount++;
    const madeAt = performance.now();
    let session;
    const send = async (options) => {
      // The request names only the room, so it would be made from the newer seat.
      if (procedure === "$room.ask" && this.reason && this._owner.joined.get(this.name)?.reason === "") {
        const text = `this membership in ${this.name} has ended (${this.reason}); use the newer one`;
        throw new RequestError(text, NOT_FOUND, false, "not_done");
      }
      session = client.session;
      return client.call(procedure, request, options);
    };
    const hasOutlivedSession = () => !this.reason && client.session !== session;

    for (;;) {
      try {
        const reply = await (this._awaitsSeat() ? this._hold({ number, madeAt, send }) : send());
        // A session without a seat can leave without an error.
        if (procedure !== "$room.leave" || !hasOutlivedSession()) return reply;
      } catch (error) {
        const wasUnseated = error.code === NOT_FOUND && error.message === `this session is not in ${this.name}`;
        if (wasUnseated && this.reason) error.message += `: the membership has ended (${this.reason})`;
        if (!wasUnseated || !hasOutlivedSession()) throw error;
      }
    }
  }

  _awaitsSeat() {
    const { session } = this._owner.client;
    return !this.reason && (session !== this._session || session !== this._routedSession);
  }

  _hold(request) {
    if (this._heldRequests.length >= this._owner.client.options.pendingMax) {
      const text = `too many requests are waiting for the seat in ${this.name} (pendingMax)`;
      throw new RequestError(text, LIMIT_EXCEEDED, true, "not_done");
    }
    return new Promise((resolve, reject) => this._heldRequests.push({ ...request, resolve, reject }));
  }

  /** Rejects the held requests that are overdue, and sends the others in their order if the seat is back. */
  _releaseRequests() {
    for (const request of this._heldRequests.splice(0).sort((a, b) => a.number - b.number)) {
      const timeoutMs = request.madeAt + this._owner.client.options.requestTimeoutMs - performance.now();
      if (timeoutMs <= 0) {
        const text = `the seat in ${this.name} was not regained in time (requestTimeoutMs)`;
        request.reject(new RequestError(text, DEADLINE_EXCEEDED, true, "not_done"));
      } else if (this._awaitsSeat()) this._heldRequests.push(request);
      else request.resolve(request.send({ timeoutMs }));
    }
    this._owner.client._sender.releaseChannels();
  }

  _take(what, said) {
    if (what === "left") {
      this.interruption = said.value?.interruption ?? "";
      this._end(said.name);
    } else if (what === "state") this._picture(said);
    else if (this._events.length < EARLY_MAX) this._events.push(said);
    while (this._events.length && this._stills.length) {
      const { name, value } = this._events.shift();
      this._options.onEvent?.(name, value);
    }
  }

  _picture({ tick, time, state, base = 0, gone = [], input = 0, rate = this.rate }) {
    this._routedSession = this._owner.client.session;
    this._releaseRequests();
    const old = base ? this._stills.findLast((each) => each.tick === base) : null;
    if ((this._stills.length && tick <= this.tick) || old === undefined) return;
    this._stills.push({ tick, time, state: old ? without(laidOver(old.state, state), gone) : state });
    if (this._stills.length > KEPT) this._stills.shift();
    this.taken = input;
    this.rate = rate;
    const behind = seconds() - time;
    this._behind = behind < this._behind ? behind : this._behind + (behind - this._behind) * DRIFT;
    if (seconds() - this._saidAt >= CONFIRM_S) this._say();
    this._waiting.resolve();
    this._options.onState?.(this.state);
  }

  _say() {
    const { client } = this._owner;
    if (this.reason || client.state !== "open") return;
    const input = this._seq > this.taken ? { seq: this._seq, value: this._value } : {};
    const options = { ack: false, flags: ["unreliable", "latest"], conflation_key: this.name };
    this._saidAt = seconds();
    // If the send queue is full, the input is sent again later.
    client.push({}, "$room.input", { room: this.name, tick: this.tick, ...input }, options).catch(() => {});
    if (this.rate >= PROBED_RATE_MIN) client._expectTraffic();
  }

  _look() {
    const { client } = this._owner;
    // Requests must not depend on a state, which may be lost.
    if (client.session === this._session) this._routedSession = client.session;
    this._releaseRequests();
    if (client.state === "closed" || (!this._stills.length && seconds() - this._began > FIRST_S)) this._end("lost");
    else if (client.state === "open" && ![client.session, "asking"].includes(this._session)) this._takeUp();
    else if (this._seq > this.taken && seconds() - this._saidAt >= LOOK_MS / 1000) this._say();
  }

  async _takeUp() {
    let { session } = this._owner.client;
    this._session = "asking";
    try {
      await this._owner._seat({ room: this.name, key: this.key }, () => this);
    } catch (error) {
      if (error.temporary) session = "";
      else if (error.code === NOT_FOUND) this._end("lost"); // The room is gone, not only the seat.
      else if (error.code !== CONFLICT) this._end("expired"); // A conflict means that an earlier attempt succeeded.
      if (error.data?.set_aside) for (const request of this._heldRequests.splice(0)) request.reject(error);
    }
    this._session = session;
    this._releaseRequests();
  }

  _end(reason) {
    if (this.reason) return;
    this.reason = reason;
    clearInterval(this._timer);
    this._releaseRequests();
    if (this._owner.joined.get(this.name) === this) this._owner.joined.delete(this.name);
    if (this._stills.length) this._options.onLeft?.(reason);
    else this._waiting.reject(new RequestError(`the seat in ${this.name} has ended: ${reason}`, GONE, false, "not_done"));
  }
}

/** The game room API. Create one instance per client. The methods that join resolve once the first state arrives. */
export class Rooms {
  constructor(client) {
    Object.assign(this, { client, joined: new Map(), _early: [], _asking: 0, _abandoned: "" });
    for (const what of ["state", "event", "left"]) client.onPush(`$room.${what}`, ({ value }) => this._handOn(what, value));
    client.addEventListener("reset", () => (this._early = [])); // Another room may have the same name by now.
    client._isRejoiningRooms = () => [...this.joined.values()].some((joined) => joined._session !== client.session);
    client._awaitsSeatFor = (channel) => {
      return [...this.joined].some(([name, joined]) => String(channel).includes(name) && joined._awaitsSeat());
    };
  }

  /** Joins the fullest matching room that has a free seat, or else creates one. */
  joinOrCreate(room, { properties, ...options } = {}) {
    this.client._warnings.checkOptions("Rooms.joinOrCreate", options);
    return this._join({ room, create: true, properties }, options);
  }

  /** Joins an existing room. `code` opens a private room, and `key` claims a reserved seat. */
  join(room, { properties, code, spectator, key, ...options } = {}) {
    this.client._warnings.checkOptions("Rooms.join", options);
    return this._join({ room, properties, code, spectator, key }, options);
  }

  /** Creates a room and joins it. Others can join a private room only with its name and code. */
  create(room, { properties, private: hidden, ...options } = {}) {
    this.client._warnings.checkOptions("Rooms.create", options);
    return this._join({ room, join: false, create: true, properties, private: hidden }, options);
  }

  /** Lists the public rooms that match, fullest first. */
  async list(pattern, { properties, ...others } = {}) {
    this.client._warnings.checkOptions("Rooms.list", others);
    const reply = await this.client._callForReply("$room.list", { room: pattern, properties });
    return Object.defineProperty(reply.body, "incomplete", { value: Boolean(reply.metadata?.incomplete) });
  }

  async _join(wish, { info, ...options }) {
    const joined = await this._seat({ ...wish, info }, (seat) => new Joined(this, seat, options));
    await joined._first;
    return joined;
  }

  /** Requests a seat, and delivers the updates that arrived before the response. */
  async _seat(wish, seated) {
    this._asking += 1;
    const joined = seated(await this.client.call("$room.join", wish).finally(() => (this._asking -= 1)));
    // If the program has left during a rejoin, the next state frees the seat.
    if (!joined.reason) {
      const previous = this.joined.get(joined.name);
      this.joined.set(joined.name, joined);
      // A new join can overtake a rejoin. This compares promises, since Vue may have wrapped a membership in a proxy.
      if (previous && previous._first !== joined._first) previous._end("replaced");
    }
    for (const [what, said] of this._early.splice(0)) this._handOn(what, said);
    return joined;
  }

  _handOn(what, said) {
    const { room, member } = said;
    const joined = this.joined.get(room);
    if (joined && ["", joined.member].includes(member)) joined._take(what, said);
    else if (this._asking) {
      if (this._early.push([what, said]) > EARLY_MAX) this._early.shift();
    } else if (what === "state" && member !== this._abandoned) {
      // This belongs to an abandoned join, so free the seat. If that fails, the next snapshot retries.
      this._abandoned = member;
      const finish = () => (this._abandoned = "");
      this.client.call("$room.leave", { room, member }).then(finish, finish);
    }
  }
}
