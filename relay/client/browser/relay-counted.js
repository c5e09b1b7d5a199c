// Exactly-once, in-order delivery for relay-direct.js, over paths that can fail at any time. Frames are numbered
// independently of the path and buffered until they are acknowledged. This module does no I/O.
//
//   line = NUMBER " " RECEIVED " " TEXT        a frame, with the count of frames received
//        | "0 " RECEIVED                       a bare acknowledgement
//
// See docs/reference/service-protocols.md.

import { RequestError } from "./relay-form.js";

const LINE = /^(\d{1,15}) (\d{1,15})(?: ([^]*))?$/;

/**
 * Numbers, acknowledges and reorders frames. `write(line)` sends on the current path, and `deliver(text)` receives
 * frames in order. `framesMax` limits the frames in flight and those buffered after a gap.
 */
export class Counted {
  constructor({ write, deliver, framesMax = 4096 }) {
    this.write = write;
    this.deliver = deliver;
    this.framesMax = framesMax;
    this.sent = 0;
    this.received = 0;
    this.reported = 0; // The last `received` count that was acknowledged.
    this.kept = []; // Unacknowledged frames: {number, text, resolve}.
    this.early = new Map(); // number -> text, for frames that arrived after a gap.
  }

  /** Sends a frame, and resolves when it is acknowledged. */
  send(text) {
    if (this.kept.length >= this.framesMax) {
      return Promise.reject(new RequestError(`${this.framesMax} frames are already in flight (framesMax)`, 41, true, "not_done"));
    }
    return new Promise((resolve, reject) => {
      const frame = { number: ++this.sent, text, resolve, reject };
      this.kept.push(frame);
      this._write(frame);
    });
  }

  /** Processes an incoming line. Throws a `RelayError` if it is invalid. */
  take(line) {
    const found = LINE.exec(line);
    const [number, received] = found ? [Number(found[1]), Number(found[2])] : [NaN, NaN];
    if (!found || received > this.sent || number > this.received + this.framesMax || (number > 0 && found[3] === undefined)) {
      throw new RequestError("malformed conversation record", 10, false, "unknown");
    }
    while (this.kept.length && this.kept[0].number <= received) this.kept.shift().resolve();
    if (number <= this.received) {
      if (number > 0) this.reported = -1; // A duplicate suggests that our acknowledgement was lost.
      return;
    }
    this.early.set(number, found[3]);
    while (this.early.has(this.received + 1)) {
      const text = this.early.get(++this.received);
      this.early.delete(this.received);
      this.deliver(text);
    }
  }

  /** Sends an acknowledgement if there is anything new to acknowledge. */
  report() {
    if (this.reported === this.received) return;
    this.reported = this.received;
    this.write(`0 ${this.received}`);
  }

  /** Retransmits every unacknowledged frame after a path change. */
  again() {
    if (this.received > 0) this.reported = -1;
    for (const frame of this.kept) this._write(frame);
    this.report();
  }

  /** Rejects all unacknowledged frames because the conversation has ended. */
  fail(error) {
    for (const { reject } of this.kept.splice(0)) reject(error);
  }

  _write({ number, text }) {
    this.reported = this.received;
    this.write(`${number} ${this.received} ${text}`);
  }
}
