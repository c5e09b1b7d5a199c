// The relay client for browsers and Node.js. It uses the protocol's JSON encoding over WebSocket. Programs import
// relay.js, in which relay/test/tools/make_browser_client.py joins this module with those that it imports.
//
//   import { connect } from "/relay.js";
//   const relay = await connect({ user: "ann" });            // or connect({ url: "wss://host/ws", token })
//   await relay.subscribe("room.*", (event) => console.log(event.name, event.value, event.from.user));
//   await relay.publish("room.1", { text: "hello" });
//   await relay.register("add", ([a, b]) => a + b);
//   console.log(await relay.call("add", [1, 2]));
//
// The client reconnects automatically and resumes its session without losing or repeating anything. If the session
// cannot be resumed (the "reset" event), it restores subscriptions and registrations and fetches missed events from
// channel histories (the "recovered" event). Other requests in flight fail with the outcome "unknown". The API is
// documented in relay.d.ts, and the protocol in docs/reference/protocol.md.

import { Subscriptions } from "./relay-core-channels.js";
import { ErrorCode, isSignedOut, refusal } from "./relay-core-errors.js";
import { Identity, fetchToken } from "./relay-core-identity.js";
import { InterestTable } from "./relay-core-interests.js";
import { Procedures } from "./relay-core-procedures.js";
import { Requests, TIMER_MS_MAX } from "./relay-core-requests.js";
import { Sender } from "./relay-core-sender.js";
import { Warnings } from "./relay-core-warnings.js";
import {
  KINDS, RelayError, RequestError, SESSION_KIND_MIN, SignedOut, bodyOf, bytesOf, decodeMessage, describeThrown,
  encodeMessage, errorForCaller, errorFrame, fieldsOf, incoming, isObject, isTold, matches, resultOf, staleOf,
  toSegment,
  unsendableFrame, valueOf,
} from "./relay-form.js";
import { Positions } from "./relay-positions.js";

export { ErrorCode, RelayError, SignedOut, decodeMessage, encodeMessage, matches, toSegment };

/** The WebSocket URL, relative to this file. A node substitutes its own `websocket.path` when serving the file. */
const WEBSOCKET = "./ws";

// --- the client ------------------------------------------------------------------------------------------------------

const RING_MS = 60_000; // Longer than the other client is given to accept a conversation.
const SEARCH_OFFSETS_MAX = 100_000;
const DEFAULTS = {
  connectTimeoutMs: 10_000,
  attemptTimeoutMs: 5_000,
  requestTimeoutMs: 30_000,
  backoffMinMs: 200,
  backoffMaxMs: 5_000,
  heartbeatMs: 0,
  pendingMax: 10_000,
  keptMax: 10_000,
  positionsMax: 10_000,
  positionCheckMs: 60_000,
  heldMax: 10_000,
  rejoinTimeoutMs: 60_000,
};
const NEW_TOKEN = new Set([4, 13]); // The goodbye reasons for an expired or revoked token.
const UNAUTHORIZED = 11;
const VERSION_MISMATCH = 16;
const TOKEN_PENDING = "the token function has not returned";
const PING_EVERY_FRAMES = 256; // Used only if the node does not acknowledge frames by itself.
const NORMAL = { reason: 1, name: "normal", reconnect: false };
// This goodbye causes the last will to be published.
const PAGE_LEFT = { reason: 8, name: "idle", reconnect: false, text: "its page was left" };

/** The ping timeout after waking from sleep or a network change, when the connection is usually dead. */
const WAKE_MS = 3000;

/**
 * A connection that received data every second for 10 s and then nothing for 2 s is pinged, with a 5 s timeout. After
 * an outage, TCP's backoff can stay silent for as long as the outage lasted. For the same reason, an additional
 * reconnect attempt starts every 2.5 s, but only after silence: it would add to the load of a server that is just busy.
 */
const [EVERY_MS, BUSY_MS, QUIET_MS, ANSWER_MS, AGAIN_MS] = [1000, 10_000, 2000, 5000, 2500];

/** While traffic is expected, a connection that is silent for this long is probed. See `_probeTimeoutMs`. */
const PROBE_QUIET_MS = 1200;
const PROBE_TIMEOUT_MS = 3000;
const PROBE_DOUBLINGS_MAX = 4;
const FAILURE_MEMORY_MS = 60_000;
const UPLINK_BYTES_PER_MS_MIN = 24; // The assumed speed of the uplink, unless a higher one has been measured.
const SAMPLE_MS = 1000;
const SAMPLE_LIFETIME_MS = 5000;
const STALL_MS = 500; // If a probe's timer is this late, the page has stalled, and gets this long to read the response.

/** Escapes text for use as one segment of a name. */
const segment = (text) => text.replace(/[%.*\p{Cc}]/gu, (character) => [...new TextEncoder().encode(character)]
  .map((byte) => `%${byte.toString(16).toUpperCase().padStart(2, "0")}`).join(""));

const sizeOf = (frames) => frames.reduce((size, frame) => size + frame.text.length, 0);

/** Returns the WebSocket URL of the node that served this module. */
function defaultUrl() {
  if (!/^https?:/.test(import.meta.url)) {
    const text = 'no URL was given; pass the address of a node, as in connect({ url: "ws://127.0.0.1:8080/ws" })';
    throw new RequestError(text, 14, false, "not_done");
  }
  // Without String(), bundlers take this expression for a reference to an asset.
  return new URL(WEBSOCKET, String(import.meta.url)).href.replace(/^http/, "ws");
}

