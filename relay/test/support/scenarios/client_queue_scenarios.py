"""Client scenarios for queues. See ``client_scenarios``."""

from __future__ import annotations

import time
from functools import partial
from typing import Any

from relay.client.queues import INBOX, Delivery
from relay.errors import BadBody, ConfigError, Conflict, Denied, NotFound, Unsupported
from relay.test.support.scenarios.client_scenarios import Check, Scenarios, Shell, watched


async def later(client: Any, delay_s: float) -> None:
    """Wait until the server's clock has advanced by ``delay_s``, using a delayed message."""
    queue = f"later.{time.monotonic_ns()}"
    await client.enqueue(queue, deliver_at=int((time.time() + delay_s) * 1000))
    async with client.consume(queue) as consumption:
        await (await anext(consumption)).ack()


async def until_empty(client: Any, queue: str) -> dict[str, Any]:
    """Poll until ``queue`` has no waiting messages, and return its final statistics."""
    while True:
        info: dict[str, Any] = await client.queue(queue, "info")
        if not info["waiting"]:
            return info


@Scenarios.add
async def work_queue(shell: Shell) -> None:
    """Two workers, one synchronous and one async, share a queue, and finished jobs are removed."""
    producer = await shell.connect(shell.url("ws", "json"), user="ann")
    ann = await shell.connect(shell.url())
    bob = await shell.connect(shell.url("tcp", "json"))
    handled: list[tuple[str, Any, str, int]] = []
    all_done = shell.future()

    def note(who: str, delivery: Delivery) -> None:
        handled.append((who, delivery.value, delivery.name, delivery.deliveries))
        if len(handled) == 20:
            all_done.succeed(None)

    async def slowly(delivery: Delivery) -> None:
        note("bob", delivery)

    await ann.consume("quick.jobs", lambda delivery: note("ann", delivery), credits=2)
    await bob.consume("quick.jobs", slowly, credits=2)
    offsets = [(await producer.enqueue("quick.jobs", {"n": n}, name=f"job.{n % 2}")).offset for n in range(20)]
    Check.equal(offsets, list(range(1, 21)))
    await all_done
    Check.equal(sorted(value["n"] for _, value, _, _ in handled), list(range(20)))
    Check.equal({name for _, _, name, _ in handled}, {"job.0", "job.1"})
    Check.equal({who for who, _, _, _ in handled}, {"ann", "bob"})
    await until_empty(producer, "quick.jobs")


@Scenarios.add
async def failing_handlers(shell: Shell) -> None:
    """A failed job is redelivered, then dead-lettered with its reason, and can be requeued."""
    client = await shell.connect(shell.url(), user="ann")
    seen: list[int] = []
    healed = shell.future()
    gone = shell.future()

    async def fail(delivery: Delivery) -> None:
        seen.append(delivery.deliveries)
        if delivery.name == "never" and len(seen) < 3:
            raise ValueError("no way")
        (gone if delivery.name == "never" else healed).succeed(None)

    def once(delivery: Delivery) -> None:
        if delivery.deliveries == 1:
            raise ValueError("not yet")
        healed.succeed(None)

    letters = await client.subscribe("dead.letters")
    async with client.consume("quick.one", once):
        await client.enqueue("quick.one", "x")
        await healed
        await until_empty(client, "quick.one")
    async with client.consume("quick.two", fail):
        await client.enqueue("quick.two", "y", name="never", metadata={"k": "v"})
        letter = await anext(letters)
        Check.equal((letter.value, letter.metadata["dead.name"], letter.metadata["k"]), ("y", "never", "v"))
        Check.equal(letter.metadata["dead.reason"], "ValueError: no way, delivery 2")
        dead = await client.queue("quick.two", "dead")
        Check.equal([(message["offset"], message["deliveries"]) for message in dead["messages"]], [(1, 2)])
        Check.equal(await client.queue("quick.two", "requeue", offsets=[1]), {"requeued": 1})
        await gone
        Check.equal(seen, [1, 2, 1])
        await until_empty(client, "quick.two")


