// Work queues for the JavaScript client: enqueue, consume and acknowledge messages.
//
//   import { connect } from "/relay.js";
//   import { Queues } from "/relay-queues.js";
//   const queues = new Queues(await connect({ user: "ann" }));
//   await queues.enqueue("jobs", { id: 7 });                          // resolves when it is on the server's disk
//   await queues.consume("$inbox", async (delivery) => { … });        // acknowledged when the promise resolves
//
// If a handler throws, its message is redelivered later. A resumed session keeps its unsettled messages. A new session
// restores its consumers and receives those messages again. See relay-queues.d.ts for the API and docs/reference/protocol.md
// section 9 for the protocol.

import { RequestError, bodyOf, describeThrown, encodeMessage, fieldsOf, incoming, resultOf } from "./relay-form.js";

const CREDITS = 8;
const REASON_MAX = 200;
const HELD_MAX_MS = 3_600_000;
const DONE_MAX = 1000;
const TIMER_MS_MAX = 2 ** 31 - 1;
const TRACKING_LABEL = "job-handle-sha256";
const RESULT_BYTES_MAX = 65_536;
const PROGRESS_BYTES_MAX = 4096;
/** An upper bound for the size of an acknowledgement without its result. */
const ENVELOPE_BYTES = 512;
/** The shortest time between two reports of an attempt, and the time between two that say the same. */
const PROGRESS_MS = 200;
const REPORT_MS = 1000;
/** A consumer ends when this many of its handlers are still running although their jobs have been returned. */
const ABANDONED_MAX = 100;
const SECRET_CHARS_MIN = 16;
const KEY_CHARS = 43;
const MESSAGE_CHARS_MAX = 400;
const BAD_BODY = 14;

/** Throw this in a handler to make its job a dead letter, without further attempts. Its followers see `message`. */
export class FailJob extends Error {
  constructor(message = "", options = undefined) {
    if (typeof message !== "string") throw new TypeError("message must be a text that the job's followers may see");
    super(message, options);
    this.name = "FailJob";
  }
}

/** Throw this in a handler to have its job retried after `delayMs`. With `counts: false`, the attempt does not count. */
export class RetryJob extends Error {
  constructor(delayMs, { counts = true } = {}) {
    if (!Number.isFinite(delayMs) || delayMs < 0) throw new RangeError("delayMs must be a finite number that is not negative");
    super(`retry after ${delayMs} ms`);
    this.name = "RetryJob";
    this.delayMs = delayMs;
    this.counts = counts;
  }
}

function isVerdict(thrown) {
  return thrown instanceof FailJob || thrown instanceof RetryJob;
}

async function sha256(text) {
  const digest = await crypto.subtle.digest("SHA-256", new TextEncoder().encode(text));
  return Array.from(new Uint8Array(digest), (byte) => byte.toString(16).padStart(2, "0")).join("");
}

/** Labels a job's frame as tracked, and returns the key for its handle. A repeated request gets the same one. */
async function labelAsTracked(frame, secret = "") {
  const { queue, idempotency_key: idempotencyKey } = frame;
  if (!globalThis.crypto?.subtle) {
    throw new RequestError("track needs Web Crypto; serve the page over HTTPS, or enqueue in your back end", 12, false, "not_done");
  }
  if (idempotencyKey && secret.length < SECRET_CHARS_MIN) {
    const text = `a tracked job with an idempotencyKey needs a handleSecret of at least ${SECRET_CHARS_MIN} characters`;
    throw new RequestError(text, 14, false, "not_done");
  }
  const seed = idempotencyKey ? `${queue}\n${idempotencyKey}\n${secret}` : crypto.getRandomValues(new Uint8Array(32)).join();
  const digest = await sha256(seed);
  const key = `relay_${digest.slice(0, KEY_CHARS).toUpperCase()}`;
  frame.metadata = { ...frame.metadata, [TRACKING_LABEL]: await sha256(`${key}:${queue}`) };
  return key;
}

