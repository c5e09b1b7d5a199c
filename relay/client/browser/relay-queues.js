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

import { RequestError, bodyOf, describeThrown, fieldsOf, incoming, resultOf } from "./relay-form.js";

const CREDITS = 8;
const AGAIN_MS = 1000;
const REASON_MAX = 200;
const HELD_MAX_MS = 3_600_000;
const DONE_MAX = 1000;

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
  }

  ack() {
    return this._settle({ kind: "ack" }, true);
  }

  /**
   * Returns the message for redelivery after `delayMs` (by default the queue's backoff), or with `dead` moves it to the
   * dead letters. With `counts: false`, this delivery does not count and the default delay is zero.
   */
  nack({ delayMs, dead, counts = true, reason } = {}) {
    const body = { delay_ms: delayMs, dead, released: counts ? undefined : true, reason: reason?.slice(0, REASON_MAX) };
    return this._settle({ kind: "nack", body }, true);
  }

  /** Renews the lease. This is automatic while the handler runs; call it for messages that you settle later. */
  async renew() {
    const { client, generation } = this._consumer;
    if (!client.welcome?.features?.includes("renew")) {
      throw new RequestError("the server does not renew leases", 12, false, "not_done");
    }
    const lost = this._generation !== generation;
    const reply = lost ? null : await client._request({ kind: "renew", name: this.queue, offset: this.offset });
    if (lost || reply.body?.missing) throw new RequestError("this consumer no longer holds the message", 35, false, "not_done");
  }

  async _settle(message, wait) {
    if (this.settled) throw new RequestError("this message has already been acknowledged or returned", 2, false, "not_done");
    this.settled = true;
    const { client } = this._consumer;
    const done = message.kind === "ack";
    // A nacked message may be redelivered before the response arrives.
    if (!done || !wait) this._consumer.forget(this, done);
    if (this._generation !== this._consumer.generation) {
      if (wait) throw new RequestError("the session that received this message has ended", 35, false, "not_done");
      return;
    }
    const frame = { ...message, name: this.queue, offset: this.offset };
    if (!wait) {
      if (client.state !== "closed") client._transmit(frame);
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

class Consumer {
  constructor(client, queue, handler, options) {
    this.client = client;
    this.queue = queue;
    this.handler = handler;
    this.options = options;
    this.generation = 0;
    this.stopped = false;
    this.held = new Map(); // offset -> unsettled Delivery
    this.done = new Set(); // "offset/accepted_at" of messages whose ack the server may have missed.
    this.timer = undefined;
  }

  /** Returns true if a message duplicates one that is in progress or finished, after dealing with it. */
  again({ offset, accepted_at }) {
    const known = this.held.get(offset);
    if (known?._busy && known.acceptedAt === accepted_at) {
      known._generation = this.generation;
      return true;
    }
    if (!this.done.has(`${offset}/${accepted_at}`)) return false;
    // The first ack may have crossed the redelivery.
    this.client._request({ kind: "ack", name: this.queue, offset }).catch(() => {});
    return true;
  }

  forget(delivery, done) {
    if (this.held.get(delivery.offset) === delivery) this.held.delete(delivery.offset);
    if (!this.held.size) this.rest();
    if (!done) return;
    this.done.add(`${delivery.offset}/${delivery.acceptedAt}`);
    if (this.done.size > DONE_MAX) this.done.delete(this.done.values().next().value);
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
      const offsets = [...this.held.values()]
        .filter((each) => each._busy && each._generation === generation && now - each._since < HELD_MAX_MS)
        .filter((each) => now - each._since > leaseMs * 0.3)
        .map(({ offset }) => offset);
      if (offsets.length && client.state === "open" && client.welcome.features?.includes("renew")) {
        client._transmit({ kind: "renew", name: this.queue, body: { offsets } });
      }
      this.watch(leaseMs);
    }, Math.min(leaseMs / 3, 2 ** 31 - 1));
    this.timer.unref?.(); // Do not keep Node.js running for this timer.
  }

  ask() {
    const { credits, leaseMs } = this.options;
    return this.client._request({ kind: "consume", name: this.queue, credits, lease_ms: leaseMs });
  }

  /** Restores the consumer in a new session, retrying after temporary errors. */
  async renew() {
    this.generation += 1;
    const { generation } = this;
    try {
      await this.ask();
    } catch (error) {
      if (this.stopped || generation !== this.generation || this.client.state === "closed") return;
      if (error.temporary) {
        setTimeout(() => generation === this.generation && !this.stopped && this.renew(), AGAIN_MS);
      } else {
        this.client.consumerEnded(this.queue);
        this.client._complain({ kind: "consume", name: this.queue }, error);
      }
    }
  }

  async take(message) {
    if (this.again(message)) return;
    const delivery = new Delivery(this, message);
    this.held.set(delivery.offset, delivery);
    this.watch(message.lease_ms);
    try {
      await this.handler(delivery);
      if (!delivery.settled && !this.options.explicit) await delivery._settle({ kind: "ack" }, false);
    } catch (error) {
      this.client._complain({ kind: "push", name: message.name }, error);
      const body = { reason: describeThrown(error).slice(0, REASON_MAX) };
      if (!delivery.settled && !this.options.explicit) await delivery._settle({ kind: "nack", body }, false);
    } finally {
      delivery._busy = false;
    }
  }
}

