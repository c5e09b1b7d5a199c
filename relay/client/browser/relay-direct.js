// Peer-to-peer conversations over WebRTC, with the node as the fallback. relay.js loads this module on demand.
//
//   relay.onDirect((direct) => direct.onPush("move", ({ value }) => draw(value)));       // on bob's page
//   const direct = await relay.direct("bob");                                             // on ann's
//   await direct.push("move", { x: 1 });             // relayed by the node until the direct path opens
//   direct.addEventListener("path", () => console.log(direct.path));                     // "node" or "direct"
//
// No message is lost, duplicated or reordered when the path changes. See relay-direct.d.ts and docs/guides/peer-to-peer.md.

import { Counted } from "./relay-counted.js";
import {
  RelayError, RequestError, bodyOf, decodeMessage, encodeMessage, errorForCaller, errorFrame, errorOf, fieldsOf,
  incoming, unsendableFrame, valueOf,
} from "./relay-form.js";

const BEAT_MS = 1000; // The interval between keepalive probes on the direct path.
const SILENCE_MS = 3500; // The direct path is considered broken at the first probe after this long without a response.
const DOUBT_MS = 500; // If a probe is unanswered for this long, the connection to the node is checked too.
const REPORT_MS = 20; // Acknowledgements are delayed this long, to combine them.
const LINE_MAX = 60_000; // Longer lines go through the node, because some browsers cannot receive them.
const BUFFERED_MAX = 4 * 1024 * 1024; // Beyond this much buffered in the data channel, lines go through the node.
const BATCH_MAX = 60_000;
const REPEAT_MS = 1000; // The retry delay after the node temporarily rejects frames.
const BATCHES_MAX = 4; // The limit on batches in flight through the node.
const ENVELOPE_BYTES = 512; // The space reserved for the frame that carries a batch.
const AGAIN_MS_MIN = 2000;
const AGAIN_MS_MAX = 60_000;
const REJOIN_WAY = "rejoin"; // Announces that a client can continue a conversation in a new session.
const CALLER_REJOIN_MS = 100;
const CALLEE_REJOIN_MS = 300; // Longer than the caller's delay, so that one request is usually enough.
const REJOIN_MS_MAX = 4000;
const WATCH_MS = 1000;
const ENDED_MAX = 256; // This many ended conversations are remembered, to answer a client that tries to rejoin one.
const ERROR_CHARACTERS_MAX = 200;
const FILE_SERVICE_KEY = "service:file"; // A rejoin request with this key looks up the client that receives files.
const CODES = { denied: 21, refused: 24, noReceiver: 30, conflict: 36, gone: 37, connectionClosed: 44 };

const failure = (code, text) => new RequestError(text, code, false, "unknown");

/** A conversation with another client. Events: `path`, `push` (one with no handler), `track` and `closed`. */
export class Direct extends EventTarget {
  /** `ring` is the node's description of the conversation, and `calling` is true on the side that started it. */
  constructor(client, ring, calling) {
    super();
    this.client = client;
    this.call = ring.call;
    this.user = ring.user ?? "";
    this.session = ring.session;
    this.device = ring.device ?? "";
    this.info = ring.info;
    this.calling = calling;
    this.closed = false;
    this.path = "node";
    this.connection = null; // the RTCPeerConnection
    this._setServers(ring);
    this._counted = new Counted({ write: (line) => this._write(line), deliver: (text) => this._frame(text) });
    this._channel = null;
    this._generation = 0;
    this._heardAt = 0;
    this._probedAt = 0;
    this._roundTripMs = 0;
    this._tracks = [];
    this._lines = []; // Lines waiting to be sent through the node.
    this._batches = 0;
    this._seq = 0;
    this._requests = new Map(); // seq -> {resolve, reject, timer}
    this._pushes = new Map();
    this._procedures = new Map();
    this._againMs = AGAIN_MS_MIN;
    this.relayed = true; // False once the path through the node has ended for good.
    this._relayError = undefined; // Why it has ended, unless a client closed it.
    this._isAccepted = calling; // The node rejects the callee's frames until it has the reply to the invitation.
    this._canRejoin = ring.ways?.includes(REJOIN_WAY) ?? false;
    this._rejoinKey = calling ? `${client.session} ${ring.session}` : `${ring.session} ${client.session}`;
    this._interruption = null; // {timer, error, isDenied} from the loss of either session until the rejoin.
    this._msWithoutPath = 0;
    this._whyRelayed = "no attempt to open a direct path has finished yet";
    this._lastReport = "";
    this._watching = setInterval(() => {
      this._checkPath();
      this._reportPath();
    }, WATCH_MS);
    if (calling) this._attempt(1);
  }

