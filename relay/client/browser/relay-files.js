// File transfers for the browser client: sending, receiving, and downloading from the node's file store.
//
//   import { sendFile, receiveFiles } from "/relay-files.js";
//   await sendFile(relay, input.files[0], "bob", { onProgress });
//   await receiveFiles(relay, { accept: ({ user, name, size }) => confirm(`${name} from ${user}?`), onFile });
//
// Verified chunks are stored in IndexedDB, so a transfer resumes after either page reloads. Hashing requires a secure
// context (HTTPS or localhost). See relay-files.d.ts for the API and docs/reference/service-protocols.md for the protocol.

import { RelayError, RequestError } from "./relay-form.js";

const CHUNK = 1_048_576;
const PIECE = 131_072;
const DIRECT_PIECE = 32_768; // Fits in a data channel message after base64 encoding.
const WINDOW = 3 * PIECE * 1.5; // 768 KiB after base64 encoding.
const INITIAL_WINDOW = 65_536;
const WINDOW_HISTORY_MS = 2000;
const PIECES_PER_WINDOW = 8;
const HEAD = 48;
const SIZE_MAX = 2 ** 40;
const TRANSFERS_MAX = 16;
const SENDER_TRANSFERS_MAX = 8;
const BEGUN_MAX = 8;
const DAMAGED_MAX = 3;
const SKIPPED_SESSIONS_MAX = 16;
const IDLE_MS = 30_000;
const LONG_MS = 600_000;
const CODES = {
  badName: 13, badBody: 14, refused: 24, noReceiver: 30, noProvider: 31, providerLost: 32, deadline: 33, notFound: 35, limit: 41,
};
// The last two are what an offer ends with if the recipient's connection has died in silence.
const AWAY_CODES = [CODES.noReceiver, CODES.noProvider, CODES.providerLost, CODES.deadline];
const BAD_NAME = /^$|^[-. ]|[. ]$|[/\\:\p{Cc}\p{Cs}\p{Zl}\p{Zp}\p{Bidi_Control}]|^(con|prn|aux|nul|com[0-9¹²³]|lpt[0-9¹²³]) *(\.|$)/iu;

const failure = (code, sentence, temporary = false) => new RequestError(sentence, CODES[code], temporary, "not_done");
const sha256 = async (bytes) => new Uint8Array(await crypto.subtle.digest("SHA-256", bytes));
const hex = (bytes) => Array.from(bytes, (each) => each.toString(16).padStart(2, "0")).join("");
const bytesOf = async (blob) => new Uint8Array(await blob.arrayBuffer());
const rootOf = async (hashes) => hex(await sha256(await bytesOf(new Blob(hashes))));
const chunksOf = (size) => Math.ceil(size / CHUNK);
const chunkBytes = (size, chunk) => Math.min(CHUNK, size - chunk * CHUNK);

/** Returns a function that reports progress to `onProgress`, with the recent rate and the time left. */
function meter(name, size, onProgress) {
  const seen = [];
  return (done, path) => {
    const now = performance.now();
    seen.push([now, done]);
    while (now - seen[0][0] > 3000) seen.shift();
    const bytesPerS = now > seen[0][0] ? Math.max(0, ((done - seen[0][1]) * 1000) / (now - seen[0][0])) : 0;
    onProgress?.({ name, done, size, path, bytesPerS, leftS: bytesPerS ? (size - done) / bytesPerS : undefined });
  };
}

/** A window that grows by what has recently arrived, so that pieces do not time out behind each other on a slow link. */
class AdaptiveWindow {
  size = INITIAL_WINDOW;
  arrivals = [];

  recordArrival(length) {
    const now = performance.now();
    this.arrivals.push({ at: now, length });
    this.size += length;
    while (this.arrivals[0].at < now - WINDOW_HISTORY_MS) this.size -= this.arrivals.shift().length;
  }

