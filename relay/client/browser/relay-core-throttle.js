// Applies a listener's `maxRate` in the client, when the node sends more events for the sake of other listeners.

const BURST_MS = 100; // As on the node, this many milliseconds' worth of events may come at once.
const DELAYED_MAX = 1000;

/** Drops the events over a rate. With `latest`, it delays the newest of each channel and conflation key instead. */
export class Throttle {
  /** `deliver(message)` receives a delayed event when its turn has come. */
  constructor({ maxRate, latest }, deliver) {
    this.intervalMs = 1000 / maxRate;
    this.latest = latest;
    this.deliver = deliver;
    this.nextAt = -Infinity;
    this.delayed = new Map();
    this.timer = undefined;
  }

  /** Returns whether to deliver an event now. */
  accepts(message) {
    if (!this.delayed.size && performance.now() >= this.nextAt - BURST_MS) {
      this.takeTurn();
      return true;
    }
    if (!this.latest) return false;
    if (!this.delayed.size) this.awaitTurn();
    this.delayed.set(JSON.stringify([message.name, message.conflation_key]), message);
    if (this.delayed.size > DELAYED_MAX) this.takeOldest();
    return false;
  }

  stop() {
    clearTimeout(this.timer);
    this.delayed.clear();
  }

  takeTurn() {
    this.nextAt = Math.max(this.nextAt, performance.now()) + this.intervalMs;
  }

  takeOldest() {
    const [[key, message]] = this.delayed;
    this.delayed.delete(key);
    return message;
  }

  awaitTurn() {
    this.timer = setTimeout(() => {
      this.takeTurn();
      const message = this.takeOldest();
      if (this.delayed.size) this.awaitTurn();
      this.deliver(message);
    }, this.nextAt - performance.now());
  }
}