/** Returns a job's progress or result as JSON. Throws if it has no such form, or is too large. */
function encodeReport(client, what, value, bytesMax) {
  const text = JSON.stringify(value) ?? "null";
  const size = new TextEncoder().encode(text).length;
  const allowed = Math.min(bytesMax, (client.welcome?.limits?.frame_bytes_max || Infinity) - ENVELOPE_BYTES);
  if (size > allowed) {
    const message = `the job's ${what} has ${size} bytes; at most ${allowed} are allowed, so store it elsewhere`;
    throw new RequestError(message, 41, false, "not_done");
  }
  return text;
}

/**
 * Supervises one run of a handler: enforces its time limit, sends its progress and passes on a cancellation.
 *
 * Without an option, only a handler that calls `progress` or reads its `signal` gets one, so other jobs pay nothing.
 *
 * Progress travels in a renewal of the lease, whose reply says whether the job was cancelled. The server keeps progress
 * only in memory, so every renewal repeats it. After an hour without a time limit, it no longer extends the lease.
 */
class Attempt {
  constructor(consumer, delivery, leaseMs) {
    this.consumer = consumer;
    this.delivery = delivery;
    this.leaseMs = leaseMs;
    this.controller = new AbortController();
    this.progress = this.reportedProgress = undefined;
    this.reportedAt = delivery._since;
    this.isCancellable = false;
    this.reportTimer = undefined;

    const { timeLimitMs, cancellable } = consumer.options;
    this.deadline = performance.now() + (timeLimitMs ?? Infinity);
    if (timeLimitMs) this.limitTimer = setTimeout(() => this.limitReached(), timeLimitMs);
    if (cancellable) this.watchForCancellation();
  }

  watchForCancellation() {
    this.isCancellable = true;
    this.startReports();
  }

  setProgress(text) {
    this.progress = text;
    this.startReports();
  }

  limitReached() {
    this.limitTimer = setTimeout(() => this.consumer.abandon(this.delivery), Math.min(this.leaseMs, TIMER_MS_MAX));
    this.controller.abort(new DOMException("time limit", "TimeoutError"));
  }

  interrupt(reason) {
    this.controller.abort(new DOMException(reason, "AbortError"));
  }

  /** Ends the time limit, and returns the reason if the handler was interrupted. */
  end() {
    // A handler that blocks the event loop also blocks the timer.
    if (performance.now() >= this.deadline) this.controller.abort(new DOMException("time limit", "TimeoutError"));
    clearTimeout(this.limitTimer);
    return this.controller.signal.reason;
  }

  startReports() {
    if (this.reportTimer === undefined) this.scheduleReport();
  }

  stopReports() {
    clearTimeout(this.reportTimer);
  }

  scheduleReport() {
    if (!this.delivery.settled) this.reportTimer = setTimeout(() => this.reportIfDue(), PROGRESS_MS);
  }

  mayRenew() {
    return this.delivery._busy && this.consumer.mayRenew(this.delivery);
  }

  async reportIfDue() {
    const { client, generation } = this.consumer;
    const hasLapsed = !this.delivery._busy && performance.now() >= this.delivery._until;
    if (this.delivery.settled || hasLapsed || client.state === "closed") return;
    const needsRepeating = (this.progress || this.isCancellable) && performance.now() - this.reportedAt >= REPORT_MS;
    const isDue = this.progress !== this.reportedProgress || needsRepeating;
    if (isDue && client.state === "open") {
      try {
        await this.report();
      } catch (error) {
        // The next report makes up for one that has met an outage.
        const isOutage = error.temporary || generation !== this.consumer.generation;
        if (!isOutage) client._complain({ kind: "renew", name: this.delivery.queue }, error);
      }
    }
    this.scheduleReport();
  }