  get pieceSize() {
    return Math.floor(this.size / PIECES_PER_WINDOW);
  }
}

/** Sends the chunks that `to` lacks, resuming after temporary errors. */
async function carry(client, source, to, { onProgress, signal, wait = false, patienceMs = 60_000 }) {
  const report = meter(source.offer.name, source.offer.size, (progress) => {
    if (progress.path !== "direct") client._expectTraffic();
    onProgress?.(progress);
  });
  const state = { transfer: "", done: 0, window: 0, stuckAt: 0, report, signal };
  let [most, damaged] = [-1, 0];
  for (;;) {
    try {
      return await attempt(source, to, state);
    } catch (error) {
      const whole = Math.floor(state.done / CHUNK);
      if (whole > most) [most, state.stuckAt, damaged] = [whole, performance.now(), 0];
      damaged += error.code === CODES.badBody;
      // The receiver may be offline.
      if (signal?.aborted && state.transfer) await to.cancel(state.transfer).catch(() => {});
      const passing = error instanceof RelayError && (error.temporary || error.outcome === "unknown");
      const over = signal?.aborted || client.state === "closed" || performance.now() - state.stuckAt > patienceMs;
      if (!passing || over || damaged > DAMAGED_MAX || !(state.transfer || wait)) throw error;
      report(state.done, "waiting");
      await new Promise((resolve) => setTimeout(resolve, 250));
    }
  }
}

async function attempt(source, to, state) {
  const { size } = source.offer;
  const accepted = await to.offer(source.offer);
  const have = atob(accepted.have);
  const all = accepted.whole ? [] : Array.from({ length: chunksOf(size) }, (_, chunk) => chunk);
  const missing = all.filter((chunk) => !((have.charCodeAt(chunk >> 3) >> (chunk & 7)) & 1));
  Object.assign(state, { transfer: accepted.transfer, window: accepted.window });
  state.done = missing.reduce((done, chunk) => done - chunkBytes(size, chunk), size);
  const flying = [];
  const adaptive = new AdaptiveWindow();
  let flyingBytes = 0;
  const landed = async () => {
    const { answer, length, path } = flying.shift();
    const waitingSince = performance.now();
    state.window = await answer;
    state.stuckAt += performance.now() - waitingSince; // The time in which data arrives does not count as a stall.
    adaptive.recordArrival(length);
    flyingBytes -= length;
    state.report((state.done += length), path);
  };
  for (const chunk of missing) {
    const bytes = await source.read(chunk);
    const { path, send } = to.way();
    let offset = 0;
    while (offset < bytes.length) {
      state.signal?.throwIfAborted();
      const step = Math.min(path === "direct" ? DIRECT_PIECE : PIECE, adaptive.pieceSize);
      while (flying.length && flyingBytes + step > Math.min(state.window, adaptive.size, WINDOW)) await landed();
      const data = bytes.subarray(offset, offset + step);
      const piece = new Uint8Array(HEAD + data.length);
      const view = new DataView(piece.buffer);
      view.setBigUint64(0, BigInt(`0x${state.transfer}`));
      view.setUint32(8, chunk);
      view.setUint32(12, offset);
      piece.set(source.hashes[chunk], 16);
      piece.set(data, HEAD);
      const answer = send(piece);
      answer.catch(() => {}); // `landed` throws the first failure; later ones add nothing.
      flying.push({ answer, length: data.length, path });
      flyingBytes += data.length;
      offset += step;
    }
  }
  while (flying.length) await landed();
  state.report(size, to.way().path);
  return to.done(state.transfer, accepted.whole);
}

function storeOf(client, to, keepMs = 0) {
  return {
    offer: (offer) => client.call("$files.offer", { ...offer, to, keep_s: keepMs / 1000 }, { timeoutMs: LONG_MS }),
    way: () => ({ path: "store", send: (piece) => client.call("$files.data", piece) }),
    done: (transfer) => client.call("$files.done", transfer, { timeoutMs: LONG_MS }),
    cancel: (transfer) => client.call("$files.cancel", transfer),
  };
}