  /** Sends a one-way message, and resolves when the other client has received it. */
  push(name, value, fields = {}) {
    this.client._warnings.checkOptions("Direct.push", fields);
    return this._send({ kind: "push", name, ...fieldsOf(fields), ...bodyOf(value) });
  }

  /** Calls a procedure that the other client has registered, and resolves with the result. */
  async pull(name, value, { timeoutMs = this.client.options.requestTimeoutMs, ...fields } = {}) {
    this.client._warnings.checkOptions("Direct.pull", fields);
    const seq = ++this._seq;
    const answered = new Promise((resolve, reject) => {
      const late = () => this._settle(seq, ({ reject }) => reject(new RequestError("no answer in time", 33, true, "unknown")));
      this._requests.set(seq, { resolve, reject, timer: setTimeout(late, Math.min(timeoutMs, 0x7fffffff)) });
    });
    answered.catch(() => {}); // The rejection is handled by the await below.
    await this._send({ kind: "pull", name, seq, ...fieldsOf(fields), ...bodyOf(value) }).catch((error) => {
      this._settle(seq, ({ reject }) => reject(error));
    });
    return valueOf(await answered);
  }

  /** Sets the handler for pushes named `name`. */
  onPush(name, handler) {
    this._pushes.set(name, handler);
  }

  /** Sets the handler for calls to `name`. `handler(value, call)` returns the result or a promise of it. */
  register(name, handler) {
    this._procedures.set(name, handler);
  }

  /** Sends an audio or video track, which the other client gets as a `track` event. This needs the direct path. */
  addTrack(track, ...streams) {
    this._tracks.push([track, ...streams]);
    this.connection?.addTrack(track, ...streams);
  }

  /** Ends the conversation on both sides. */
  close() {
    if (this.closed) return;
    this._sendEnd();
    this._end("closed here");
  }

  addEventListener(type, listener, options) {
    super.addEventListener(type, listener, options);
    this.client._warnings.checkEvent("Direct", type);
  }

  _fail(error) {
    this._sendEnd(error);
    this._end(error.message, error);
  }

  _sendEnd(error) {
    const ignore = () => {}; // The node may already have ended the call.
    if (error && this._canRejoin) {
      const signal = JSON.stringify({ error: error.message.slice(0, ERROR_CHARACTERS_MAX) });
      this.client.call("$direct.signal", `${this.call} ${signal}`).catch(ignore);
    }
    this.client.call("$direct.end", this.call).catch(ignore);
  }

  _setServers(ring) {
    this._stun = (ring.stun ?? []).map((url) => ({ urls: atNode(url, this.client) }));
    this._turn = ring.turn ?? false;
  }

  // --- continuing in a new session -----------------------------------------------------------------------------------

  /** Starts rejoining the call, because the node no longer knows it. */
  _interrupt() {
    if (this.closed || this._interruption || !this.relayed) return;
    if (!this._canRejoin) {
      const text = "a session was lost, and the other client cannot rejoin a conversation";
      this._unreachable(failure(CODES.connectionClosed, text));
      return;
    }
    this._lines = [];
    this._interruption = {};
    this._scheduleRejoin(this.calling ? CALLER_REJOIN_MS : CALLEE_REJOIN_MS);
  }

  _scheduleRejoin(delayMs) {
    this._interruption.timer = setTimeout(() => this._rejoin(Math.min(2 * delayMs, REJOIN_MS_MAX)), delayMs);
  }