/** A session with a relay server. See relay.d.ts for its events and the details of each method. */
export class Client extends EventTarget {
  constructor(url, options = {}) {
    super();
    if (isObject(url) && !(url instanceof URL)) [url, options] = [undefined, url];
    this._warnings = new Warnings();
    this._warnings.checkOptions("connect", options);
    if (options.strictAccess === false) {
      const text = "strictAccess cannot be turned off; remove it, and return true from the accept callback of onDirect";
      throw refusal(ErrorCode.CONFIGURATION, text);
    }
    this.urls = [url ?? options.url ?? defaultUrl()].flat();
    this.options = { ...options };
    for (const [name, value] of Object.entries(DEFAULTS)) this.options[name] ??= value;
    this.handshakeError = null; // Why a WebSocket last failed to open. It is "" in browsers, which hide the reason.
    this.state = "new"; // connecting, open, away, closed
    this.welcome = null;
    this.onframe = null; // (direction, text) => void, for debugging.
    this.socket = null;
    this.round = new Set();
    this.heardAt = this.busyFrom = performance.now(); // The end and start of the current busy period.
    this.attempts = 0;
    this._suspectsOutage = false; // The last connection fell silent, and no server has responded since.
    this._instance = undefined; // A random text by which a node recognizes the hellos that this client has abandoned.
    this._hasSentHello = false; // On the current socket.
    this.received = 0; // The count of session frames received.
    this.reported = 0; // The count of our session frames that the server has acknowledged.
    this.kept = []; // Unacknowledged session frames: {message, text, sent, until}.
    this.requests = new Requests(this);
    this.subscriptions = new Subscriptions(this);
    this.procedures = new Procedures(this);
    this._consumers = new InterestTable(this, "consume", "unconsume"); // Filled by relay-queues.js.
    this._identity = new Identity(this);
    this._sender = new Sender(this);
    this.pushes = new Map(); // route -> handler
    this.own = new Map(); // name -> handler, for calls that need no registration.
    this.deliveries = null; // (message) => void, set by relay-queues.js.
    this._releasesJobs = false;
    this._closingFrames = null; // () => the frames that precede a goodbye, set by relay-queues.js.
    this._tokenFailure = null; // Why the token function provided nothing for the latest handshake.
    this._refusal = null; // Why a node last refused a login for the time being.
    this._probe = "none"; // "wanted" while traffic is expected, and "pending" once the ping has been sent.
    this._timeouts = { count: 0, latestAt: -Infinity }; // The connections that have recently timed out.
    this._uplink = { bytesPerMs: 0, sampleBytes: 0, sampleStartedAt: -Infinity };
    this._isRejoiningRooms = () => false; // Set by relay-rooms.js. A subscription's permission may depend on a seat.
    this._awaitsSeatFor = () => false; // So may the permission to publish to a channel.
    this._onOutboxReport = null; // Set by relay-live.js, which subscribes to $outbox by itself.
    // event -> listener -> its options. An EventTarget does not reveal its listeners.
    this._listeners = new Map([["trouble", new Map()], ["recovered", new Map()]]);
    this._observers = new Set();
    this.unreportedBytes = 0;
    this.onnetwork = () => this._changed();
    this.onpage = (event) => event.persisted && this._turned(event.type === "pagehide");
    this.positions = new Positions(this);
  }

  /** Connects and resolves with the welcome. Rejects if the server refuses, or after `connectTimeoutMs`. */
  connect() {
    if (this.state === "closed") {
      return Promise.reject(new RequestError("the client is closed; create a new one", 36, false, "not_done"));
    }
    if (this.state !== "new") return Promise.reject(new RequestError("already connected", 36, false, "not_done"));
    if (!(this.options.WebSocket ?? globalThis.WebSocket)) {
      const text = "this runtime has no WebSocket; pass a class, such as that of the ws package, as "
        + "the option `WebSocket`";
      return Promise.reject(new RequestError(text, 12, false, "not_done"));
    }
    return new Promise((resolve, reject) => {
      const timer = setTimeout(() => {
        this._end({ reason: 17, name: "unavailable", text: this._whyUnavailable() });
      }, Math.min(this.options.connectTimeoutMs, TIMER_MS_MAX));
      const settle = (action) => (event) => {
        clearTimeout(timer);
        action(event.detail);
      };
      this.addEventListener("open", settle(resolve), { once: true });
      this.addEventListener("closed", settle((bye) => reject(this._farewell(bye, "not_done"))), { once: true });
      for (const name of ["online", "offline"]) globalThis.addEventListener?.(name, this.onnetwork);
      for (const name of ["pagehide", "pageshow"]) globalThis.addEventListener?.(name, this.onpage);
      this._dial();
    });
  }

  get user() {
    return this.welcome?.user ?? "";
  }

  get session() {
    return this.welcome?.session ?? "";
  }

  /** The number of sessions so far. Work that outlives its session compares this before it sends anything. */
  get _generation() {
    return this.positions.session;
  }

  /** Publishes to all subscribers of a channel. With `ack: false`, it resolves immediately with no result. */
  async publish(channel, value, { noEcho = false, retained = false, flags = [], ack = true, count = true, ...fields } = {}) {
    this._warnings.checkOptions("publish", fields);
    const own = [...(noEcho ? ["no_echo"] : []), ...(retained ? ["retained"] : []), ...(count ? [] : ["no_count"])];
    const all = own.length ? [...flags, ...own] : flags;
    const message = { ...fieldsOf(fields), kind: "publish", seq: 0, name: channel, flags: all, ...bodyOf(value) };
    if (!ack) return this._tell(message);
    const reply = await this._request(message);
    const { reached = 0, unsure = 0, offset, epoch } = reply;
    return resultOf(reply, { reached, unsure, offset, epoch });
  }