  async report() {
    const { consumer, delivery } = this;
    const generation = delivery._generation;
    this.reportedProgress = this.progress;
    this.reportedAt = performance.now();
    // Until a new session has got this job again, the offset may be that of another job, or of another attempt.
    const isInNewSession = generation !== consumer.generation;
    const body = isInNewSession ? {} : { progress: this.progress && JSON.parse(this.progress) };
    if (isInNewSession || !this.mayRenew()) body.extend = false;
    if (isInNewSession && this.isCancellable) body.locate = true;
    const reply = await consumer.client._request({ kind: "renew", name: delivery.queue, offset: delivery.offset, body });
    if (!this.isCancellable || delivery.settled) return;

    // A new session usually gets the job again, and the attempt then simply goes on.
    const mayReturn = generation !== consumer.generation && !reply.body?.lost && performance.now() < delivery._until;
    const hasReturned = generation !== delivery._generation;
    if (reply.body?.cancelled) this.interrupt("cancelled");
    else if (reply.body?.missing && !mayReturn && !hasReturned) this.interrupt("lease lost");
  }
}

/** Stores an application's own value on a delivery. Assigning to a name that has only a getter would throw. */
function shadowGetter(delivery, name, value) {
  Object.defineProperty(delivery, name, { value, writable: true, enumerable: true, configurable: true });
}

/** A message from a queue. Settle it once with `ack()` or `nack()`, which resolve when the server has stored that. */
class Delivery {
  constructor(consumer, message) {
    Object.assign(this, incoming(message));
    this.queue = message.queue;
    this.offset = message.offset;
    this.deliveries = message.deliveries;
    this.acceptedAt = message.accepted_at;
    this.settled = false;
    this._consumer = consumer;
    this._generation = consumer.generation;
    this._busy = true; // Whether its handler is running.
    this._since = performance.now();
    this._until = this._since + (message.lease_ms || Infinity); // When its lease expires.
    this._isOverdue = false;
    this._hasFailed = false; // Whether its handler has thrown.
    this._attempt = undefined;
  }

  get tracked() {
    return Boolean(this.metadata?.[TRACKING_LABEL]);
  }

  set tracked(value) {
    shadowGetter(this, "tracked", value);
  }

  /** Is aborted after the consumer's `timeLimitMs`, or by a cancellation once it has been read. */
  get signal() {
    const attempt = this._ensureAttempt();
    attempt.watchForCancellation();
    return attempt.controller.signal;
  }

  set signal(value) {
    shadowGetter(this, "signal", value);
  }

  /** Shows a JSON value to the job's followers, who then get the handler's return value too. */
  progress(value) {
    const text = encodeReport(this._consumer.client, "progress", value, PROGRESS_BYTES_MAX);
    if (this.tracked) this._ensureAttempt().setProgress(text);
  }

  _ensureAttempt() {
    return (this._attempt ??= new Attempt(this._consumer, this, this._consumer.leaseMs));
  }

  ack() {
    return this._settle({ kind: "ack" }, true);
  }

  /**
   * Returns the message for redelivery after `delayMs` (by default the queue's backoff), or with `dead` moves it to the
   * dead letters. With `counts: false`, this delivery does not count and the default delay is zero.
   */
  nack({ delayMs, dead, counts = true, reason, ...others } = {}) {
    this._consumer.client._warnings.checkOptions("Delivery.nack", others);
    const body = { delay_ms: delayMs, dead, released: counts ? undefined : true, reason: reason?.slice(0, REASON_MAX) };
    return this._settle({ kind: "nack", body }, true);
  }

  /** Renews the lease. This is automatic while the handler runs; call it for messages that you settle later. */
  async renew() {
    const { client, generation } = this._consumer;
    const lost = this._generation !== generation;
    const reply = lost ? null : await client._request({ kind: "renew", name: this.queue, offset: this.offset });
    if (lost || reply.body?.missing) throw new RequestError("this consumer no longer holds the message", 35, false, "not_done");
    this._until = performance.now() + this._consumer.leaseMs;
    if (this._hasFailed) this._consumer.trackAgain(this);
  }

