// Keeps the node's view of a session equal to what the program wants.
//
// An *interest* is a subscription, a registration, a consumer, the bound user, the token or the will. The request that
// sets one up is its *join*, and the one that removes it is its *leave*. All interests follow the same rules:
//
// - A timeout ends only the caller's wait. The request goes on, so the client always learns what the node holds.
// - A join that is given up is followed by a leave. The node handles the two in order.
// - If the session is lost, a first join moves to the new one, in its place among the program's other requests.
//   An interest that the node has accepted before joins again, and a leave has nothing left to do.

import { ErrorCode } from "./relay-core-errors.js";
import { TIMER_MS_MAX, startTimeout } from "./relay-core-requests.js";
import { errorOf } from "./relay-form.js";

const RETRY_MS = 1000;

/** Maps names to the interests of one kind. `kind` and `leaveKind` are those of their frames. */
export class InterestTable extends Map {
  constructor(client, kind, leaveKind) {
    super();
    this.client = client;
    this.kind = kind;
    this.leaveKind = leaveKind;
    this.leaving = new Map(); // The interests that have ended, until the node responds to their leaves.
  }

  /** The base class of the table's entries, for add-on modules. They cannot import it, since it is inside relay.js. */
  get Interest() {
    return Interest;
  }

  restore() {
    for (const interest of [...this.values()]) interest.restore();
  }

  /** Handles the node's notice that it has ended an interest. */
  revoke(message) {
    const interest = this.get(message.name);
    // The notice may be about a predecessor. If there is none, it has overtaken a reply that a cluster has delayed.
    if (!interest || (!interest.isEstablished && this.leaving.has(message.name))) return;
    interest.isActive = false;
    interest.revoked(errorOf(message), message);
  }

  close() {
    for (const interest of this.values()) clearTimeout(interest.rejoinTimer);
  }

  /** Tells the program that its interests have ended with the client. A first join is rejected instead. */
  reportClosing(error) {
    const established = [...this.values()].filter((interest) => interest.isEstablished);
    for (const onEnd of established.flatMap((interest) => interest.endCallbacks())) {
      try {
        onEnd?.(error);
      } catch (failure) {
        console.error(failure); // One failing callback must not affect the others.
      }
    }
  }
}

/** The base class of interests. `fields` are those of the join's frame. */
export class Interest {
  constructor(table, name, fields) {
    this.client = table.client;
    this.table = table;
    this.name = name;
    this.fields = fields;
    this.acceptedCount = 0; // The number of its joins that the node has accepted, in any session.
    this.isActive = false; // The node has accepted it in this session.
    this.hasEnded = false;
    this.pending = null; // A promise that resolves when the join in flight has its response.
    this.rejoinTimer = undefined;
  }

  get isEstablished() {
    return this.acceptedCount > 0;
  }

  get isWanted() {
    return !this.hasEnded && this.client.state !== "closed";
  }

  /** Joins for the first time, and resolves when the node has accepted that. */
  async establish() {
    const previous = this.table.get(this.name);
    previous?.end();
    this.isActive = Boolean(previous?.isActive); // If the node refuses the replacement, it still holds the name.
    this.table.set(this.name, this);
    try {
      await this.firstJoin();
    } catch (error) {
      this.giveUp(error);
      throw error;
    }
  }

  /** Sends a join, and resolves with the reply. */
  join(fields = this.fields, onReply, onError) {
    const request = this.client._request({ kind: this.table.kind, name: this.name, ...fields }, {
      timeoutMs: Infinity,
      isForced: this.isEstablished, // Each interest has only one join in flight.
      survives: () => !this.isEstablished && !this.hasEnded,
      onError,
      onReply: (reply) => {
        this.acceptedCount += 1;
        this.isActive = true;
        onReply?.(reply);
      },
    });
    const finish = () => {
      if (this.pending === pending) this.pending = null;
    };
    const pending = request.then(finish, finish);
    this.pending = pending;
    return request;
  }

  /** Ends the interest, and resolves when the node no longer holds it, or the client is closed. */
  async leave() {
    const { name, table } = this;
    this.end();
    table.leaving.set(name, this);
    const finish = () => {
      if (table.leaving.get(name) === this) table.leaving.delete(name);
    };
    const options = { timeoutMs: Infinity, isForced: true, survives: () => false, onReply: finish, onError: finish };
    try {
      await this.client._request({ kind: table.leaveKind, name }, options);
    } catch (error) {
      const isGone = [ErrorCode.CONNECTION_CLOSED, ErrorCode.NOT_FOUND].includes(error.code);
      if (!isGone && this.client.state !== "closed") throw error;
    }
  }

  /** Ends the interest because of `error`, and leaves if the node may hold it. */
  giveUp(error) {
    if (this.hasEnded) return; // Its name may belong to a successor.
    if (this.isActive || this.pending || error?.outcome === "unknown") {
      this.leave().catch((failure) => this.report(failure, this.table.leaveKind));
    } else {
      this.end();
    }
  }

  /** Forgets the interest, without telling the node. */
  end() {
    this.hasEnded = true;
    clearTimeout(this.rejoinTimer);
    if (this.table.get(this.name) === this) this.table.delete(this.name);
  }

  /**
   * Returns a promise that settles as `operation` does, or is rejected after `requestTimeoutMs`. The operation may be
   * waiting behind many other joins, so it gets more time for as long as the node keeps accepting those.
   */
  withTimeout(operation) {
    return new Promise((resolve, reject) => {
      let timer;
      const wait = () => {
        const { acceptedCount } = this;
        const onTimeout = (error) => (acceptedCount === this.acceptedCount ? reject(error) : wait());
        timer = startTimeout(this.client.options.requestTimeoutMs, onTimeout);
      };
      wait();
      operation.then(resolve, reject).then(() => clearTimeout(timer));
    });
  }

  /** Joins in a new session. */
  restore() {
    if (!this.isEstablished) return;
    this.isActive = false;
    this.pending = null;
    this.rejoin();
  }

  /** Joins again, without a caller that waits for the result. */
  async rejoin() {
    if (!this.isWanted) return;
    clearTimeout(this.rejoinTimer);
    const generation = this.client._generation;
    try {
      await this.repeatJoin();
    } catch (error) {
      if (this.isWanted && generation === this.client._generation) this.rejoinFailed(error);
    }
  }

  schedule(delayMs, action = () => this.rejoin()) {
    clearTimeout(this.rejoinTimer);
    if (this.isWanted) this.rejoinTimer = setTimeout(action, Math.min(delayMs, TIMER_MS_MAX));
  }

  /** Ends the interest against the program's will, and tells the program. */
  fail(error, message = { kind: this.table.kind, name: this.name }) {
    this.giveUp(error);
    const callbacks = this.endCallbacks().filter(Boolean);
    for (const onEnd of callbacks) onEnd(error);
    if (!callbacks.length) this.client._complain(message, error);
  }

  report(error, kind = this.table.kind) {
    if (this.client.state !== "closed") this.client._complain({ kind, name: this.name }, error);
  }

  // Subclasses may override the following methods.

  firstJoin() {
    return this.withTimeout(this.join());
  }

  repeatJoin() {
    return this.join();
  }

  rejoinFailed(error) {
    if (error.temporary) this.schedule(RETRY_MS);
    else this.fail(error);
  }

  revoked(error, message) {
    this.fail(error, message);
  }

  endCallbacks() {
    return [];
  }
}