  /**
   * Subscribes to a channel or pattern, calling `callback(event)` for each publication. After a `reset`, missed
   * presence changes are reported through the usual callbacks.
   */
  async subscribe(pattern, callback, options = {}) {
    const { group, ...others } = options;
    if (group) return this.subscribe(`$group.${segment(group)}.${pattern}`, callback, others);
    this._warnings.checkOptions("subscribe", others);
    this._warnings.checkPattern(pattern);
    return this.subscriptions.subscribe(pattern, callback, others);
  }

  /** Fetches stored events from a channel's history, requesting as many pages as necessary. */
  async history(channel, options = {}) {
    this._warnings.checkOptions("history", options);
    let { after = 0, before = 0 } = options;
    const { sinceTime = 0, limit = 100, backwards = false, epoch, tags } = options;
    const events = [];
    let start = backwards ? before : after;
    for (;;) {
      const body = { after, before, since_time: Number(sinceTime), limit: limit - events.length, backwards, epoch, tags };
      const { messages, end } = await this._page(channel, body);
      events.push(...messages.map(incoming));
      if (!end.next || events.length >= limit) {
        const page = { events, epoch: end.epoch ?? "", first: end.first ?? 0, last: end.last ?? 0, next: end.next ?? 0 };
        return end.stale ? { ...page, stale: true } : page;
      }
      start = backwards ? Math.min(start || Infinity, end.last + 1) : Math.max(start, end.first - 1);
      if (Object.keys(tags ?? {}).length && Math.abs(end.next - start) >= SEARCH_OFFSETS_MAX) {
        const text = `a search by tags covers at most ${SEARCH_OFFSETS_MAX} offsets; narrow it with after and before`;
        throw refusal(ErrorCode.LIMIT, text);
      }
      if (backwards) before = end.next;
      else after = end.next;
    }
  }

  /** Sets the last will, replacing any previous one. `setWill("")` removes it. */
  async setWill(channel, value, { delayMs, retained = false, ...fields } = {}) {
    this._warnings.checkOptions("setWill", fields);
    const flags = retained ? ["retained"] : [];
    const will = { ...fieldsOf(fields), kind: "will", name: channel, flags, delay_ms: delayMs, ...bodyOf(value) };
    await this._identity.setWill(channel, will);
  }

  /** Fetches the last value (retained message) of each matching channel, sorted by name. */
  async lastValues(pattern, { after = "", limit = 10000, ...others } = {}) {
    this._warnings.checkOptions("lastValues", others);
    const events = [];
    for (;;) {
      const { messages, end } = await this._page(pattern, { after, limit: limit - events.length }, "last_values");
      events.push(...messages.map(incoming));
      if (end.stale) events.stale = true;
      if (!end.next || events.length >= limit) return events;
      after = end.next;
    }
  }

  /** Returns the handled position in a channel's history, excluding events whose callbacks have not settled. */
  position(channel) {
    return this.positions.of(channel);
  }

  /**
   * Sends a one-way message. With `ack: false`, it resolves immediately, which suits frequent messages such as a
   * player's input. Messages that are past their `ttlMs`, or flagged `latest` and superseded, are not resent after a
   * reconnect.
   */
  async push(target, name, value, { noEcho = false, flags = [], ack = true, count = true, delayMs, ...fields } = {}) {
    this._warnings.checkOptions("push", fields);
    const own = [...(noEcho ? ["no_echo"] : []), ...(count ? [] : ["no_count"])];
    const all = own.length ? [...flags, ...own] : flags;
    const message = { ...fieldsOf(fields, delayMs), ...target, kind: "push", seq: 0, name, flags: all, ...bodyOf(value) };
    if (!ack) return this._tell(message);
    const reply = await this._request(message);
    const { addressed = 0, reached = 0, unsure = 0, offset } = reply;
    return resultOf(reply, { addressed, reached, unsure, offset });
  }

  /** Calls a remote procedure, or with `user` or `session` a particular client, and resolves with the result. */
  async call(name, value, options) {
    return valueOf(await this._callForReply(name, value, options));
  }

  /** Makes a call, and resolves with the whole reply, including its metadata. */
  _callForReply(name, value, { timeoutMs = this.options.requestTimeoutMs, onProgress, signal, ...target } = {}) {
    this._warnings.checkOptions("call", target);
    if (!(timeoutMs >= 0)) throw new RequestError(`timeoutMs must be a number of at least 0`, 14, false, "not_done");
    const deadline = timeoutMs === Infinity ? undefined : Math.ceil(timeoutMs);
    const message = { kind: "pull", name, deadline_ms: deadline, ...fieldsOf(target), ...bodyOf(value) };
    return this._request(message, { onProgress, timeoutMs, signal });
  }

  /** An alias of `call`, after the protocol's name for it. */
  pull(name, value, options) {
    return this.call(name, value, options);
  }

  /** Provides a procedure. `handler(value, call)` returns the result, and may call `call.progress(value)` first. */
  async register(name, handler, options = {}) {
    this._warnings.checkOptions("register", options);
    return this.procedures.register(name, handler, options);
  }

  /** Sets the handler for pushes named `name`. Pushes without a handler are dispatched as `push` events. */
  onPush(name, handler) {
    this.pushes.set(name, handler);
  }

