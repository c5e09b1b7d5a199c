"""Client scenarios for channels with history. See ``client_scenarios``."""

from __future__ import annotations

from typing import Any

from relay.client.events import Event
from relay.client.options import ClientOptions
from relay.errors import Conflict
from relay.test.support.scenarios.client_scenarios import Check, Scenarios, Shell

FAST = ClientOptions(backoff_s_min=0.01)


@Scenarios.add
async def history_is_read_and_recovered(shell: Shell) -> None:
    """``last`` and ``since`` replay before live events, ``history`` reads both ways, and positions advance."""
    ann = await shell.connect(shell.url(), user="ann")
    for number in range(5):
        published = await ann.publish("lobby", number)
    assert published is not None
    Check.equal(published.offset, 5)
    bob = await shell.connect(shell.url(form="json"), user="bob")
    inbox = await bob.subscribe("lobby", last=2)
    Check.equal((inbox.recovered, [(await anext(inbox)).value for _ in range(2)]), (True, [3, 4]))
    await ann.publish("lobby", 5)
    event = await anext(inbox)
    Check.equal((event.value, event.offset, event.epoch), (5, 6, published.epoch))
    Check.equal(bob.position("lobby"), (6, published.epoch))
    await Check.raises(Conflict, _subscribe_again(bob))
    eve = await shell.connect(shell.url(), user="eve")
    later = await eve.subscribe("lobby", since=(4, published.epoch or ""))
    Check.equal((later.recovered, [(await anext(later)).value for _ in range(2)]), (True, [4, 5]))
    page = await eve.history("lobby", limit=4, backwards=True)
    Check.equal(([event.value for event in page.events], page.next, page.last), ([5, 4, 3, 2], 3, 6))
    page = await eve.history("lobby", after=2)
    Check.equal(([event.value for event in page.events], page.next), ([2, 3, 4, 5], 0))


async def _subscribe_again(client: object) -> None:
    client.subscribe("lobby", last=1)  # type: ignore[attr-defined]  # it is a Client, and this call raises


@Scenarios.add
async def a_lost_session_misses_nothing(shell: Shell) -> None:
    """After losing its session, the client receives the missed events once and in order, and is notified."""
    ann = await shell.connect(shell.url(), user="ann")
    recovered = shell.future()
    bob = await shell.connect(shell.url(), user="bob", options=FAST, on_recovered=lambda *what: recovered.succeed(what))
    inbox = await bob.subscribe("lobby")
    await ann.publish("lobby", 0)
    Check.equal((await anext(inbox)).value, 0)
    await shell.node("forget_sessions")
    for number in range(1, 30):
        await ann.publish("lobby", number, idempotency_key=str(number))
    Check.equal([(await anext(inbox)).value for _ in range(1, 30)], list(range(1, 30)))
    Check.equal(await recovered, ("lobby", True))


@Scenarios.add
async def a_position_counts_what_is_handled(shell: Shell) -> None:
    """Resuming from a saved position replays the events that were still buffered or being handled."""
    ann = await shell.connect(shell.url(), user="ann")
    began = shell.future()
    proceed = shell.future()
    finished = shell.future()
    handled: list[Any] = []
    inside: list[tuple[int, str] | None] = []

    async def handle(event: Event) -> None:
        if event.value == 2:
            began.succeed(None)
            await proceed
        handled.append(event.value)
        if event.value == 4:
            finished.succeed(None)

    bob = await shell.connect(shell.url(), user="bob")
    await bob.subscribe("lobby", handle)
    await bob.subscribe("lobby", lambda event: inside.append(bob.position("lobby")))
    for number in range(5):
        await ann.publish("lobby", number)
    await began
    place = bob.position("lobby")
    assert place is not None
    Check.equal((handled, place[0]), ([0, 1], 2))
    await bob.close()
    Check.equal(bob.position("lobby"), place)
    eve = await shell.connect(shell.url(), user="eve")
    later = await eve.subscribe("lobby", since=place)
    seen = []
    async for event in later:
        seen.append(event.value)
        Check.equal(eve.position("lobby"), (event.offset - 1, place[1]))  # type: ignore[operator]  # the offset is set
        if len(seen) == 3:
            break
    Check.equal(seen, [2, 3, 4])
    Check.equal(next(position[0] for position in inside if position is not None), 0)
    proceed.succeed(None)
    await finished
    Check.equal(bob.position("lobby"), (5, place[1]))