function peerOf(client, user, device, wantsDirect) {
  let session, direct, calling;
  // If either side cannot use direct paths, the node relays everything.
  const call = (target) => wantsDirect && client.direct(target, { info: { file: true } }).catch(() => undefined);
  const close = () => {
    Promise.resolve(calling).then((each) => each && each.close());
    direct = calling = undefined;
  };
  // Another of the user's programs may accept the invitation. The next one then skips it.
  const offerByInvitation = async (ask) => {
    const skip = [];
    while (skip.length <= SKIPPED_SESSIONS_MAX) {
      calling = call({ user, device, skip });
      const found = await calling;
      if (!found) break;
      try {
        return await ask({ session: found.session });
      } catch (error) {
        if (error.code !== CODES.noProvider) throw error;
      }
      found.close();
      skip.push(found.session);
    }
    return undefined;
  };
  return {
    close,
    async offer(offer) {
      close();
      const ask = (target) => client.call("file.offer", offer, { ...target, timeoutMs: LONG_MS });
      const accepted = await ask({ user, device }).catch(async (error) => {
        // The offer went only to the user's newest session. An invitation reaches all of them.
        const response = error.code === CODES.noProvider && (await offerByInvitation(ask));
        if (!response) throw error;
        return response;
      });
      ({ session } = accepted);
      const mine = (calling ??= call({ session }));
      Promise.resolve(mine).then((each) => calling === mine && (direct = each));
      return accepted;
    },
    way() {
      const open = direct;
      if (open?.path === "direct") return { path: "direct", send: (piece) => open.pull("file.data", piece) };
      return { path: "node", send: (piece) => client.call("file.data", piece, { session }) };
    },
    async done(transfer, whole) {
      if (!whole) await client.call("file.done", transfer, { session, timeoutMs: LONG_MS });
    },
    cancel: (transfer) => client.call("file.cancel", transfer, { session }),
  };
}

/** Sends `file` to a user. Resolves when the user has it, or with its description if the node stored it. */
export async function sendFile(client, file, to, options = {}) {
  client._warnings.checkOptions("sendFile", options);
  const { name = file.name, device, store = "never", keepMs, direct = true } = options;
  const read = (chunk) => bytesOf(file.slice(chunk * CHUNK, (chunk + 1) * CHUNK));
  const hashes = [];
  for (let chunk = 0; chunk < chunksOf(file.size); chunk += 1) hashes.push(await sha256(await read(chunk)));
  const source = { offer: { name, size: file.size, root: await rootOf(hashes) }, hashes, read };
  if (store !== "always") {
    const peer = peerOf(client, to, device, direct);
    try {
      return await carry(client, source, peer, options);
    } catch (error) {
      if (store === "never" || !AWAY_CODES.includes(error.code)) throw error;
    } finally {
      peer.close();
    }
  }
  return carry(client, source, storeOf(client, to, keepMs), { ...options, wait: true });
}

/** Stores the verified chunks of this origin's transfers in IndexedDB, keyed by `[mark, chunk]`. */
class Chunks {
  static async open() {
    const request = indexedDB.open("relay-files");
    request.onupgradeneeded = () => request.result.createObjectStore("chunks");
    return Object.assign(new Chunks(), { base: await Chunks.settled(request, "onsuccess", request) });
  }

  static settled(target, event, request) {
    return new Promise((resolve, reject) => {
      target[event] = () => resolve(request.result);
      target.onerror = target.onabort = () => {
        const full = (target.error ?? request.error)?.name === "QuotaExceededError";
        reject(full ? failure("limit", "the receiver's disk is full") : failure("refused", "the receiver cannot store the file"));
      };
    });
  }

  do(method, ...given) {
    const transaction = this.base.transaction("chunks", method.startsWith("get") ? "readonly" : "readwrite");
    return Chunks.settled(transaction, "oncomplete", transaction.objectStore("chunks")[method](...given));
  }