  async _rejoin(retryMs) {
    const interruption = this._interruption;
    const target = this.user ? { user: this.user, device: this.device } : { session: this.session };
    try {
      this._resume(await this.client.call("$direct.rejoin", { call: this.call, key: this._rejoinKey, ...target }));
    } catch (error) {
      if (this._interruption !== interruption) return;
      interruption.error = error;
      // An external authorizer may allow calls in one direction only, so a callee that is denied waits for the caller.
      if (error.code === CODES.denied) interruption.isDenied = true;
      if (error.code === CODES.gone) this._unreachable();
      else if (error.code === CODES.conflict || (interruption.isDenied && this.calling)) this._fail(error);
      else this._scheduleRejoin(retryMs);
    }
  }

  /** Continues with the other client's current session, and resends what may have been lost. */
  _resume(peer) {
    if (this.closed) {
      this._sendEnd(failure(CODES.connectionClosed, "it was closed while it was interrupted"));
      return;
    }
    if ((peer.user ?? "") !== this.user) {
      throw failure(CODES.conflict, "a client has reconnected as another user, so the conversation cannot continue");
    }
    this._stopRejoining();
    this._lastReport = ""; // The node keeps nothing of the call from before the rejoin.
    this.session = peer.session;
    this._setServers(peer);

    // If the other client asked to rejoin, the node must get this client's reply first.
    setTimeout(() => {
      if (this.closed) return;
      this._lines = [];
      this._counted.again();
      if (this.calling && this.path !== "direct") this._attempt(this._generation + 1);
    });
  }

  _stopRejoining() {
    clearTimeout(this._interruption?.timer);
    this._interruption = null;
  }

  /** Fails the conversation if it has been without a working path for too long. */
  _checkPath() {
    const { options, state, welcome } = this.client;
    const hasAllowedPath = this.path === "direct" && !this._interruption?.isDenied;
    if (hasAllowedPath || (state === "open" && !this._interruption)) {
      this._msWithoutPath = 0;
      return;
    }
    const resumeWindowMs = this._interruption ? 0 : (welcome.resume_window_ms ?? 0);
    const timeoutMs = Math.max(options.rejoinTimeoutMs, resumeWindowMs);
    if (this._msWithoutPath >= timeoutMs) {
      const text = `the other client was unreachable for ${timeoutMs} ms (rejoinTimeoutMs)`;
      const cause = this._interruption?.error;
      this._fail(failure(CODES.connectionClosed, cause ? `${text}: ${cause.message}` : text));
    }
    this._msWithoutPath += WATCH_MS;
  }

  /** Tells the node which path is in use, if that has changed. The console shows it. */
  async _reportPath() {
    const { path, reason } = await this._describePath();
    if (this.closed || !this.relayed || this._interruption || this.client.state !== "open") return;
    if (this._lastReport === `${path} ${reason}`) return;
    this._lastReport = `${path} ${reason}`;
    this.client.call("$direct.path", { call: this.call, path, reason }).catch(() => {
      // The conversation does not depend on the report.
    });
  }

  async _describePath() {
    if (typeof RTCPeerConnection === "undefined") return { path: "node", reason: "a client has no WebRTC" };
    if (this.path !== "direct") return { path: "node", reason: this._whyRelayed };
    if (await usesTurn(this.connection)) return { path: "turn", reason: "WebRTC found no path without TURN" };
    return { path: "direct", reason: "WebRTC succeeded" };
  }

  // --- choosing a path -----------------------------------------------------------------------------------------------

  _write(line) {
    const channel = this._channel;
    if (this.path === "direct" && line.length <= LINE_MAX && channel.bufferedAmount < BUFFERED_MAX) {
      try {
        channel.send(line);
        return;
      } catch {
        this._use("node"); // The channel has just closed. Switching paths retransmits this line too.
        return;
      }
    }
    if (this._interruption) return; // The line is sent again after the rejoin.
    this._lines.push(line);
    this.client._expectTraffic();
    if (this._lines.length === 1) queueMicrotask(() => this._flush());
  }