  async _settle(message, wait) {
    if (this.settled) throw new RequestError("this message has already been acknowledged or returned", 2, false, "not_done");
    this.settled = true;
    this._attempt?.stopReports();
    const { client } = this._consumer;
    const done = message.kind === "ack";
    // A nacked message may be redelivered before the response arrives.
    if (!done || !wait) this._consumer.forget(this, done, message.body);
    if (this._generation !== this._consumer.generation) {
      if (wait) throw new RequestError("the session that received this message has ended", 35, false, "not_done");
      return;
    }
    const frame = { ...message, name: this.queue, offset: this.offset };
    if (!wait) {
      if (client.state !== "closed") client._transmit(frame, true); // The credits bound these frames, instead of keptMax.
      return;
    }
    let known = false;
    try {
      await client._request(frame);
      known = done;
    } finally {
      this._consumer.forget(this, known);
    }
  }
}

/** Returns the class of consumers. Its base class belongs to the client, which passes it in. */
const defineConsumer = (Interest) => class Consumer extends Interest {
  constructor(table, queue, handler, options, running) {
    super(table, queue, { credits: options.credits, lease_ms: options.leaseMs });
    this.running = running;
    this.queue = queue;
    this.handler = handler;
    this.options = options;
    this.held = new Map(); // offset -> unsettled Delivery
    this.done = new Map(); // "offset/accepted_at" -> the body of an ack that the server may have missed.
    this.abandoned = new Set(); // The deliveries whose handlers ignore their time limit.
    this.hasWarnedOfResult = false;
    this.leaseMs = Infinity;
    this.timer = undefined;
  }

  /** This goes on counting after `stop`, since a handler that is still running can outlive its session too. */
  get generation() {
    return this.client._generation;
  }

  async stop() {
    if (!this.hasEnded) await this.withTimeout(this.leave());
  }

  fail(error, message) {
    this.rest();
    super.fail(error, message);
  }

  /** Returns true if a message duplicates one that is in progress or finished, after dealing with it. */
  again({ offset, accepted_at, deliveries }) {
    const known = this.held.get(offset);
    if (known?._busy && known.acceptedAt === accepted_at) {
      // A redelivery in the same session shows that the lease has expired, whatever this client's clock says.
      if (known._generation === this.generation && deliveries > known.deliveries) known._until = 0;
      this.logIfOverdue(known);
      known._generation = this.generation;
      known._until = performance.now() + this.leaseMs;
      return true;
    }
    if (!this.done.has(`${offset}/${accepted_at}`)) return false;
    // The first ack may have crossed the redelivery.
    this.client._request({ kind: "ack", name: this.queue, offset, body: this.done.get(`${offset}/${accepted_at}`) }).catch(() => {});
    return true;
  }

  mayRenew(delivery) {
    return Boolean(this.options.timeLimitMs) || performance.now() - delivery._since < HELD_MAX_MS;
  }

  /** Logs once that a handler is still working on a job whose lease has expired. */
  logIfOverdue(delivery) {
    if (!delivery._busy || delivery._isOverdue || performance.now() < delivery._until) return;
    delivery._isOverdue = true;
    const cause = this.mayRenew(delivery)
      ? "the event loop was blocked, or the connection was lost"
      : "it is not renewed after an hour; set timeLimitMs to interrupt such a job, or to give it longer";
    console.warn(`relay: job ${delivery.offset} of queue ${this.queue} has outlived its lease, and may run twice: ${cause}`);
  }

  /** Returns the job of a handler that ignores its time limit, so that any consumer can retry it. */
  async abandon(delivery) {
    console.warn(`relay: job ${delivery.offset} of queue ${this.queue} ignores its time limit, and may overlap its retry`);
    this.abandoned.add(delivery);
    try {
      if (!delivery.settled) await delivery._settle({ kind: "nack", body: { reason: "time limit" } }, false);
      if (this.abandoned.size < ABANDONED_MAX || this.hasEnded) return;
      await this.stop();
      throw new RequestError(`${ABANDONED_MAX} handlers ignore their time limit; restart the worker`, 33, false, "unknown");
    } catch (error) {
      this.client._complain({ kind: "consume", name: this.queue }, error);
    }
  }

  forget(delivery, done, ackBody) {
    this.logIfOverdue(delivery);
    if (this.held.get(delivery.offset) === delivery) this.held.delete(delivery.offset);
    if (!this.held.size) this.rest();
    if (!done) return;
    this.done.set(`${delivery.offset}/${delivery.acceptedAt}`, ackBody);
    if (this.done.size > DONE_MAX) this.done.delete(this.done.keys().next().value);
  }

  /** Frees the credit of an expired job whose handler has thrown. Until now, other code could have settled it. */
  freeCredit(delivery) {
    this.held.delete(delivery.offset);
    if (delivery._generation !== this.generation || this.hasEnded) return;
    this.client._transmit({ kind: "nack", name: this.queue, offset: delivery.offset, body: { abandoned: true } }, true);
  }

  /** Watches a renewed job again, which uses a credit even if that had been freed. */
  trackAgain(delivery) {
    if (delivery.settled || this.held.has(delivery.offset)) return;
    this.held.set(delivery.offset, delivery);
    this.watch(this.leaseMs);
  }

  rest() {
    clearTimeout(this.timer);
    this.timer = undefined;
  }

  /** Renews the leases of running handlers, three times per lease period. */
  watch(leaseMs) {
    if (this.timer !== undefined || !leaseMs) return;
    this.timer = setTimeout(() => {
      this.timer = undefined;
      const { client, generation } = this;
      if (client.state === "closed") return;
      const now = performance.now();
      for (const each of this.held.values()) {
        this.logIfOverdue(each);
        if (each._hasFailed && !each.settled && now >= each._until) this.freeCredit(each);
        // The application has left this job unsettled, and another consumer may have had it since.
        if (!each._busy && now >= each._until + leaseMs) this.held.delete(each.offset);
      }
      if (!this.held.size) return;
      const offsets = [...this.held.values()]
        .filter((each) => each._busy && each._generation === generation && this.mayRenew(each))
        .filter((each) => now - each._since > leaseMs * 0.3)
        .map(({ offset }) => offset);
      if (offsets.length && client.state === "open") {
        // This bypasses keptMax. Renewals cannot pile up, because none is sent without a connection.
        client._transmit({ kind: "renew", name: this.queue, body: { offsets } }, true);
        for (const offset of offsets) this.held.get(offset)._until = now + leaseMs;
      }
      this.watch(leaseMs);
    }, Math.min(leaseMs / 3, TIMER_MS_MAX));
    this.timer.unref?.(); // Do not keep Node.js running for this timer.
  }

  async take(message) {
    if (this.again(message)) return;
    const delivery = new Delivery(this, message);
    this.held.set(delivery.offset, delivery);
    this.leaseMs = message.lease_ms || Infinity;
    this.watch(message.lease_ms);
    this.running.add(delivery);
    if (this.options.timeLimitMs || this.options.cancellable) delivery._ensureAttempt();
    let outcome;
    try {
      outcome = { status: "fulfilled", value: await this.handler(delivery) };
    } catch (reason) {
      outcome = { status: "rejected", reason };
    }
    try {
      if (delivery._attempt || delivery.tracked || outcome.status === "rejected") await this.conclude(delivery, outcome);
      if (!delivery.settled && !this.options.explicit) await delivery._settle({ kind: "ack" }, false);
    } catch (error) {
      if (isVerdict(error)) {
        await this.applyVerdict(delivery, error);
        return;
      }
      console.error(`relay: the handler of queue ${this.queue} failed on job ${delivery.offset}:`, error);
      this.client._complain({ kind: "push", name: message.name }, error);
      delivery._hasFailed = true;
      const body = { reason: describeThrown(error).slice(0, REASON_MAX) };
      if (!delivery.settled && !this.options.explicit) await delivery._settle({ kind: "nack", body }, false);
    } finally {
      delivery._busy = false;
      this.running.delete(delivery);
    }
  }

  /** Settles a job as its handler's `FailJob` or `RetryJob` asks. */
  async applyVerdict(delivery, verdict) {
    if (verdict.cause) this.client._complain({ kind: "push", name: delivery.name }, verdict.cause);
    if (delivery.settled) return;
    if (verdict instanceof FailJob) {
      const message = describeThrown(verdict).slice(0, MESSAGE_CHARS_MAX);
      const reason = message || describeThrown(verdict.cause ?? "FailJob");
      await delivery._settle({ kind: "nack", body: { dead: true, reason: reason.slice(0, REASON_MAX), message } }, false);
      return;
    }

    const reason = "RetryJob";
    try {
      await delivery.nack({ delayMs: Math.round(verdict.delayMs), counts: verdict.counts, reason });
    } catch (error) {
      const frame = { kind: "nack", name: this.queue, offset: delivery.offset, body: { reason } };
      this.client._complain(frame, error);
      // The queue has refused the delay. Its backoff applies instead, or the job would keep its credit for ever.
      if (error.code === BAD_BODY && this.client.state !== "closed") this.client._transmit(frame, true);
    }
  }

  /** Settles the job if its handler was interrupted or has a result to share. Otherwise throws the handler's error. */
  async conclude(delivery, outcome) {
    const interruption = delivery._attempt?.end();
    this.abandoned.delete(delivery);

    const isBlameless = ["lease lost", "shutdown"].includes(interruption?.message);
    if (interruption && (isBlameless || !isVerdict(outcome.reason))) {
      // The attempt fails even if the handler has returned normally, because its work may be incomplete.
      const error = outcome.reason ?? interruption;
      const isExpected = ["cancelled", "shutdown"].includes(interruption.message) && error.name === "AbortError";
      if (!isExpected) this.client._complain({ kind: "push", name: delivery.name }, error);
      const body = isBlameless ? { released: true } : { reason: interruption.message };
      if (!delivery.settled) await delivery._settle({ kind: "nack", body }, false);
    } else if (outcome.status === "rejected") {
      throw outcome.reason;
    } else if (delivery.tracked && !delivery.settled && !this.options.explicit) {
      // A handler can return something by accident, so its value is shared only if it has shown that it has followers.
      const isShared = this.options.track || delivery._attempt?.progress !== undefined;
      if (isShared) await delivery._settle(this.settlementFor(delivery, outcome.value), false);
      else if (outcome.value !== undefined && outcome.value !== null) this.warnOfWithheldResult();
    }
  }

  warnOfWithheldResult() {
    if (this.hasWarnedOfResult) return;
    this.hasWarnedOfResult = true;
    const problem = `the followers of a tracked job do not get what the handler of queue ${this.queue} has returned`;
    console.warn(`relay: ${problem}; to share it, consume with track: true`);
  }

  settlementFor(delivery, result) {
    try {
      return { kind: "ack", body: { result: JSON.parse(encodeReport(this.client, "result", result, RESULT_BYTES_MAX)) } };
    } catch (error) {
      // A retry would repeat the work, and fail in the same way.
      this.client._complain({ kind: "push", name: delivery.name }, error);
      return { kind: "nack", body: { dead: true, reason: describeThrown(error).slice(0, REASON_MAX) } };
    }
  }
};

