// Compiled with `tsc --strict` against the packed client. Each expected error shows that a type is not `any`.

import NodeSocket from "ws";
import { connect, type ClientEvents } from "relay-messaging";
import type { Direct } from "relay-messaging/direct";
import { sendFile } from "relay-messaging/files";
import { live } from "relay-messaging/live";
import { Queues, type ConsumeOptions, type Delivery, type EnqueueOptions } from "relay-messaging/queues";
import { useHistory, useJob, useLastValues, useLive, useRelay } from "relay-messaging/react";
import { Rooms } from "relay-messaging/rooms";
import { lastValuesView } from "relay-messaging/views";

interface Line { text: string }

const relay = await connect({ url: "ws://127.0.0.1:8080/ws", WebSocket: NodeSocket });
await connect(["ws://one/ws", "ws://two/ws"], { WebSocket });

const onGap = (event: CustomEvent<ClientEvents["gap"]>) => event.detail.frames.toFixed();
relay.addEventListener("gap", onGap);
relay.removeEventListener("gap", onGap);
relay.addEventListener("recovered", ({ detail }) => detail.channel.length);
// @ts-expect-error
relay.addEventListener("recovered", ({ detail }) => detail.frames);

await relay.subscribe<Line>("chat", ({ value, offset, epoch, time }) => [value.text, offset, epoch, time]);
// @ts-expect-error
await relay.subscribe<Line>("chat", ({ value }) => value.missing);
await relay.publish<Line>("chat", { text: "" }, { ttlMs: 1, idempotencyKey: "a", ordering_key: "b" });
// @ts-expect-error
await relay.publish<Line>("chat", { text: 1 });
// @ts-expect-error
(await relay.call<number>("add", [1, 2])).length;
new Date((await relay.history<Line>("chat")).events[0].time);
// @ts-expect-error
useHistory<Line>("chat").events[0].value.missing;
// @ts-expect-error
useJob<number, Line>("handle").result?.missing;

const loadLine = async ({ signal }: { signal: AbortSignal }): Promise<Line> => (await fetch("/line", { signal })).json();
live(relay, ["one", "two"], loadLine).subscribe(({ value, status }) => status === "loading" || value.text.length);
// @ts-expect-error
live(relay, "chat", loadLine).get().value.text;
// @ts-expect-error
live(relay, "chat", loadLine).get().value?.missing;
useLive("chat", loadLine, [1], { token: (channel) => channel }).value?.text.length;
// @ts-expect-error
useLive("chat", loadLine).value?.missing;

const lines = await lastValuesView<Line>(relay, "chat.*", (view, channels) => view.get(channels[0])?.value.text);
for (const [channel, { value }] of lines) console.log(channel.length, value.text, lines.isCurrent, lines.error?.code);
// @ts-expect-error
lines.delete("chat.1");
// @ts-expect-error
lines.get("chat.1")?.value.missing;
useLastValues<Line>("chat.*", { token: (pattern) => pattern }).values.get("chat.1")?.value.text.length;
// @ts-expect-error
useLastValues<Line>("chat.*").values.get("chat.1")?.value.missing;

interface Paths {
  "/call/say": {
    post: {
      requestBody: { content: { "application/json": Line } };
      responses: { 200: { content: { "application/json": { body: number } } } };
    };
  };
}
(await useRelay<Paths>().call("say", { text: "" })).toFixed();
// @ts-expect-error
await useRelay<Paths>().call("sya", { text: "" });
// @ts-expect-error
await useRelay<Paths>().call("say", { text: 1 });
await useRelay().call("anything");
const useMockRelay: typeof useRelay = () => relay;

const queues = new Queues(relay);
await queues.enqueue("jobs", 1, { deliverAt: new Date() });
// @ts-expect-error
await queues.consume<Line>("jobs", ({ value }) => value.missing);
// @ts-expect-error
(await new Rooms(relay).join<Line>("arena")).state.missing;
await sendFile(relay, new File([], "empty"), "bob");

const direct: Direct = await relay.direct("bob");
direct.addEventListener("track", ({ track, streams }) => [track.kind, streams.length]);
direct.addEventListener("closed", ({ detail }) => detail.reason.length);

const { handle } = await queues.enqueue("jobs", 1, { track: true });
// @ts-expect-error
handle.missing;

// A subclass need not know about tracking.
class TenantQueues extends Queues {
  enqueue<T>(queue: string, value?: T, options?: EnqueueOptions) {
    return super.enqueue(`tenant.${queue}`, value, options);
  }

  consume<T>(queue: string, handler: (delivery: Delivery<T>) => void | Promise<void>, options?: ConsumeOptions) {
    return super.consume(`tenant.${queue}`, handler, options);
  }
}
new TenantQueues(relay);
