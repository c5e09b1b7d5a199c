// A WebSocket without a network, for tests of what a client does by itself.

/** Welcomes the client, and confirms its subscriptions. Only the channel `complete` has all its events. */
export class FakeSocket {
  constructor() {
    queueMicrotask(() => this.onopen());
  }

  send(text) {
    const { kind, seq, name, body } = JSON.parse(text);
    if (kind === "hello") this.receive({ kind: "welcome", body: { session: "s", node: "n", realm: "default" } });
    if (kind === "subscribe") {
      const recovered = body?.since && name === "complete";
      this.receive({ kind: "reply", seq, body: { offset: 0, epoch: "e", recovered } });
      if (name === "$outbox") this.receive({ kind: "event", name, body: { all: false, channels: [] } });
    }
  }

  receive(message) {
    queueMicrotask(() => this.onmessage({ data: JSON.stringify(message) }));
  }

  close() {}
}