  /** Resolves with `{count, members, unsure}`, or for `{user}` with `{online, sessions, last_seen, unsure}`. */
  async presence(of, { countOnly = false, ...others } = {}) {
    this._warnings.checkOptions("presence", others);
    const target = typeof of === "string" ? { name: of } : { user: of.user };
    if (countOnly) target.body = { count_only: true };
    return (await this._request({ kind: "presence", ...target })).body;
  }

  /** Opens a peer-to-peer conversation, and resolves with a `Direct` when the other client accepts. */
  async direct(target, { info, ...others } = {}) {
    this._warnings.checkOptions("direct", others);
    const directs = await this._conversations();
    const wanted = typeof target === "string" ? { user: target } : target;
    const request = { ...wanted, info, ways: directs.ways };
    return directs.begin(await this.call("$direct.call", request, { timeoutMs: RING_MS }), true);
  }

  /** Accepts conversations, calling `handler(direct)` for each for which `accept(invitation)` returns true. */
  async onDirect(handler, { accept = () => true, ...others } = {}) {
    this._warnings.checkOptions("onDirect", others);
    const directs = await this._conversations();
    directs.take(handler, accept);
  }

  _conversations() {
    return (this._directs ??= import("./relay-direct.js").then(({ Directs }) => new Directs(this)));
  }

  /** Changes the session's user: `{token}`, `{user}` (with the `bind` permission), or `{}` for anonymous. */
  async bind(body) {
    return this._identity.bind(body);
  }

  /** Sends the server a new token for the same user. */
  async refresh(token) {
    return this._identity.refresh(token);
  }

  /** Ends the session. */
  close(options) {
    this._warnings.checkOptions("close", options);
    this._releasesJobs = options?.releaseJobs === true;
    this._close(NORMAL);
  }

  /** Ends the session in an orderly way, and reports `bye` to the application as the reason. */
  _close(bye) {
    if (this.state === "closed") return;
    if (this.state === "open") this._sendGoodbye(NORMAL);
    else if (this._hasSentHello) this._write(encodeMessage({ kind: "goodbye", body: NORMAL }));
    this._end(bye);
  }

  _sendGoodbye(body) {
    for (const message of this._closingFrames?.() ?? []) this._write(encodeMessage(message));
    this._write(encodeMessage({ kind: "goodbye", body }));
  }

  /** Ends the session, ignores its remaining frames, and reconnects. */
  _restartSession() {
    const { socket } = this;
    this._write(encodeMessage({ kind: "goodbye", body: NORMAL }));
    this.welcome.secret = undefined;
    this._lost({ code: 1000 });
    socket.close(1000);
  }

  _signOut(error) {
    this._close({ reason: UNAUTHORIZED, name: "unauthorized", text: `no token: ${error.message}` });
  }

  // --- connecting ----------------------------------------------------------------------------------------------------

  /** Explains why `connect` timed out. A browser reports every failed handshake just as it does a closed port. */
  _whyUnavailable() {
    const text = `no connection in time: ${this.urls.join(", ")}`;
    const hasTokenFailed = this._tokenFailure !== null && this._tokenFailure !== TOKEN_PENDING;
    if (this._refusal !== null && !hasTokenFailed) return `${text}; the node refused the login: ${this._refusal}`;
    if (this._tokenFailure !== null) return `no token: ${this._tokenFailure}`;
    if (this.handshakeError === null) return text;

    const cause = this.handshakeError && ` (${this.handshakeError})`;
    const checks = [
      "a node is running there",
      "the URL ends with its WebSocket path, by default /ws",
      "any proxy forwards the headers Upgrade and Connection",
    ];
    const origin = globalThis.location?.origin;
    if (origin) checks.push(`the listener's websocket.origins allows ${origin} (the option --allow-origin adds one)`);
    return `${text}${cause}; check that ${checks.join("; that ")}`;
  }

  _dial() {
    if (this.state === "closed") return;
    clearTimeout(this.redial);
    this.state = "connecting";
    const url = this.redirect ?? this.urls[this.attempts % this.urls.length];
    this.redirect = null;
    const { attemptTimeoutMs, token, password, user, device, realm, info, heartbeatMs } = this.options;
    const timeoutMs = attemptTimeoutMs * 2 ** Math.min(this.attempts, 3);
    this.attempts += 1;
    const round = (this.round = new Set()); // Racing sockets; the first to open is used.
    const giveUp = (code) => {
      if (this.round !== round) return;
      const { socket } = this;
      this._lost({ code });
      socket?.close();
    };
    const greet = async (socket) => {
      const features = ["resume", "renew", "jobs", "bind"];
      if (this.welcome) features.push("await_bind");
      const body = { version: "2.0", features, client: "relay.js/1", user, device, realm, password, info };
      try {
        this._tokenFailure ??= TOKEN_PENDING;
        body.token = typeof token === "function" ? await fetchToken(token, this.options) : token;
        this._tokenFailure = null;
      } catch (error) {
        if (this.socket !== socket) return;
        this._tokenFailure = describeThrown(error);
        if (isSignedOut(error)) this._signOut(error);
        else this._complain({ kind: "hello" }, error); // The next attempt requests a token again.
        giveUp(4011);
        return;
      }
      this._instance ??= globalThis.crypto?.getRandomValues?.(new Uint32Array(2)).join("-");
      body.instance = this._instance;
      if (heartbeatMs) body.heartbeat_ms = heartbeatMs;
      if (this.welcome?.secret) {
        body.resume = { session: this.welcome.session, secret: this.welcome.secret, received: this.received };
      }
      if (this.socket !== socket) return;
      this._write(encodeMessage({ kind: "hello", body }));
      this._hasSentHello = true;
    };
    const open = () => {
      const socket = new (this.options.WebSocket ?? WebSocket)(url, ["relay.v1.json"]);
      round.add(socket);
      this.socket ??= socket;
      socket.onopen = () => {
        if (this.round !== round || !round.has(socket)) return undefined;
        this.socket = socket;
        this._suspectsOutage = false;
        this.handshakeError = null;
        this._leave(round);
        return greet(socket);
      };
      socket.onerror = (event) => {
        if (!round.has(socket)) return;
        this.handshakeError = event.message ?? "";
        // In Chromium, no `close` follows if the page's Content-Security-Policy forbids the connection.
        if (this.socket === socket) this._lost({ code: 1006 });
      };
      socket.onmessage = (event) => this.socket === socket && this._frame(event.data);
      socket.onclose = (event) => this.socket === socket && this._lost(event);
    };
    try {
      open();
    } catch (error) {
      this._complain({ kind: "hello", name: String(url) }, error); // The URL is invalid, or not allowed on this page.
      this._lost({ code: 1006 });
      return;
    }
    this.attempt = setTimeout(giveUp, Math.min(timeoutMs, TIMER_MS_MAX), 4012); // Covers the handshake too.
    if (this._suspectsOutage) this.again = setInterval(open, AGAIN_MS);
  }

