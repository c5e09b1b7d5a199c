// The procedures that the client provides, and the calls to them that are running.

import { ErrorCode, refusal } from "./relay-core-errors.js";
import { Interest, InterestTable } from "./relay-core-interests.js";
import { RelayError, bodyOf, errorForCaller, incoming, matches } from "./relay-form.js";

const NAME_RETRY_MS = 500;

/** Compares two patterns, most specific first: by their number of literal segments, and then `*` before `**`. */
function bySpecificity(one, other) {
  const literals = (pattern) => pattern.split(".").filter((each) => each !== "*" && each !== "**").length;
  return literals(other) - literals(one) || one.endsWith("**") - other.endsWith("**");
}

class Registration extends Interest {
  constructor(table, name, handler, { policy = "single", weight = 1, labels, onEnd, waitForName = false }) {
    super(table, name, { body: { policy, weight, labels } });
    this.handler = handler;
    this.onEnd = onEnd;
    this.waitsForName = waitForName;
    this.reportedAt = -1; // The value of `acceptedCount` when the program was last told of a conflict.
  }

  async firstJoin() {
    for (;;) {
      try {
        // Once the node has answered, the timeout has done its job, and must not end the wait during an outage.
        return await (this.isWaiting ? this.join() : super.firstJoin());
      } catch (error) {
        const isOutage = this.isWaiting && error.temporary;
        if (!this.isWanted || !(isOutage || this.beginWaiting(error))) throw error;
      }
      await new Promise((resolve) => setTimeout(resolve, NAME_RETRY_MS));
    }
  }

  get isWaiting() {
    return this.reportedAt === this.acceptedCount;
  }

  /** Returns whether the registration outlasts `error` by waiting for its name, and then tells the program once. */
  beginWaiting(error) {
    // Only the conflict of a first registration is a mistake. A later one is the result of an outage.
    const mayWait = this.waitsForName || this.isEstablished;
    if (!mayWait || error.code !== ErrorCode.CONFLICT) return false;
    if (this.isWaiting) return true;
    this.reportedAt = this.acceptedCount;
    const [cause] = error.message.split(";"); // The node's remedies are for clients that do not wait.
    const text = `${cause}; waiting until the name is free`;
    if (this.client._hasListener("trouble")) this.report(refusal(error.code, text));
    else console.warn(`relay: ${text}`);
    return true;
  }

  revoked(error, message) {
    if (!this.beginWaiting(error)) super.revoked(error, message);
    else if (!this.pending) this.schedule(NAME_RETRY_MS); // Otherwise the response to the join in flight decides.
  }

  async unregister() {
    if (this.hasEnded) throw refusal(ErrorCode.NOT_FOUND, `this registration of ${this.name} has ended`);
    await this.withTimeout(this.leave());
  }

  /** Without `onEnd`, a registration that is refused stays in the table, and gets another chance in the next session. */
  rejoinFailed(error) {
    if (this.beginWaiting(error)) this.schedule(NAME_RETRY_MS);
    else if (this.onEnd || error.temporary) super.rejoinFailed(error);
    else this.report(error);
  }

  endCallbacks() {
    return [this.onEnd];
  }
}

export class Procedures extends InterestTable {
  constructor(client) {
    super(client, "register", "unregister");
    this.calls = new Map(); // Maps the node's number for a running call to its AbortController.
  }

  async register(name, handler, options) {
    this.client._checkNotClosed();
    const previous = this.get(name);
    if (previous?.isActive || previous?.pending || previous?.isWaiting) {
      throw refusal(ErrorCode.CONFLICT, `this session has registered ${name} already`);
    }
    const registration = new Registration(this, name, handler, options);
    await registration.establish();
    return { unregister: () => registration.unregister() };
  }

  findHandler(message) {
    const { name } = message;
    if (message.lacks_call) return this.client.own.get(name); // The caller may not run a registered procedure.
    const handler = this.client.own.get(name) ?? this.get(name)?.handler;
    if (handler) return handler;
    const patterns = [...this.keys()].filter((pattern) => matches(pattern, name));
    return this.get(patterns.sort(bySpecificity)[0])?.handler;
  }

  async handleCall(message) {
    const { client } = this;
    const { seq, name } = message;
    const handler = this.findHandler(message);
    if (!handler) {
      const text = `no provider is registered for procedure ${name}`;
      client._answer(seq, refusal(ErrorCode.NO_PROVIDER, text, { temporary: true }));
      return;
    }

    const controller = new AbortController();
    this.calls.set(seq, controller);
    // The node numbers its calls from 1 in each session, so the number alone may by now be that of another call.
    const isCurrent = () => this.calls.get(seq) === controller;
    const progress = (value) => {
      if (isCurrent()) client._transmit({ kind: "reply", seq, flags: ["more"], ...bodyOf(value) });
    };
    const call = { ...incoming(message), signal: controller.signal, progress };
    let result, failure;
    try {
      result = await handler(call.value, call);
    } catch (error) {
      // A RelayError is an answer, and a cancelled handler is expected to stop with an AbortError.
      const isExpected = error instanceof RelayError || (controller.signal.aborted && error?.name === "AbortError");
      if (!isExpected) console.error(`relay: the handler of procedure ${name} failed:`, error);
      failure = errorForCaller(error, name);
    }
    if (!isCurrent()) return;
    this.calls.delete(seq);
    client._answer(seq, failure, result);
  }

  /** Aborts the calls with these numbers. All are removed first, because an abort runs the program's listeners. */
  cancel(seqs = [...this.calls.keys()]) {
    const controllers = seqs.map((seq) => this.calls.get(seq));
    for (const seq of seqs) this.calls.delete(seq);
    for (const controller of controllers) controller?.abort();
  }
}
