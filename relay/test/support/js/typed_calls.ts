// A correct page for the plugin in samples/typed_shop.py. Its types are generated into procedures.d.ts.

import { Client, connect, type TypedClient } from "relay-messaging";
import { Queues } from "relay-messaging/queues";
import type { paths } from "./procedures.js";

/** Compiles only if the two types are the same, which `any` is not. */
type Same<A, B> = (<T>() => T extends A ? 1 : 2) extends <T>() => T extends B ? 1 : 2 ? true : false;
const is = <Expected>() => <Actual>(_: Actual, same: Same<Actual, Expected>) => same;

const relay = await connect<paths>("ws://localhost:8080/ws");

const receipt = await relay.call("shop.place", { itemName: "tea" }, { timeoutMs: 500 });
is<number>()(receipt.cents, true);
is<number>()(receipt.order.count, true);
is<string>()(await relay.call("shop.greet", { name: "Ann" }), true);
is<string>()(await relay.pull("old.hello", { name: "Ann", loud: true }), true);
is<string>()(await relay.call("shop.motto"), true);
is<number[]>()(await relay.call("shop.page"), true);
is<number[]>()(await relay.call("shop.page", 5), true);
is<null>()(await relay.call("shop.deliver", { to: { city: "Oslo" }, size: "small", on: "2030-01-31", at: [1, 2] }), true);
is<unknown>()((await relay.call("shop.cancel", { number: 7 })).cancelled, true);
is<Uint8Array | undefined>()(await relay.call("shop.reverse", new Uint8Array(2)), true);
is<undefined>()(await relay.call("shop.watch", "tea", { onProgress: console.log }), true);
(await relay.call("shop.untyped", { any: "thing" })).whatever();

// A typed client is still a client.
new Queues(relay);
const untyped: Client = relay;
is<number>()(await untyped.call<number>("provided.by.a.client", [1, 2]), true);
await (new Client() as TypedClient<paths>).call("shop.motto", undefined, { timeoutMs: 500 });

// Programs without the type parameter are not affected.
class Logging extends Client {
  override call<Result>(name: string, value?: unknown): Promise<Result> {
    return super.call<Result>(name, value);
  }
}
const plain = await connect();
const standIn: Pick<Client, "call"> = { call: async () => JSON.parse("1") };
for (const client of [plain, new Logging(), standIn]) (await client.call("any.name", 1)).whatever();
is<string>()("" as Parameters<Client["call"]>[0], true);
is<Client>()(plain as Awaited<ReturnType<typeof connect>>, true);
const later: Promise<Client> = connect("ws://localhost:8080/ws");
is<Client[]>()(await Promise.all(["a", "b"].map((url) => connect(url))), true);
await later;