  all(method, mark) {
    return this.do(method, IDBKeyRange.bound([mark, 0], [mark, Infinity]));
  }
}

class Receiver {
  constructor(client, chunks, options) {
    Object.assign(this, { client, chunks, options, transfers: new Map(), opening: new Set() });
  }

  async offered(user, offer) {
    const { name, size, root } = offer ?? {};
    if (typeof name !== "string" || BAD_NAME.test(name) || new Blob([name]).size > 200) {
      throw failure("badName", "invalid file name; expected a plain name without directories");
    }
    if (!Number.isInteger(size) || size < 0 || size > SIZE_MAX || !/^[0-9a-f]{64}$/.test(root)) {
      throw failure("badBody", "an offer must have a name, a size and a root hash");
    }
    const mark = hex(await sha256(new TextEncoder().encode([this.client.user, user, name, size, root].join("\0")))).slice(0, 16);
    const have = new Set((await this.chunks.all("getAllKeys", mark)).map(([, chunk]) => chunk));
    const done = [...have].reduce((sum, chunk) => sum + chunkBytes(size, chunk), 0);
    if (!this.transfers.has(mark)) await this.admit({ user, name, size, resumed: have.size > 0 }, size - done);
    const report = meter(name, size, this.options.onProgress);
    this.transfers.set(mark, { user, name, size, root, have, done, report, begun: new Map(), usedAt: performance.now() });
    const bits = new Uint8Array(Math.ceil(chunksOf(size) / 8));
    for (const chunk of have) bits[chunk >> 3] |= 1 << (chunk & 7);
    const text = btoa(Array.from(bits, (each) => String.fromCharCode(each)).join(""));
    return { transfer: mark, have: text, window: this.window(), session: this.client.session };
  }

  async admit(incoming, missing) {
    for (const [mark, each] of this.transfers) if (performance.now() - each.usedAt > IDLE_MS) this.transfers.delete(mark);
    if (this.transfers.size + this.opening.size >= TRANSFERS_MAX) throw failure("limit", `the receiver accepts at most ${TRANSFERS_MAX} files at once`, true);
    const own = [...this.transfers.values(), ...this.opening].filter((each) => each.user === incoming.user);
    if (own.length >= SENDER_TRANSFERS_MAX) throw failure("limit", `the receiver accepts at most ${SENDER_TRANSFERS_MAX} files from one sender at once`, true);
    this.opening.add(incoming);
    try {
      if (!(await this.options.accept(incoming))) throw failure("refused", `the receiver has declined ${incoming.name}`);
    } finally {
      this.opening.delete(incoming);
    }
    const { quota = Infinity, usage = 0 } = (await navigator.storage?.estimate()) ?? {};
    if (missing > quota - usage) throw failure("limit", "the receiver's disk has no room for the file");
  }

  window() {
    return Math.floor(WINDOW / Math.max(1, this.transfers.size));
  }

  find(user, mark) {
    const transfer = this.transfers.get(mark);
    if (transfer?.user !== user) throw failure("notFound", "the receiver does not know this transfer; offer the file again", true);
    transfer.usedAt = performance.now();
    return transfer;
  }