  /** Closes all sockets of a round except the one in use. */
  _leave(round) {
    clearInterval(this.again);
    for (const socket of round) if (socket !== this.socket) socket.close();
    round.clear();
  }

  /** Disconnects while the page is frozen in the back/forward cache, and reconnects when it is shown again. */
  _turned(leaves) {
    if (!leaves) {
      this._changed();
    } else if (this.state === "open") {
      const { socket } = this;
      this._sendGoodbye(PAGE_LEFT);
      this._lost({ code: 1001 });
      socket.close(1000);
    }
  }

  /** Handles a network change by reconnecting immediately, or by checking the open connection with a ping. */
  _changed() {
    if (this.state === "away") {
      this.attempts = 0;
      this._dial();
    } else if (this.state === "open") {
      this._watch(WAKE_MS);
      this._report("ping");
    }
  }

  _lost(event) {
    this._leave(this.round);
    this.socket = null;
    this._hasSentHello = false;
    clearTimeout(this.heartbeat);
    clearTimeout(this._probeTimer);
    this._probe = "none";
    clearTimeout(this.attempt);
    if (this.state === "closed") return;
    this.state = "away";
    this.dispatchEvent(new CustomEvent("away", { detail: { code: event?.code, attempts: this.attempts } }));
    if (this.state === "closed") return; // A listener has closed the client.
    const wait = this.retryAfterMs ?? this._wait(this.attempts);
    this.retryAfterMs = undefined;
    this.redial = setTimeout(() => this._dial(), wait);
  }

  /** Returns the jittered backoff in ms after `attempts` attempts. */
  _wait(attempts) {
    const { backoffMinMs, backoffMaxMs } = this.options;
    return Math.random() * Math.min(backoffMaxMs, backoffMinMs * 2 ** Math.min(attempts, 20));
  }

  _welcomed(body) {
    const before = this.welcome;
    clearTimeout(this.heartbeat);
    clearTimeout(this.attempt);
    this.attempts = 0;
    this.state = "open";
    this.welcome = { ...body, secret: body.secret || before?.secret };
    this._watch();
    let detail = body;
    if (body.resumed) {
      this._learn(body.received ?? 0);
      this.kept = this._sender.holdOnResume(this.kept);
      this._sendAgain();
      this._sender.handleWelcome();
    } else {
      if (before) detail = { ...body, lost: this.kept.filter((frame) => frame.sent && isTold(frame)).length };
      this._beginSession();
    }
    if (this.state === "closed") return; // One of the program's callbacks has closed the client.
    const eventOfNewSession = before ? "reset" : "open";
    this.dispatchEvent(new CustomEvent(body.resumed ? "resumed" : eventOfNewSession, { detail }));
  }

  /** Ends the work of the previous session, restores the program's interests, and sends what has been waiting. */
  _beginSession() {
    const unsent = [...this.kept.filter(({ sent }) => !sent), ...this._sender.beginSession()];
    const frames = this.requests.carryOver(unsent);
    this.received = this.reported = this.unreportedBytes = 0;
    this.kept = [];
    this.positions.fresh(this.session);

    // The user comes first, because the other requests need that user's permissions.
    this._identity.restore();
    this.procedures.cancel();
    for (const table of [this.subscriptions, this.procedures, this._identity.will]) table.restore();
    for (const frame of frames) {
      const error = frame.message.seq && this._sizeError(frame); // The new node may have a lower limit.
      if (error) this.requests.abort(frame.message.seq, error);
      else this._enqueue(frame);
    }
    this._consumers.restore();
    this._sender.finishRestoring();
  }

  addEventListener(type, listener, options) {
    super.addEventListener(type, listener, options);
    this._warnings.checkEvent("Client", type);
    if (listener) this._listeners.get(type)?.set(listener, options);
  }

  removeEventListener(type, listener, options) {
    super.removeEventListener(type, listener, options);
    this._listeners.get(type)?.delete(listener);
  }