  /** Sends the waiting lines through the node in batches. */
  async _flush() {
    while (this._lines.length && this._batches < BATCHES_MAX && !this.closed) {
      let size = 0;
      let count = 0;
      while (count < this._lines.length && (count === 0 || size + this._lines[count].length < BATCH_MAX)) {
        size += this._lines[count++].length + 1;
      }
      const text = `${this.call} ${this._lines.splice(0, count).join("\n")}`;
      const wasAccepted = this._isAccepted;
      this._batches += 1;
      this.client.call("$direct.send", text).then(
        () => {
          this._batches -= 1;
          this._flush();
        },
        (error) => {
          this._batches -= 1;
          if (error.code === CODES.noReceiver && wasAccepted) this._interrupt();
          else if (!error.temporary) this._unreachable(error);
          else if (this.relayed && !this.closed) this._repeating ??= setTimeout(() => this._repeat(), REPEAT_MS);
        },
      );
    }
  }

  /** Retransmits the unacknowledged frames after a temporary failure. Long ones use the node on either path. */
  _repeat() {
    this._repeating = undefined;
    this._lines = [];
    this._counted.again();
  }

  /** Stops using the path through the node, which ends the conversation unless the direct path is open. */
  _unreachable(error) {
    if (this.closed || !this.relayed) return;
    if (error) this._sendEnd(error);
    this._lines = [];
    this.relayed = false;
    this._relayError = error;
    this._stopRejoining();
    if (this.path !== "direct") this._endWithoutPath();
  }

  _endWithoutPath() {
    this._end(this._relayError?.message ?? "the other side has left", this._relayError);
  }

  _use(path) {
    if (this.path === path || this.closed) return;
    this.path = path;
    if (path === "node" && !this.relayed) {
      this._endWithoutPath();
      return;
    }
    if (path === "node") {
      this._lines = [];
      this._whyRelayed = "the direct path broke";
    }
    this._counted.again();
    this.dispatchEvent(new CustomEvent("path", { detail: { path } }));
  }

  _line(line) {
    try {
      this._counted.take(line);
    } catch (error) {
      this.client._complain({ kind: "push", name: "$direct.frames" }, error);
      this._fail(error);
      return;
    }
    this._reporting ??= setTimeout(() => {
      this._reporting = undefined;
      if (!this.closed) this._counted.report();
    }, REPORT_MS);
  }

  // --- the direct path -----------------------------------------------------------------------------------------------

  /** Starts a new attempt. Both sides do this, and signals carry the caller's `generation` to identify it. */
  _attempt(generation) {
    this._generation = generation;
    if (typeof RTCPeerConnection === "undefined") return; // Without WebRTC, the conversation stays on the node.
    this._connecting = generation === 1 ? this._connectWithServers(generation) : this._connectAgain(generation);
  }

  /** Asks for the servers again, because the session may have migrated, or the node's configuration changed. */
  async _connectAgain(generation) {
    const servers = await this.client.call("$direct.servers").catch(() => null); // The known ones may still work.
    if (generation !== this._generation || this.closed) return;
    if (servers) this._setServers(servers);
    await this._connectWithServers(generation);
  }

  _connectWithServers(generation) {
    if (!this._turn) return this._connect(generation, this._stun);
    return this.client
      .call("$turn.credentials")
      .then((first) => [first, ...(first.others ?? [])])
      .then((servers) =>
        servers.flatMap(({ urls, username, credential }) =>
          urls.map((url) => ({ urls: atNode(url, this.client), username, credential })),
        ),
      )
      .catch(() => []) // Many networks work without TURN.
      .then((turn) => generation === this._generation && !this.closed && this._connect(generation, [...this._stun, ...turn]));
  }