/** The work queue API. Create one instance per client. */
export class Queues {
  constructor(client) {
    this.client = client;
    this.consumers = client._consumers; // queue -> Consumer
    this._Consumer = defineConsumer(client._consumers.Interest);
    this._waitingCount = 0; // The jobs that are being labelled, or are waiting behind one that is.
    this._lastTurn = Promise.resolve();
    this._running = new Set(); // The deliveries whose handlers are running, also for consumers that have stopped.
    client._closingFrames = () => this._closingFrames();
    client.deliveries = (message) => this._deliver(message);
    client.addEventListener("closed", ({ detail }) => {
      for (const consumer of this.consumers.values()) consumer.rest();
      const isOrderly = detail?.name === "normal";
      if (isOrderly && !client._releasesJobs) return; // The program may go on, and expect its handlers to finish.
      const reason = isOrderly ? "shutdown" : "lease lost";
      for (const delivery of this._running) {
        if (delivery._attempt?.isCancellable && !delivery.settled) delivery._attempt.interrupt(reason);
      }
    });
  }

  /** Adds a message to a queue, and resolves with `{offset}` once it is stored, or with `track`, `{offset, handle}`. */
  async enqueue(queue, value, { name = queue, delayMs, track, handleSecret, ...options } = {}) {
    this.client._warnings.checkOptions("Queues.enqueue", options);
    const fields = fieldsOf(options, delayMs);
    const level = fields.idempotency_key ? 2 : undefined;
    let frame = { kind: "push", name, queue, level, ...fields, ...bodyOf(value) };
    let key;
    if (track || this._waitingCount) {
      // Labelling is asynchronous. The caller may change the value meanwhile, and later jobs must not overtake this one.
      frame = JSON.parse(encodeMessage(frame));
      const prepare = () => track && labelAsTracked(frame, handleSecret);
      this._lastTurn = this._lastTurn.then(prepare, prepare);
      this._waitingCount += 1;
      try {
        key = await this._lastTurn;
      } finally {
        this._waitingCount -= 1;
      }
    }
    const reply = await this.client._request(frame);
    const { offset } = reply;
    return resultOf(reply, track ? { offset, handle: `${key}:${offset}:${queue}` } : { offset });
  }

