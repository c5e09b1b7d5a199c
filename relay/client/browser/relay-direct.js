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
  RequestError, bodyOf, decodeMessage, encodeMessage, errorForCaller, errorFrame, errorOf, fieldsOf, incoming,
  unsendableFrame, valueOf,
} from "./relay-form.js";

const BEAT_MS = 1000; // The interval between keepalive probes on the direct path.
const SILENCE_MS = 4000; // The direct path is considered broken after this long without a response.
const REPORT_MS = 20; // Acknowledgements are delayed this long, to combine them.
const LINE_MAX = 60_000; // Longer lines go through the node, because some browsers cannot receive them.
const BUFFERED_MAX = 4 * 1024 * 1024; // Beyond this much buffered in the data channel, lines go through the node.
const BATCH_MAX = 60_000;
const REPEAT_MS = 1000; // The retry delay after the node temporarily rejects frames.
const BATCHES_MAX = 4; // The limit on batches in flight through the node.
const ENVELOPE_BYTES = 512; // The space reserved for the frame that carries a batch.
const AGAIN_MS_MIN = 2000;
const AGAIN_MS_MAX = 60_000;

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
    this._stun = (ring.stun ?? []).map((url) => ({ urls: atNode(url, client) }));
    this._turn = ring.turn ?? false;
    this._counted = new Counted({ write: (line) => this._write(line), deliver: (text) => this._frame(text) });
    this._channel = null;
    this._generation = 0;
    this._heardAt = 0;
    this._tracks = [];
    this._lines = []; // Lines waiting to be sent through the node.
    this._batches = 0;
    this._seq = 0;
    this._requests = new Map(); // seq -> {resolve, reject, timer}
    this._pushes = new Map();
    this._procedures = new Map();
    this._againMs = AGAIN_MS_MIN;
    this.relayed = true; // Whether the node still knows the conversation.
    if (calling) this._attempt(1);
  }

  /** Sends a one-way message, and resolves when the other client has received it. */
  push(name, value, fields = {}) {
    return this._send({ kind: "push", name, ...fieldsOf(fields), ...bodyOf(value) });
  }

  /** Calls a procedure that the other client has registered, and resolves with the result. */
  async pull(name, value, { timeoutMs = this.client.options.requestTimeoutMs, ...fields } = {}) {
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
    this.client.call("$direct.end", this.call).catch(() => {}); // The node may already have ended it.
    this._end("closed here");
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
    this._lines.push(line);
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
      this._batches += 1;
      this.client.call("$direct.send", text).then(
        () => {
          this._batches -= 1;
          this._flush();
        },
        (error) => {
          this._batches -= 1;
          if (!error.temporary) this._unreachable(error);
          else if (this.path === "node" && !this.closed) setTimeout(() => this._repeat(), REPEAT_MS);
        },
      );
    }
  }

  /** Retransmits the unacknowledged frames after a temporary failure. */
  _repeat() {
    if (this.path !== "node" || this.closed) return;
    this._lines = [];
    this._counted.again();
  }

  /** Stops using the path through the node, which ends the conversation unless the direct path is open. */
  _unreachable(error) {
    this._lines = [];
    this.relayed = false;
    if (this.path !== "direct") this._end(error?.message ?? "the other side has left");
  }

  _use(path) {
    if (this.path === path || this.closed) return;
    this.path = path;
    if (path === "node") this._lines = [];
    this._counted.again();
    this.dispatchEvent(new CustomEvent("path", { detail: { path } }));
  }

  _line(line) {
    try {
      this._counted.take(line);
    } catch (error) {
      this.client._complain({ kind: "push", name: "$direct.frames" }, error);
      this.close();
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
    if (!this._turn) {
      this._connect(generation, this._stun);
      return;
    }
    this._connecting = this.client
      .call("$turn.credentials")
      .then(({ urls, username, credential }) => urls.map((url) => ({ urls: atNode(url, this.client), username, credential })))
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

  async _signalled({ generation, description, candidate }) {
    if (generation > this._generation) this._attempt(generation);
    await this._connecting;
    if (generation !== this._generation || this.closed) return;
    const connection = this.connection;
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
    channel.send("?");
    setTimeout(() => this._beat(channel), BEAT_MS);
  }

  _heard(channel, data) {
    if (this.closed || channel !== this._channel) return;
    if (data === "?") channel.send("!");
    else if (data === "!") {
      this._heardAt = performance.now();
      this._againMs = AGAIN_MS_MIN;
      this._use("direct");
    } else this._line(data);
  }

  _broken(connection) {
    if (this.closed || this.connection !== connection) return;
    this._use("node");
    if (this.relayed === false) {
      this._end("the other side has left");
      return;
    }
    if (!this.calling || this._retrying) return;
    this._retrying = setTimeout(() => {
      this._retrying = undefined;
      if (!this.closed) this._attempt(this._generation + 1);
    }, this._againMs);
    this._againMs = Math.min(this._againMs * 2, AGAIN_MS_MAX);
  }

  _end(reason) {
    if (this.closed) return;
    this.closed = true;
    clearTimeout(this._retrying);
    clearTimeout(this._reporting);
    this.connection?.close();
    const error = new RequestError(`the direct conversation has ended: ${reason}`, 44, false, "unknown");
    this._counted.fail(error);
    for (const seq of [...this._requests.keys()]) this._settle(seq, ({ reject }) => reject(error));
    this.onend?.();
    this.dispatchEvent(new CustomEvent("closed", { detail: { reason } }));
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
    client.onPush("$direct.end", (event) => rest(event)[0]?._unreachable());
  }

  begin(ring, calling) {
    const direct = new Direct(this.client, ring, calling);
    this.set(ring.call, direct);
    direct.onend = () => this.delete(ring.call);
    return direct;
  }
}
