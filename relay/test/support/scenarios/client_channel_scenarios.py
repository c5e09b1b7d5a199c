"""Client scenarios for last values, shared subscriptions, wills and channel members. See ``client_scenarios``."""

from __future__ import annotations

from relay.client.events import Event
from relay.client.options import ClientOptions
from relay.client.protocol.connection import CannotConnect
from relay.client.protocol.effects import Changed
from relay.test.support.scenarios.client_scenarios import Check, Scenarios, Shell, first
from relay.util.ports import free_port
from relay.wire.handshake import Members

RETAINED = ("retained",)


@Scenarios.add
async def last_values(shell: Shell) -> None:
    """Last values that match a pattern arrive on subscribing or on request, and an empty one clears the value."""
    ann = await shell.connect(shell.url(), user="ann")
    bob = await shell.connect(shell.url("ws", "json"), user="bob")
    for number in range(3):
        await ann.publish(f"pos.{number}", {"lat": number}, flags=RETAINED)
    await ann.publish("pos.1", b"", flags=RETAINED)
    there = await bob.subscribe("pos.*", retained=True)
    events = [await first(there) for _ in range(2)]
    summaries = {(event.name, event.value["lat"], event.retained) for event in events}
    Check.equal(summaries, {("pos.0", 0, True), ("pos.2", 2, True)})
    await ann.publish("pos.7", "live", flags=RETAINED)
    event = await first(there)
    Check.equal((event.name, event.value, event.retained), ("pos.7", "live", False))
    for client in (ann, bob):
        values = await client.last_values("pos.*")
        Check.equal([(event.name, event.sender_user) for event in values], [(f"pos.{n}", "ann") for n in (0, 2, 7)])
        Check.equal([event.name for event in await client.last_values("pos.*", limit=1, after="pos.0")], ["pos.2"])
    Check.equal(values[0].fields["accepted_at"] > 10**12, True)


@Scenarios.add
async def groups(shell: Shell) -> None:
    """A shared subscription splits messages among its members, and a subscriber can skip its own publications."""
    ann = await shell.connect(shell.url(), user="ann")
    bob = await shell.connect(shell.url("ws", "json"), user="bob")
    both: list[Event] = []
    everything: list[Event] = []
    for client in (ann, bob):
        await client.subscribe("jobs.*", both.append, group="workers")
    await ann.subscribe("jobs.*", everything.append)
    others = await ann.subscribe("jobs.1", skip_own=True)
    for number in range(4):
        await ann.publish("jobs.1", number)
    await bob.publish("jobs.1", "last")
    Check.equal((await first(others)).value, "last")
    await bob.publish("jobs.2", "end")
    while len(both) < 6 or len(everything) < 6:
        await ann.presence("jobs.1")  # a round trip lets in-flight messages arrive
        await bob.presence("jobs.1")
    Check.equal(sorted(str(event.value) for event in both), ["0", "1", "2", "3", "end", "last"])
    Check.equal([event.value for event in everything], [0, 1, 2, 3, "last", "end"])


@Scenarios.add
async def wills(shell: Shell) -> None:
    """A will is published when the client is lost, even in a later session, but not after a clean close."""
    ann = await shell.connect(shell.url(), user="ann")
    gone = await ann.subscribe("gone")
    bob = await shell.connect(shell.url("ws"), user="bob")
    await bob.set_will("gone", "bob", delay_s=0)
    await shell.node("break_connections", "bob")
    Check.equal((await first(gone)).value, "bob")
    await bob.presence("gone")
    await shell.node("end_session", "bob")
    Check.equal((await first(gone)).value, "bob")
    await bob.presence("gone")
    await shell.node("break_connections", "bob")
    Check.equal((await first(gone)).value, "bob")
    await bob.presence("gone")
    await bob.close()
    await ann.publish("gone", "nobody")
    Check.equal((await first(gone)).value, "nobody")


@Scenarios.add
async def members(shell: Shell) -> None:
    """``members`` tracks the current members, and the differences are reported after a new session."""
    ann = await shell.connect(shell.url(), user="ann")
    room = await ann.subscribe("room", presence=True)
    bob = await shell.connect(shell.url(), user="bob")
    eve = await shell.connect(shell.url(), user="eve")
    for client in (bob, eve):
        await client.subscribe("room")
        Check.equal((await first(room)).kind, "joined")
    Check.equal([member.user for member in room.members], ["ann", "bob", "eve"])
    await shell.node("lose", "ann", "eve")
    event = await first(room)
    while event.kind != "left" or event.member.user != "eve":
        event = await first(room)
    Check.equal(sorted({member.user for member in room.members}), ["ann", "bob"])
    await bob.close()
    while event.member.user != "bob":
        event = await first(room)
    Check.equal([member.user for member in room.members], ["ann"])


@Scenarios.add
async def at_boot(shell: Shell) -> None:
    """A client that keeps retrying connects once the server starts, while others give up after one round."""
    port = free_port()
    url = f"tcp://127.0.0.1:{port}"
    await Check.raises(CannotConnect, shell.connect(url))
    rounds: list[str] = []

    async def changed(change: Changed) -> None:
        if change.state == "waiting":
            rounds.append(change.reason)
            if len(rounds) == 3:
                await shell.node("listen_at", port)

    options = ClientOptions(backoff_s_min=0.01, backoff_s_max=0.02)
    client = await shell.connect(url, keep_trying=True, options=options, on_state=changed)
    Check.equal((len(rounds) >= 3, await client.presence("a", count_only=True)), (True, Members(0)))