  /** Consumes a queue, calling `handler(delivery)` with at most `credits` messages unsettled. */
  async consume(queue, handler, {
    credits = CREDITS, leaseMs, explicit = false, timeLimitMs, track, cancellable, ...others
  } = {}) {
    this.client._warnings.checkOptions("Queues.consume", others);
    if (timeLimitMs !== undefined && !(Number.isFinite(timeLimitMs) && timeLimitMs > 0 && timeLimitMs <= TIMER_MS_MAX)) {
      throw new RequestError(`timeLimitMs must be a number from 1 to ${TIMER_MS_MAX}`, 2, false, "not_done");
    }
    if (track && explicit) {
      throw new RequestError("track sends the return value with the acknowledgement, so it excludes explicit", 2, false, "not_done");
    }
    this.client._checkNotClosed();
    const table = this.client._consumers; // A framework such as Vue may have wrapped `this.consumers` in a proxy.
    // The consumer of an earlier instance is replaced, as after a hot reload.
    if (table.get(queue)?.running === this._running) {
      throw new RequestError(`this client is already consuming queue ${queue}`, 36, false, "not_done");
    }
    const options = { credits, leaseMs, explicit, timeLimitMs, track, cancellable };
    const consumer = new this._Consumer(table, queue, handler, options, this._running);
    await consumer.establish();
    return { stop: () => consumer.stop() };
  }