  dispatchEvent(event) {
    const listeners = this._listeners.get(event.type) ?? [];
    for (const [listener, options] of listeners) {
      if (options?.once || options?.signal?.aborted) listeners.delete(listener);
    }
    for (const observer of [...this._observers]) {
      if (this._observers.has(observer)) observer[event.type]?.(event.detail);
    }
    return super.dispatchEvent(event);
  }

  /**
   * Passes each event's detail to an add-on module's function of that name, until the returned function is called.
   * These are not listeners, because a page can have any number of them, and Node.js takes eleven for a leak.
   */
  _observe(observer) {
    this._observers.add(observer);
    return () => this._observers.delete(observer);
  }

  /** Returns whether the program listens for `trouble`, or for `recovered`. */
  _hasListener(type) {
    return [...this._listeners.get(type).values()].some((options) => !options?.signal?.aborted);
  }

  /** Calls a token function for an add-on module, which cannot import what is inside relay.js. */
  _fetchToken(source) {
    return fetchToken(source, this.options);
  }

  _complain(message, error) {
    this.dispatchEvent(new CustomEvent("trouble", { detail: { message, error } }));
  }

  _farewell(bye, outcome = "unknown") {
    const text = bye === NORMAL ? "the client is closed" : bye.text || bye.name || `closed (${bye.reason})`;
    return new RequestError(text, bye.name === "unauthorized" ? 20 : 44, Boolean(bye.reconnect), outcome);
  }

  _end(bye) {
    if (this.state === "closed") return;
    this.state = "closed";
    for (const part of [this.positions, this._identity, this.subscriptions, this.procedures, this._consumers]) part.close();
    for (const timer of [this.heartbeat, this._probeTimer, this.redial, this.attempt]) clearTimeout(timer);
    for (const name of ["online", "offline"]) globalThis.removeEventListener?.(name, this.onnetwork);
    for (const name of ["pagehide", "pageshow"]) globalThis.removeEventListener?.(name, this.onpage);
    this.procedures.cancel();
    for (const seq of this.requests.keys()) this.requests.abort(seq, this._farewell(bye));
    this._leave(this.round);
    const socket = this.socket;
    this.socket = null;
    socket?.close(1000);
    this.dispatchEvent(new CustomEvent("closed", { detail: bye }));
    if (bye === NORMAL) return; // The program has closed the client itself.
    for (const table of [this.subscriptions, this.procedures]) table.reportClosing(this._farewell(bye));
  }

  // --- frames --------------------------------------------------------------------------------------------------------

  _write(text) {
    this.onframe?.("out", text);
    this.socket.send(text);
  }

  /** Sends a session frame, buffers it until the server acknowledges it, and returns it. */
  _transmit(message, isForced = false) {
    const heldCount = this._sender.held.length + this._sender.heldByChannelCount;
    if (!isForced && this.kept.length + heldCount >= this.options.keptMax) {
      throw new RequestError("too many messages are waiting to be sent (keptMax)", 41, true, "not_done");
    }
    const until = isTold({ message }) && message.ttl_ms ? performance.now() + message.ttl_ms : Infinity;
    const frame = { message, text: encodeMessage(message), sent: false, until };
    const error = this._sizeError(frame);
    if (error) throw error;
    this._enqueue(frame);
    return frame;
  }

  _sizeError(frame) {
    const most = this.welcome?.limits?.frame_bytes_max || Infinity;
    const size = frame.text.length * 3 > most ? bytesOf(frame.text) : 0;
    if (size <= most) return null;
    const limitName = this.welcome.limits.frame_limit_name ?? "limits.frame_bytes_max";
    const text = `the message has ${size} bytes, the server's limit is ${most} (${limitName})`;
    return new RequestError(text, 11, false, "not_done");
  }

  _enqueue(frame) {
    if (this._sender.hold(frame)) return;
    this.kept.push(frame);
    if (this.state !== "open") return;
    this._send(frame);
    if (!this.welcome.resume_ack_bytes) this._requestAckIfDue();
  }

  /** If a session cannot be resumed, the node acknowledges frames only in a pong. Without one, `kept` would fill up. */
  _requestAckIfDue() {
    const interval = Math.min(PING_EVERY_FRAMES, Math.ceil(this.options.keptMax / 4));
    const sentCount = this.reported + this.kept.length;
    if (sentCount % interval === 0) this._report("ping");
  }

  _send(frame) {
    frame.sent = true;
    this._write(frame.text);
  }

  /** Resends the unacknowledged frames. Stale ones are skipped, and the server is sent their count. */
  _sendAgain() {
    const over = staleOf(this.kept, performance.now());
    let skipped = 0;
    const skip = () => {
      if (skipped) this._write(encodeMessage({ kind: "pong", skipped }));
      skipped = 0;
    };
    for (const frame of this.kept) {
      if (over.has(frame)) {
        skipped += 1;
      } else {
        skip();
        this._send(frame);
      }
    }
    skip();
  }

  _learn(count) {
    if (count > this.reported) {
      this._measureUplink(sizeOf(this.kept.splice(0, count - this.reported)));
      this.reported = count;
    }
  }

  _measureUplink(acknowledgedBytes) {
    const now = performance.now();
    const elapsedMs = now - this._uplink.sampleStartedAt;
    this._uplink.sampleBytes += acknowledgedBytes;
    if (elapsedMs >= SAMPLE_MS) {
      this._uplink = { bytesPerMs: this._uplink.sampleBytes / elapsedMs, sampleBytes: 0, sampleStartedAt: now };
    }
  }

  /** Probes the connection as soon as it falls silent, unless a false alarm would end the session. */
  _expectTraffic() {
    if (this.state !== "open" || this._probe !== "none" || !this.welcome.secret) return;
    this._probe = "wanted";
    this._probeWhenSilent();
  }