@Scenarios.add
async def by_hand(shell: Shell) -> None:
    """Deliveries from an iterator can be settled by a context manager, acknowledged, rejected or given up."""
    client = await shell.connect(shell.url())
    consumption = await client.consume("quick.hand", credits=1)
    for value in "abc":
        await client.enqueue("quick.hand", value)
    async with await anext(consumption) as delivery:
        Check.equal((delivery.value, delivery.queue, delivery.offset), ("a", "quick.hand", 1))
    try:
        async with await anext(consumption) as delivery:
            Check.equal((delivery.value, delivery.deliveries), ("b", 1))
            raise KeyError("later")
    except KeyError:
        pass
    delivery = await anext(consumption)
    if delivery.value == "c":  # the backoff is short, but not zero
        await delivery.ack()
        delivery = await anext(consumption)
    Check.equal((delivery.value, delivery.deliveries), ("b", 2))
    await delivery.nack(dead=True, reason="enough")
    await Check.raises(ConfigError, delivery.ack())
    if (await client.queue("quick.hand", "info"))["waiting"]:
        await (await anext(consumption)).ack()
    Check.equal((await client.queue("quick.hand", "dead"))["messages"][0]["reason"], "enough")
    Check.equal(await client.queue("quick.hand", "purge"), {"removed": 0})
    Check.equal(await client.queue("quick.hand", "remove"), {"removed": 1})
    await consumption.stop()
    Check.equal([delivery.value async for delivery in consumption], [])


@Scenarios.add
async def inboxes(shell: Shell) -> None:
    """A level 1 push to an offline user goes to their inbox, and a repeated key is stored once."""
    ann = await shell.connect(shell.url(), user="ann")
    receipt = await ann.push("news", "one", user="bob", level=1)
    Check.equal((receipt.addressed, receipt.offset), (0, 1))
    for _ in range(2):
        receipt = await ann.push("news", "two", user="bob", level=2, idempotency_key="k")
        Check.equal(receipt.offset, 2)
    Check.equal(receipt.repeated, True)
    await Check.raises(Conflict, ann.push("news", "three", user="bob", level=2, idempotency_key="k"))
    stored = [await ann.enqueue("quick.key", {"n": 1}, idempotency_key="k") for _ in range(2)]
    Check.equal([(receipt.offset, receipt.repeated) for receipt in stored], [(1, False), (1, True)])
    published = [await ann.publish("lobby", {"n": 1}, idempotency_key="k") for _ in range(2)]
    Check.equal([receipt is not None and receipt.repeated for receipt in published], [False, True])
    await Check.raises(BadBody, ann.push("news", "two", user="bob", level=2))
    await Check.raises(Unsupported, ann.push("news", "two", session="s", level=1))
    bob = await shell.connect(shell.url("ws", "json"), user="bob")
    inbox = await bob.consume(INBOX, ack="explicit")
    for value in ("one", "two"):
        delivery = await anext(inbox)
        Check.equal(
            (delivery.value, delivery.name, delivery.sender_user, delivery.queue), (value, "news", "ann", INBOX)
        )
        await delivery.ack()
    Check.equal((await bob.queue(INBOX, "info"))["waiting"], 0)
    nobody = await shell.connect(shell.url())
    await Check.raises(Denied, nobody.consume(INBOX).confirmed())
    limited = await shell.connect(shell.url(), user="limited")
    ended: list[object] = []
    await Check.raises(Denied, limited.consume("quick.x", on_end=ended.append).confirmed())
    Check.equal(len(ended), 1)
    await Check.raises(Denied, limited.enqueue("quick.x"))
    await Check.raises(Denied, limited.queue("quick.x", "info"))


@Scenarios.add
async def queues_and_lost_connections(shell: Shell) -> None:
    """A resumed session keeps its deliveries without repeating them, while a new session receives them again."""
    states: list[Any] = []
    resumed = shell.future()
    client = await shell.connect(shell.url(), user="ann", on_state=watched(states, resumed))
    other = await shell.connect(shell.url(), user="bob")
    consumption = await client.consume("quick.lost", credits=2)
    await other.enqueue("quick.lost", "a")
    held = await anext(consumption)
    await shell.node("break_connections", "ann")
    await resumed
    Check.equal(states[-1].resumed, True)
    await held.ack()
    await other.enqueue("quick.lost", "b")
    held = await anext(consumption)
    Check.equal((held.value, held.deliveries), ("b", 1))
    await shell.node("forget_sessions")
    again = await anext(consumption)
    Check.equal((again.value, again.deliveries, again.offset), ("b", 2, held.offset))
    await Check.raises(NotFound, held.ack())
    await again.ack()
    await until_empty(client, "quick.lost")


@Scenarios.add
async def closing_with_deliveries(shell: Shell) -> None:
    """A closing client finishes its running handlers, and returns the deliveries that no iterator has taken."""
    client = await shell.connect(shell.url(), user="ann")
    other = await shell.connect(shell.url(), user="bob")
    began = shell.future()
    proceed = shell.future()

    async def handle(delivery: Delivery) -> None:
        began.succeed(None)
        await proceed

    await client.consume("quick.closing", handle)
    await other.enqueue("quick.closing", "a")
    await began
    taken = await other.consume("quick.left", credits=3)
    for value in "abc":
        await other.enqueue("quick.left", value)
    Check.equal((await anext(taken)).value, "a")
    await taken.stop()
    while (await other.queue("quick.left", "info"))["leased"] != 1:
        pass
    closing = client.close()
    proceed.succeed(None)
    await closing
    await until_empty(other, "quick.closing")