  /** Returns the frames with which a closing client gives its jobs back, without counting them as failures. */
  _closingFrames() {
    // The server cannot tell which deliveries are still on their way.
    const stops = [...this.consumers.leaving.values(), ...this.consumers.values()].map(({ queue, held }) => (
      { kind: "unconsume", name: queue, body: { keep: [...held.keys()] } }
    ));
    if (!this.client._releasesJobs) return stops; // A running job may be the reason for closing.
    const releases = [...this._running]
      .filter((each) => !each.settled && each._generation === each._consumer.generation)
      .filter((each) => !each._attempt?.controller.signal.aborted) // A job that is past its time limit has failed.
      .map(({ queue, offset }) => ({ kind: "nack", name: queue, offset, body: { released: true, shutdown: true } }));
    return [...stops, ...releases.reverse()]; // Each goes to the front of its queue.
  }

  /** Inspects or manages a queue: `info`, `peek`, `dead`, `requeue`, `remove`, `purge`, `pause` or `resume`. */
  async command(queue, op, keys = {}) {
    this.client._warnings.checkOptions("Queues.command", keys);
    return (await this.client._request({ kind: "queue", name: queue, body: { op, ...keys } })).body;
  }

  _deliver(message) {
    const consumer = this.consumers.get(message.queue);
    if (consumer) consumer.take(message);
    else this.client._transmit({ kind: "nack", name: message.queue, offset: message.offset, body: { released: true } }, true);
  }
}
