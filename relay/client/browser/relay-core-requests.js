// The client's requests that await a response, and what becomes of each when its session ends.

import { ErrorCode, SessionLost, refusal } from "./relay-core-errors.js";
import { RequestError, errorOf, isTold, staleOf, valueOf } from "./relay-form.js";

export const TIMER_MS_MAX = 2 ** 31 - 1; // Timers with a longer delay fire immediately.
const GRACE_MS = 1000; // The node enforces a call's deadline itself, and its error says more than ours.

/** The kinds of frame that refer to a delivery. In another session, they would affect another attempt at the job. */
const DELIVERY_KINDS = new Set(["ack", "nack", "renew"]);

/** Returns whether a request is a publication or a job that its idempotency key makes safe to send again. */
function isIdempotent({ kind, queue, level, idempotency_key: key }) {
  const isJob = kind === "push" && Boolean(queue) && level === 2;
  return Boolean(key) && (kind === "publish" || isJob);
}

/** Calls `onTimeout(error)` when a response is overdue, and returns the timer. */
export function startTimeout(timeoutMs, onTimeout) {
  if (timeoutMs === Infinity) return undefined;
  const expire = () => onTimeout(new RequestError("no answer in time", ErrorCode.DEADLINE, true, "unknown"));
  return setTimeout(expire, Math.min(timeoutMs + GRACE_MS, TIMER_MS_MAX));
}

/** Maps numbers to requests, oldest first. The numbering continues across sessions. */
export class Requests extends Map {
  constructor(client) {
    super();
    this.client = client;
    this.seq = 0;
  }

  /**
   * Sends a request, and resolves with its reply. Besides those of `Client.call`, the options are:
   *
   * - `onMore(reply)`, `onReply(reply)` and `onError(error)`. Unlike the promise's callbacks, they run before the next
   *   frame is handled.
   * - `survives()`, which decides whether the request moves to a new session.
   * - `isForced`, which exempts it from `pendingMax` and `keptMax`. The caller must bound such requests.
   */
  send(message, { timeoutMs = this.client.options.requestTimeoutMs, isForced, ...options } = {}) {
    return new Promise((resolve, reject) => {
      const { client } = this;
      client._checkNotClosed();
      if (options.signal?.aborted) throw refusal(ErrorCode.CANCELLED, "cancelled");
      if (!isForced && this.size >= client.options.pendingMax) {
        const text = "too many requests are waiting for responses (pendingMax)";
        throw refusal(ErrorCode.LIMIT, text, { temporary: true });
      }

      const seq = this.nextSeq();
      const frame = client._transmit({ ...client.options.trace?.(), ...message, seq }, isForced);
      const cancel = (error) => {
        if (message.kind === "pull") client._transmit({ kind: "cancel", seq }, true);
        this.fail(seq, error);
      };
      const timer = startTimeout(timeoutMs, cancel);
      const onAbort = () => cancel(new RequestError("cancelled", ErrorCode.CANCELLED, false, "unknown"));
      options.signal?.addEventListener("abort", onAbort);
      this.set(seq, { frame, resolve, reject, timer, onAbort, isRepeatable: isIdempotent(message), ...options });
    });
  }

  nextSeq() {
    do this.seq = (this.seq % 0xffffffff) + 1;
    while (this.has(this.seq));
    return this.seq;
  }

  handleReply(message) {
    const request = this.get(message.seq);
    if (!request) return;
    if (!message.flags?.includes("more")) {
      this.remove(message.seq).resolve(message);
      request.onReply?.(message);
    } else if (request.onMore) {
      request.onMore(message);
    } else {
      request.onProgress?.(valueOf(message));
    }
  }

  handleError(message) {
    if (message.seq) this.fail(message.seq, errorOf(message));
    else this.client._complain(message, errorOf(message));
  }

  remove(seq) {
    const request = this.get(seq);
    this.delete(seq);
    clearTimeout(request.timer);
    request.signal?.removeEventListener("abort", request.onAbort);
    return request;
  }

  fail(seq, error) {
    if (!this.has(seq)) return;
    const request = this.remove(seq);
    this.client._sender.withdraw(request.frame);
    request.reject(error);
    request.onError?.(error);
  }

  /** Fails a request with a copy of an error, whose outcome says whether any node may have received the request. */
  abort(seq, { message, code, temporary }) {
    if (!this.has(seq)) return;
    const { frame, wasSent } = this.get(seq);
    this.fail(seq, new RequestError(message, code, temporary, frame.sent || wasSent ? "unknown" : "not_done"));
  }

  /**
   * Fails the requests that end with their session, and returns the frames for the new one in their original order.
   * `unsent` lists the frames that no node has received.
   */
  carryOver(unsent) {
    const repeated = [];
    for (const [seq, request] of this) {
      const { frame } = request;
      const survives = request.survives?.() ?? (!frame.sent || request.isRepeatable);
      if (!survives) {
        this.fail(seq, new SessionLost());
      } else if (DELIVERY_KINDS.has(frame.message.kind)) {
        this.fail(seq, refusal(ErrorCode.NOT_FOUND, "the session that received this message has ended"));
      } else if (frame.sent) {
        request.wasSent = true;
        frame.sent = false;
        repeated.push(frame);
      }
    }

    // This leaves out answers and cancellations, whose numbers mean nothing in the new session.
    const stale = staleOf(unsent, performance.now());
    const isWanted = (frame) => (isTold(frame) ? !stale.has(frame) : this.get(frame.message.seq)?.frame === frame);
    return [...repeated, ...unsent.filter(isWanted)];
  }
}