  async take(user, piece, path) {
    if (!(piece instanceof Uint8Array) || piece.length <= HEAD) throw failure("badBody", "a file piece must have a header and data");
    const view = new DataView(piece.buffer, piece.byteOffset);
    const [mark, chunk, offset, data] = [hex(piece.subarray(0, 8)), view.getUint32(8), view.getUint32(12), piece.subarray(HEAD)];
    const transfer = this.find(user, mark);
    if (path !== "direct") this.client._expectTraffic();
    const { size, begun, have } = transfer;
    if (offset + data.length > chunkBytes(size, chunk)) throw failure("badBody", `the sender sends more than the ${size} bytes that it has offered`);
    if (have.has(chunk)) return this.window();
    if (!offset) begun.set(chunk, { bytes: new Uint8Array(chunkBytes(size, chunk)), at: 0 });
    if (begun.size > BEGUN_MAX) begun.delete(begun.keys().next().value);
    const part = begun.get(chunk);
    if (part?.at !== offset) throw failure("badBody", `a piece of chunk ${chunk} is missing`, true);
    part.bytes.set(data, offset);
    part.at += data.length;
    if (part.at < part.bytes.length) return this.window();
    begun.delete(chunk);
    const hash = await sha256(part.bytes);
    if (hex(hash) !== hex(piece.subarray(16, HEAD))) throw failure("badBody", `chunk ${chunk} is not what its hash says`, true);
    await this.chunks.do("put", { hash, blob: new Blob([part.bytes]) }, [mark, chunk]);
    if (!have.has(chunk)) transfer.report((transfer.done += part.at), path);
    have.add(chunk);
    return this.window();
  }

  async finish(user, mark) {
    const { name, size, root } = this.find(user, mark);
    const kept = await this.chunks.all("getAll", mark);
    if (kept.length < chunksOf(size)) throw failure("badBody", `not all of the ${size} bytes that were offered have come`, true);
    if ((await rootOf(kept.map((each) => each.hash))) !== root) {
      await this.cancel(user, mark);
      throw failure("refused", "the received chunks do not match the root hash of the offered file");
    }
    this.transfers.delete(mark);
    await this.options.onFile(new File(kept.map((each) => each.blob), name), user);
    await this.chunks.all("delete", mark);
  }

  async cancel(user, mark) {
    this.find(user, mark);
    this.transfers.delete(mark);
    await this.chunks.all("delete", mark);
  }

  /** Lists the files that the node has stored for this user. */
  waiting() {
    return this.client.call("$files.waiting");
  }

  /** Downloads a stored file if `accept` allows it, then deletes it from the node. */
  async fetch({ id, name, size, root, sender }) {
    const { client } = this;
    const hashes = [];
    for (let first = 0; first < chunksOf(size); first += 4096) {
      const bytes = await client.call("$files.hashes", { id, first });
      for (let at = 0; at < bytes.length; at += 32) hashes.push(bytes.subarray(at, at + 32));
    }
    const read = async (chunk) => {
      const pieces = [];
      for (let at = 0; at < chunkBytes(size, chunk); at += 2 * PIECE) {
        const request = { id, offset: chunk * CHUNK + at, size: 2 * PIECE };
        pieces.push(await client.call("$files.read", request, { timeoutMs: LONG_MS }));
      }
      return bytesOf(new Blob(pieces));
    };
    const here = {
      offer: (offer) => this.offered(sender, offer),
      way: () => ({ path: "store", send: (piece) => this.take(sender, piece, "store") }),
      done: (mark) => this.finish(sender, mark),
    };
    await carry(client, { offer: { name, size, root }, hashes, read }, here, {});
    await client.call("$files.remove", id);
  }
}

/** Starts receiving the files that `accept` allows, and passes each to `onFile` when it is complete. */
export async function receiveFiles(client, options) {
  client._warnings.checkOptions("receiveFiles", options);
  const receiver = new Receiver(client, await Chunks.open(), options);
  client.own.set("file.offer", (offer, call) => receiver.offered(call.from.user, offer));
  client.own.set("file.data", (piece, call) => receiver.take(call.from.user, piece, "node"));
  client.own.set("file.done", (mark, call) => receiver.finish(call.from.user, mark));
  client.own.set("file.cancel", (mark, call) => receiver.cancel(call.from.user, mark));
  if (options.direct ?? true) {
    const called = (direct) => direct.register("file.data", (piece) => receiver.take(direct.user, piece, direct.path));
    (await client._conversations()).takeFiles(called);
  }
  return receiver;
}
