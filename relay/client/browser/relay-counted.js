// One conversation over two ways that come and go: frames are numbered above them, kept until the other side has them,
// and handed on once and in order, whichever way they took. A part of relay-direct.js; without I/O.
//
//   line = NUMBER " " RECEIVED " " TEXT        a frame, and how many of the other side's have arrived
//        | "0 " RECEIVED                       only that
//
// Source: docs/nat.md, "Frames of a call".

import { RelayError } from "./relay-form.js";

const LINE = /^(\d{1,15}) (\d{1,15})(?: ([^]*))?$/;

/** `write(line)` sends by the way that is there now; `deliver(text)` takes what arrives. `framesMax`: frames under way,
 * and ahead of a missing one. */
export class Counted {
  constructor({ write, deliver, framesMax = 4096 }) {
    this.write = write;
    this.deliver = deliver;
    this.framesMax = framesMax;
    this.sent = 0;
    this.received = 0;
    this.reported = 0; // of `received`, what the other side was told
    this.kept = []; // {number, text, resolve}: the other side may not have them
    this.early = new Map(); // number -> text: something before them is missing
  }

  /** Sends a frame; resolves when the other side has it. */
  send(text) {
    if (this.kept.length >= this.framesMax) {
      return Promise.reject(new RelayError(`${this.framesMax} frames are under way (framesMax)`, 41, true, "not_done"));
    }
    return new Promise((resolve, reject) => {
      const frame = { number: ++this.sent, text, resolve, reject };
      this.kept.push(frame);
      this._write(frame);
    });
  }

  /** Takes a line. Throws a `RelayError` for what the other side cannot have sent. */
  take(line) {
    const found = LINE.exec(line);
    const [number, received] = found ? [Number(found[1]), Number(found[2])] : [NaN, NaN];
    if (!found || received > this.sent || number > this.received + this.framesMax || (number > 0 && found[3] === undefined)) {
      throw new RelayError("a line of the direct path is damaged", 10, false, "unknown");
    }
    while (this.kept.length && this.kept[0].number <= received) this.kept.shift().resolve();
    if (number <= this.received) {
      if (number > 0) this.reported = -1; // it comes again: the report may have been lost
      return;
    }
    this.early.set(number, found[3]);
    while (this.early.has(this.received + 1)) {
      const text = this.early.get(++this.received);
      this.early.delete(this.received);
      this.deliver(text);
    }
  }

  /** Tells the other side what has arrived, unless it knows. */
  report() {
    if (this.reported === this.received) return;
    this.reported = this.received;
    this.write(`0 ${this.received}`);
  }

  /** Another way is used from now on: what may have been lost on the last one goes again. */
  again() {
    if (this.received > 0) this.reported = -1;
    for (const frame of this.kept) this._write(frame);
    this.report();
  }

  /** Nothing will arrive any more. */
  fail(error) {
    for (const { reject } of this.kept.splice(0)) reject(error);
  }

  _write({ number, text }) {
    this.reported = this.received;
    this.write(`${number} ${this.received} ${text}`);
  }
}