/** The work queue API. Create one instance per client. */
export class Queues {
  constructor(client) {
    this.client = client;
    this.consumers = new Map(); // queue -> Consumer
    this._stopping = new Set(); // The consumers whose `stop` the server has not confirmed.
    // The server cannot tell which deliveries are still on their way, and would count those as failures.
    client._closingFrames = () => [...this._stopping, ...this.consumers.values()].map(({ queue, held }) => (
      { kind: "unconsume", name: queue, body: { keep: [...held.keys()] } }
    ));
    client.deliveries = (message) => this._deliver(message);
    client.consumerEnded = (queue) => {
      const consumer = this.consumers.get(queue);
      if (!consumer) return;
      consumer.stopped = true;
      consumer.rest();
      this.consumers.delete(queue);
    };
    client.addEventListener("closed", () => {
      for (const consumer of this.consumers.values()) consumer.rest();
    });
    client.addEventListener("reset", () => {
      for (const consumer of this.consumers.values()) consumer.renew();
    });
  }

  /** Adds a message to a queue, and resolves with `{offset}` once it is stored. */
  async enqueue(queue, value, { name = queue, delayMs, ...options } = {}) {
    const fields = fieldsOf(options, delayMs);
    const level = fields.idempotency_key ? 2 : undefined;
    const reply = await this.client._request({ kind: "push", name, queue, level, ...fields, ...bodyOf(value) });
    return resultOf(reply, { offset: reply.offset });
  }

  /** Consumes a queue, calling `handler(delivery)` with at most `credits` messages unsettled. */
  async consume(queue, handler, { credits = CREDITS, leaseMs, explicit = false } = {}) {
    if (this.consumers.has(queue)) throw new RequestError(`this client is already consuming queue ${queue}`, 36, false, "not_done");
    const consumer = new Consumer(this.client, queue, handler, { credits, leaseMs, explicit });
    this.consumers.set(queue, consumer);
    try {
      await consumer.ask();
    } catch (error) {
      this.consumers.delete(queue);
      throw error;
    }
    return {
      stop: async () => {
        if (consumer.stopped) return;
        consumer.stopped = true;
        this.consumers.delete(queue);
        this._stopping.add(consumer);
        await this.client._request({ kind: "unconsume", name: queue }).finally(() => this._stopping.delete(consumer));
      },
    };
  }

  /** Inspects or manages a queue: `info`, `peek`, `dead`, `requeue`, `remove`, `purge`, `pause` or `resume`. */
  async command(queue, op, keys = {}) {
    return (await this.client._request({ kind: "queue", name: queue, body: { op, ...keys } })).body;
  }

  _deliver(message) {
    const consumer = this.consumers.get(message.queue);
    if (consumer) consumer.take(message);
    else this.client._transmit({ kind: "nack", name: message.queue, offset: message.offset, body: { released: true } });
  }
}