LEASE_S = 0.5


def _note(offsets: list[int], delivery: Delivery) -> None:
    offsets.append(delivery.offset)


@Scenarios.add
async def a_long_job_is_begun_once(shell: Shell) -> None:
    """A job that outlasts its lease never runs twice concurrently."""
    other = await shell.connect(shell.url())
    client = await shell.connect(shell.url())
    queue = "patient.long"
    begun: list[int] = []
    stolen: list[int] = []

    async def work(delivery: Delivery) -> None:
        begun.append(delivery.deliveries)
        await later(other, 2.5 * LEASE_S)

    await client.consume(queue, work, lease_s=LEASE_S)
    await client.enqueue(queue, "job")
    while not begun:
        await client.queue(queue, "info")
    await other.consume(queue, partial(_note, stolen))
    await until_empty(client, queue)
    Check.equal((begun, stolen), ([1], []))


@Scenarios.add
async def what_waits_in_an_iterator_is_kept(shell: Shell) -> None:
    """Deliveries buffered in an iterator keep their leases, even though together they take longer than one lease."""
    client = await shell.connect(shell.url())
    other = await shell.connect(shell.url())
    for number in range(6):
        await client.enqueue("patient.row", number)
    seen = []
    stolen: list[int] = []
    async for delivery in client.consume("patient.row", credits=6, lease_s=LEASE_S):
        seen.append((delivery.value, delivery.deliveries))
        if len(seen) == 1:
            await other.consume("patient.row", partial(_note, stolen))
        if delivery.value % 2:
            await later(other, LEASE_S * 0.5)
            await delivery.ack()
        else:
            async with delivery:
                await later(other, LEASE_S * 0.5)
        if delivery.value == 5:
            break
    Check.equal((seen, stolen), ([(number, 1) for number in range(6)], []))
    await until_empty(client, "patient.row")


@Scenarios.add
async def a_lost_session_begins_nothing_again(shell: Shell) -> None:
    """A job that is redelivered after a lost session does not run again, either concurrently or after it finishes."""
    client = await shell.connect(shell.url(), user="ann")
    other = await shell.connect(shell.url())
    began = shell.future()
    proceed = shell.future()
    begun: list[Any] = []

    async def work(delivery: Delivery) -> None:
        begun.append(delivery.value)
        if len(begun) == 2:
            began.succeed(None)
            await proceed

    await client.consume("patient.lost", work)
    for value in "ab":
        await other.enqueue("patient.lost", value)
    await began
    await shell.node("forget_sessions")
    while (await other.queue("patient.lost", "info"))["leased"] != 1:
        pass
    proceed.succeed(None)
    await until_empty(other, "patient.lost")
    Check.equal(begun, ["a", "b"])


@Scenarios.add
async def slow_plain_handlers(shell: Shell) -> None:
    """The event loop runs between blocking handlers, so each job is acknowledged as soon as it finishes."""
    client = await shell.connect(shell.url())
    other = await shell.connect(shell.url())
    jobs = 10
    for number in range(jobs):
        await client.enqueue("patient.plain", number)
    handled: list[tuple[int, int]] = []
    over = shell.future()

    def work(delivery: Delivery) -> None:
        handled.append((delivery.value, delivery.deliveries))
        time.sleep(0.06)  # simulates an application that blocks
        if delivery.value == jobs - 1:
            over.succeed(None)

    await client.consume("patient.plain", work, credits=jobs)
    left: list[int] = []
    while not left or left[-1]:
        left.append((await other.queue("patient.plain", "info"))["waiting"])
    await over
    Check.equal(any(0 < count < jobs for count in left), True)
    Check.equal(handled, [(number, 1) for number in range(jobs)])


@Scenarios.add
async def changing_credits(shell: Shell) -> None:
    """Credits can be raised, even before the consumer is confirmed, and lowered."""
    client = await shell.connect(shell.url())
    for number in range(6):
        await client.enqueue("resized", number)

    consumption = client.consume("resized", credits=1)
    consumption.set_credits(3)
    deliveries = [await anext(consumption) for _ in range(3)]
    Check.equal((await client.queue("resized", "info"))["leased"], 3)

    consumption.set_credits(1)
    for delivery in deliveries:
        await delivery.ack()
    Check.equal((await anext(consumption)).value, 3)
    Check.equal((await client.queue("resized", "info"))["leased"], 1)

    async def set_no_credits() -> None:
        consumption.set_credits(0)

    await Check.raises(BadBody, set_no_credits())