  _probeWhenSilent() {
    const waitMs = this.heardAt + PROBE_QUIET_MS - performance.now();
    if (waitMs > 0) {
      this._probeTimer = setTimeout(() => this._probeWhenSilent(), waitMs);
      return;
    }

    const timeoutMs = this._probeTimeoutMs();
    const deadline = performance.now() + timeoutMs;
    this._probe = "pending";
    this._probeTimer = setTimeout(() => {
      if (performance.now() - deadline < STALL_MS) this._dropSilentConnection();
      else this._probeTimer = setTimeout(() => this._dropSilentConnection(), STALL_MS);
    }, timeoutMs);
    this._report("ping");
  }

  /** Allows for the data that precedes the ping. Repeated timeouts double the result, since the node may be slow. */
  _probeTimeoutMs() {
    const isMeasured = performance.now() - this._uplink.sampleStartedAt < SAMPLE_LIFETIME_MS;
    const bytesPerMs = Math.max(UPLINK_BYTES_PER_MS_MIN, isMeasured ? this._uplink.bytesPerMs / 2 : 0);
    const timeoutMs = Math.max(PROBE_TIMEOUT_MS, sizeOf(this.kept) / bytesPerMs);
    const repeatedTimeouts = Math.max(0, this._recentTimeouts() - 1);
    return timeoutMs * 2 ** Math.min(repeatedTimeouts, PROBE_DOUBLINGS_MAX);
  }

  _recentTimeouts() {
    return performance.now() - this._timeouts.latestAt < FAILURE_MEMORY_MS ? this._timeouts.count : 0;
  }

  _dropSilentConnection() {
    this._timeouts = { count: this._recentTimeouts() + 1, latestAt: performance.now() };
    this._suspectsOutage = true;
    this.socket?.close(4008, "nothing heard");
    this._lost({ code: 4008 });
  }

  /**
   * Restarts the heartbeat: ping after one interval of silence, and disconnect after 2.5. This counts timers, because
   * the clock can be changed. If the clock has jumped ahead, the host may have slept, so the ping timeout is shortened.
   */
  _watch(left = 2.5 * (this.welcome?.heartbeat_ms || 25_000)) {
    clearTimeout(this.heartbeat);
    const period = this.welcome?.heartbeat_ms || 25_000;
    const busy = this.heardAt - this.busyFrom >= BUSY_MS;
    const wait = (time) => {
      const due = Date.now() + time;
      left -= time;
      this.heartbeat = setTimeout(() => tick(Date.now() - due > period), time);
    };
    const tick = (slept) => {
      if (this.state !== "open") return;
      if (left <= 0) {
        this._dropSilentConnection();
        return;
      }
      this._write(encodeMessage({ kind: "ping", received: this.received }));
      if (busy) left = Math.min(left, ANSWER_MS);
      if (slept) left = Math.min(left, WAKE_MS);
      wait(Math.min(left, period));
    };
    wait(Math.min(left, busy ? Math.min(period, QUIET_MS) : period));
  }

  _frame(text) {
    this.onframe?.("in", text);
    let message;
    try {
      message = decodeMessage(text);
    } catch {
      this.socket?.close(4007, "no message of the protocol");
      this._lost({ code: 4007 });
      return;
    }
    const now = performance.now();
    if (now - this.heardAt > EVERY_MS) this.busyFrom = now;
    this.heardAt = now;
    if (this._probe === "pending") {
      clearTimeout(this._probeTimer);
      this._probe = "none";
    }
    if (this.state === "open") this._watch();
    const number = KINDS[message.kind] ?? message.kind;
    if (number >= SESSION_KIND_MIN) {
      this.received += 1;
      this.unreportedBytes += text.length;
      if (this.unreportedBytes >= (this.welcome?.resume_ack_bytes || 65_536)) this._report("pong");
    }
    if (message.refused) {
      if (message.seq && !["reply", "error"].includes(message.kind)) {
        this._answer(message.seq, new RequestError(message.refused, 12, false, "not_done"));
      }
      return;
    }
    this[`_on_${message.kind}`]?.(message);
    if (typeof message.kind === "number" && message.seq) {
      this._answer(message.seq, new RequestError(`kind ${message.kind} is unknown`, 12, false, "not_done"));
    }
  }

  _report(kind, seq = 0) {
    this.unreportedBytes = 0;
    this._write(encodeMessage({ kind, seq, received: this.received }));
  }

  _on_welcome(message) {
    if (this.state === "connecting") this._welcomed(message.body ?? {});
  }

  _on_ping(message) {
    this._learn(message.received ?? 0);
    this._report("pong", message.seq);
  }

  _on_pong(message) {
    this._learn(message.received ?? 0);
    if (message.skipped) {
      this.received += message.skipped;
      this.dispatchEvent(new CustomEvent("gap", { detail: { frames: message.skipped } }));
      this.positions.leftOut();
    }
  }