  _connect(generation, iceServers) {
    this.connection?.close();
    const connection = (this.connection = new RTCPeerConnection({ iceServers }));
    const signal = (what) => {
      if (this.connection !== connection || this.closed) return;
      this.client.call("$direct.signal", `${this.call} ${JSON.stringify({ generation, ...what })}`).catch(() => {
        // The conversation has ended or the client is disconnected. The next attempt signals again.
      });
    };
    this._candidates = [];
    this._offering = false;
    connection.onicecandidate = ({ candidate }) => candidate && signal({ candidate });
    connection.ontrack = (event) => this.dispatchEvent(Object.assign(new Event("track"), { track: event.track, streams: event.streams }));
    connection.onnegotiationneeded = async () => {
      if (!this.calling && !connection.remoteDescription) return; // The caller makes the first offer.
      try {
        this._offering = true;
        await connection.setLocalDescription();
        signal({ description: connection.localDescription });
      } catch (error) {
        if (this.connection === connection && !this.closed) this.client._complain({ kind: "push", name: "$direct.signal" }, error);
      } finally {
        this._offering = false;
      }
    };
    const channel = (this._channel = connection.createDataChannel("relay", { negotiated: true, id: 0 }));
    channel.onopen = () => this._beat(channel);
    channel.onmessage = ({ data }) => this._heard(channel, data);
    channel.onclose = () => this._broken(connection);
    connection.onconnectionstatechange = () => connection.connectionState === "failed" && this._broken(connection);
    for (const track of this._tracks) connection.addTrack(...track);
  }

  async _signalled({ generation, description, candidate, error }) {
    if (error !== undefined) {
      const text = `the conversation has failed on the other side: ${error}`;
      this._end(text, failure(CODES.connectionClosed, text));
      return;
    }
    if (generation > this._generation) this._attempt(generation);
    await this._connecting;
    if (generation !== this._generation || this.closed) return;
    const connection = this.connection;
    if (!connection) return; // Only the other side has WebRTC.
    if (candidate) {
      if (connection.remoteDescription) await connection.addIceCandidate(candidate);
      else this._candidates.push(candidate);
      return;
    }
    // Both sides may make an offer at once when tracks are added. The caller's offer wins.
    if (description.type === "offer" && this.calling && (this._offering || connection.signalingState !== "stable")) return;
    await connection.setRemoteDescription(description);
    for (const each of this._candidates.splice(0)) await connection.addIceCandidate(each);
    if (description.type === "offer") {
      await connection.setLocalDescription();
      const text = JSON.stringify({ generation, description: connection.localDescription });
      await this.client.call("$direct.signal", `${this.call} ${text}`);
    }
  }

  /** Sends keepalive probes. A side uses the direct path only while its probes get responses. */
  _beat(channel) {
    if (this.closed || channel !== this._channel || channel.readyState !== "open") return;
    if (this.path === "direct" && performance.now() - this._heardAt > SILENCE_MS) this._use("node");
    if (this.closed) return;
    channel.send("?");
    const sentAt = performance.now();
    setTimeout(() => {
      if (!this.closed && this.path === "direct" && this._heardAt < sentAt) this.client._expectTraffic();
    }, this._roundTripMs + DOUBT_MS);
    this._probedAt = sentAt;
    setTimeout(() => this._beat(channel), BEAT_MS);
  }

  _heard(channel, data) {
    if (this.closed || channel !== this._channel) return;
    if (data === "?") channel.send("!");
    else if (data === "!") {
      this._heardAt = performance.now();
      this._roundTripMs = this._heardAt - this._probedAt;
      this._againMs = AGAIN_MS_MIN;
      this._use("direct");
    } else this._line(data);
  }

  _broken(connection) {
    if (this.closed || this.connection !== connection) return;
    if (this.path !== "direct") this._whyRelayed = "WebRTC failed";
    this._use("node");
    if (this.closed || !this.calling || this._retrying) return;
    this._retrying = setTimeout(() => {
      this._retrying = undefined;
      if (!this.closed && this.path !== "direct") this._attempt(this._generation + 1);
    }, this._againMs);
    this._againMs = Math.min(this._againMs * 2, AGAIN_MS_MAX);
  }