  _on_goodbye(message) {
    const bye = message.body ?? {};
    if (bye.received !== undefined && this.state === "open") {
      // The server has not handled the later frames, so a new session may send them.
      this._learn(bye.received);
      for (const frame of this.kept) frame.sent = false;
    }
    if (bye.reason === VERSION_MISMATCH) bye.text += "; this client needs a node of relay 2";
    if (this.state === "connecting") this._refusal = bye.text || bye.name || `reason ${bye.reason}`;
    this.dispatchEvent(new CustomEvent("goodbye", { detail: bye }));
    const renews = this._hasOtherToken(bye.reason);
    // Just after a user's revocation, the node invites a later token, which only a token function can provide.
    const mayReturn = bye.reconnect && (bye.reason !== UNAUTHORIZED || typeof this.options.token === "function");
    if (!mayReturn && !renews) {
      this._end(bye);
      return;
    }
    // The next hello carries the credentials, so it must be as well protected as at the application's own addresses.
    const allowsPlain = [...this.urls, this.socket?.url].some((url) => /^(ws|http):/i.test(url));
    const schemes = allowsPlain ? /^wss?:/ : /^wss:/;
    this.redirect = schemes.test(bye.reconnect_to ?? "") ? bye.reconnect_to : null;
    if (bye.reconnect_after_ms) this.retryAfterMs = (bye.reason === UNAUTHORIZED ? 1 : Math.random()) * bye.reconnect_after_ms;
    const socket = this.socket;
    this._lost({ code: 4000 + (bye.reason ?? 0) });
    socket?.close(1000);
  }

  /** Returns whether a goodbye is about the token, and the next login can have a better one. */
  _hasOtherToken(reason) {
    if (typeof this.options.token === "function") return NEW_TOKEN.has(reason);
    const isRejected = NEW_TOKEN.has(reason) || reason === UNAUTHORIZED;
    return isRejected && this._identity.tryOtherToken(this.state !== "open");
  }

  _on_reply(message) {
    this.requests.handleReply(message);
  }

  _on_error(message) {
    this.requests.handleError(message);
  }

  _on_event(message) {
    if (message.name === "$outbox" && this._onOutboxReport) {
      this._onOutboxReport(message.body);
      if (!this.subscriptions.has(message.name)) return;
    }
    // A shared subscription receives only some events, so it has no position.
    if (message.group) this._deliver(message);
    else this.positions.event(message);
  }

  _deliver(message, isAddressee) {
    return this.subscriptions.deliver(message, isAddressee);
  }

  _listens(name, isExcluded) {
    return this.subscriptions.covers(name, isExcluded);
  }

  _on_unsubscribe(message) {
    this.subscriptions.revoke(message);
  }

  _on_unregister(message) {
    this.procedures.revoke(message);
  }

  _on_unconsume(message) {
    this._consumers.revoke(message);
  }

  _on_bind(message) {
    this._sender.handleNotice(message.body ?? {});
  }

  _on_joined(message) {
    this.subscriptions.changeMember("onJoined", message);
  }

  _on_updated(message) {
    this.subscriptions.changeMember("onUpdated", message);
  }

  _on_left(message) {
    this.subscriptions.changeMember("onLeft", message);
  }

  _on_occupied(message) {
    this.subscriptions.notify("onOccupied", message.name);
  }

  _on_vacated(message) {
    this.subscriptions.notify("onVacated", message.name);
  }

  async _on_push(message) {
    if (message.queue !== undefined && this.deliveries) {
      this.deliveries(message);
      return;
    }
    const event = incoming(message);
    const handler = this.pushes.get(event.name);
    const generation = this._generation;
    let failure;
    try {
      if (handler) await handler(event);
      else this.dispatchEvent(new CustomEvent("push", { detail: event }));
    } catch (error) {
      failure = error;
    }
    const isAwaited = message.seq && generation === this._generation;
    const isAnswer = isAwaited && failure instanceof RelayError;
    if (failure && !isAnswer) console.error(`relay: the handler of push ${event.name} failed:`, failure);
    if (isAwaited) this._answer(message.seq, failure && errorForCaller(failure, event.name), undefined);
    else if (failure) this._complain(message, failure);
  }

  _on_pull(message) {
    this.procedures.handleCall(message);
  }

  _on_cancel(message) {
    this.procedures.cancel([message.seq]);
  }

  _on_refresh(message) {
    this.dispatchEvent(new CustomEvent("refresh", { detail: message.body }));
    if (typeof this.options.token === "function") this._identity.renewToken(message);
  }

  // --- requests ------------------------------------------------------------------------------------------------------

  _answer(seq, error, value) {
    if (this.state === "closed") return;
    try {
      this._transmit(error ? errorFrame(seq, error) : { kind: "reply", seq, ...bodyOf(value) });
    } catch (cause) {
      // This bypasses keptMax, which may be the cause. The server limits the number of unanswered calls.
      const message = unsendableFrame(seq, cause);
      this._enqueue({ message, text: encodeMessage(message), sent: false, until: Infinity });
    }
  }

  /** Fetches one page of history or last values. Resolves with its messages and the body of the final reply. */
  async _page(name, body, kind = "history") {
    const messages = [];
    const onMore = (message) => messages.push({ ...message, flags: message.flags.filter((flag) => flag !== "more") });
    const reply = await this._request({ kind, name, body }, { onMore });
    return { messages, end: reply.body ?? {} };
  }

  /** Sends a message that expects no response. A rejection is reported as a `trouble` event. */
  _tell(message) {
    this._checkNotClosed();
    this._transmit({ ...this.options.trace?.(), ...message });
  }

  _request(message, options) {
    return this.requests.send(message, options);
  }

  _checkNotClosed() {
    if (this.state === "closed") throw new RequestError("the session is closed", 44, false, "not_done");
  }
}

/**
 * Connects to `url`, which may be a list, and resolves with a `Client`. The default is the node that served this
 * module.
 */
export async function connect(url, options) {
  const client = new Client(url, options);
  await client.connect();
  return client;
}