  /** Ends the conversation locally. `cause` is the error, unless a client has closed it. */
  _end(reason, cause) {
    if (this.closed) return;
    this.closed = true;
    clearTimeout(this._retrying);
    clearTimeout(this._reporting);
    clearTimeout(this._repeating);
    clearInterval(this._watching);
    this._stopRejoining();
    const isClean = !cause && !this._counted.kept.length;
    this.connection?.close();
    const error = new RequestError(`the direct conversation has ended: ${reason}`, 44, false, "unknown");
    this._counted.fail(error);
    for (const seq of [...this._requests.keys()]) this._settle(seq, ({ reject }) => reject(error));
    this.onend?.(isClean);
    this.dispatchEvent(new CustomEvent("closed", { detail: { reason, error: cause } }));
  }

  // --- messages ------------------------------------------------------------------------------------------------------

  _send(message) {
    if (this.closed) return Promise.reject(new RequestError("the direct conversation has ended", 44, false, "not_done"));
    const text = encodeMessage(message);
    const max = (this.client.welcome?.limits?.frame_bytes_max || 1_048_576) - ENVELOPE_BYTES;
    if (text.length * 3 > max && new TextEncoder().encode(text).length > max) {
      return Promise.reject(new RequestError(`a conversation's messages are limited to ${max} bytes`, 11, false, "not_done"));
    }
    return this._counted.send(text);
  }

  _settle(seq, action) {
    const request = this._requests.get(seq);
    if (!request) return;
    this._requests.delete(seq);
    clearTimeout(request.timer);
    action(request);
  }

  _frame(text) {
    const message = decodeMessage(text);
    if (message.kind === "reply") this._settle(message.seq, ({ resolve }) => resolve(message));
    else if (message.kind === "error") this._settle(message.seq, ({ reject }) => reject(errorOf(message)));
    else if (message.kind === "push") this._pushed(message);
    else if (message.kind === "pull") this._pulled(message);
  }

  _event(message) {
    return { ...incoming(message), from: { user: this.user, session: this.session, device: this.device } };
  }

  async _pushed(message) {
    const handler = this._pushes.get(message.name);
    try {
      if (handler) await handler(this._event(message));
      else this.dispatchEvent(new CustomEvent("push", { detail: this._event(message) }));
    } catch (error) {
      console.error(`relay: the handler of direct push ${message.name} failed:`, error);
      this.client._complain(message, error);
    }
  }

  async _pulled(message) {
    const { seq, name } = message;
    const handler = this._procedures.get(name);
    let answer;
    try {
      if (!handler) throw new RequestError(`no provider is registered for procedure ${name}`, 31, true, "not_done");
      const call = this._event(message);
      answer = { kind: "reply", seq, ...bodyOf(await handler(call.value, call)) };
    } catch (error) {
      if (!(error instanceof RelayError)) console.error(`relay: the handler of direct call ${name} failed:`, error);
      answer = errorFrame(seq, handler ? errorForCaller(error, name) : error);
    }
    try {
      await this._send(answer);
    } catch (cause) {
      // If the conversation has ended, the reply is not needed.
      if (!this.closed) this._send(unsendableFrame(seq, cause)).catch((error) => this.client._complain(message, error));
    }
  }
}

/** Returns whether either end of the candidate pair that `connection` has selected is on a TURN server. */
async function usesTurn(connection) {
  // Some browsers reject this once the connection has closed, and the conversation is then about to change its path.
  const stats = await connection.getStats().catch(() => new Map());
  const entries = [...stats.values()];
  const selectedId = entries.find((entry) => entry.type === "transport")?.selectedCandidatePairId;
  const pair = stats.get(selectedId) ?? entries.find((entry) => entry.selected); // Firefox marks the pair instead.
  const candidates = [stats.get(pair?.localCandidateId), stats.get(pair?.remoteCandidateId)];
  return candidates.some((candidate) => candidate?.candidateType === "relay" || candidate?.relayProtocol);
}

/** Inserts the node's host into a URL of the form `SCHEME::PORT`. */
function atNode(url, client) {
  const { hostname } = new URL(client.socket?.url ?? client.urls[0]);
  return url.replace(/^(\w+)::/, `$1:${hostname}:`);
}

/** Creates one client's conversations and routes the node's notifications to them. */
export class Directs extends Map {
  constructor(client) {
    super();
    this.client = client;
    this.ways = [REJOIN_WAY];
    this._endedCleanly = new Map(); // "CALL KEY" -> boolean, oldest first
    this._application = null; // {handler, accept}
    this._fileReceiver = null; // The same, for the invitations of a file's sender.
    const rest = (event) => {
      const at = event.value.indexOf(" ");
      return [this.get(event.value.slice(0, at < 0 ? undefined : at)), event.value.slice(at + 1)];
    };
    client.onPush("$direct.signal", async (event) => {
      const [direct, text] = rest(event);
      await direct?._signalled(JSON.parse(text));
    });
    client.onPush("$direct.frames", (event) => {
      const [direct, text] = rest(event);
      for (const line of direct ? text.split("\n") : []) if (!direct.closed) direct._line(line);
    });
    client.onPush("$direct.end", (event) => {
      const [direct, reason] = rest(event);
      if (reason === "lost") direct?._interrupt();
      else direct?._unreachable();
    });
    client.own.set("$direct.rejoin", (peer) => this._acceptRejoin(peer));
    client.addEventListener("reset", () => this.forEach((direct) => direct._interrupt()));
    client.addEventListener("closed", ({ detail }) => {
      const error = detail.name === "normal" ? undefined : client._farewell(detail);
      this.forEach((direct) => direct._end(error?.message ?? "closed here", error));
    });
  }

  /** Starts accepting the application's invitations. */
  take(handler, accept) {
    this._application = { handler, accept };
    this.client.own.set("$direct.ring", (ring, call) => this._acceptInvitation(ring, call));
  }

  /** Starts accepting the invitations of clients that send files. */
  takeFiles(handler) {
    this._fileReceiver = { handler, accept: () => true };
    this.client.own.set("$direct.ring", (ring, call) => this._acceptInvitation(ring, call));
  }

  async _acceptInvitation(ring, call) {
    // The application's own `info` may have the key `file` too, among others.
    const isForFiles = ring.info?.file === true && (!this._application || Object.keys(ring.info).length === 1);
    const isForFileReceiver = isForFiles && this._fileReceiver !== null;
    const { handler, accept } = (isForFileReceiver ? this._fileReceiver : this._application) ?? {};
    const verdict = accept ? await accept(ring) : false;
    if (!verdict) throw new RequestError("declined", CODES.refused, false, "not_done");

    call.signal.throwIfAborted(); // The invitation, or its session, has ended while `accept` was deciding.
    const direct = this.begin(ring, false);
    call.signal.addEventListener("abort", () => direct._end("another client took the call"), { once: true });
    await handler(direct);
    setTimeout(() => (direct._isAccepted = true)); // After the reply has been sent.
    return { ways: this.ways };
  }

  _acceptRejoin(peer) {
    if (peer.info === FILE_SERVICE_KEY && this._fileReceiver) return;
    const hasEndedCleanly = this._endedCleanly.get(`${peer.call} ${peer.info}`);
    if (hasEndedCleanly) throw failure(CODES.gone, "the other side has closed the conversation");
    if (hasEndedCleanly === false) {
      throw failure(CODES.conflict, "the other side has ended the conversation, and messages may have been lost");
    }
    const direct = this.get(peer.call);
    if (!direct?.relayed || direct._rejoinKey !== peer.info) {
      throw failure(CODES.noReceiver, "this client is not in that conversation");
    }
    direct._resume(peer);
  }

  begin(ring, calling) {
    const direct = new Direct(this.client, ring, calling);
    this.set(ring.call, direct);
    direct.onend = (isClean) => {
      this.delete(ring.call);
      this._endedCleanly.set(`${ring.call} ${direct._rejoinKey}`, isClean);
      const [oldest] = this._endedCleanly.keys();
      if (this._endedCleanly.size > ENDED_MAX) this._endedCleanly.delete(oldest);
    };
    return direct;
  }
}
