"""The promises about what the players of a room learn, and what a room takes along."""

import asyncio

from relay.client import ClientOptions
from relay.test.interop.topologies.behaviour import TIMEOUT_S, assert_equal, behaviour
from relay.test.interop.topologies.endpoints import Balancer
from relay.test.interop.topologies.fleet import config_of
from relay.test.support.polling import until


class HoldingBalancer(Balancer):
    """Holds new connections back while ``is_open`` is not set."""

    def __init__(self, target):
        super().__init__(target)
        self.is_open = asyncio.Event()
        self.is_open.set()

    async def open_connection(self):
        await self.is_open.wait()
        return await super().open_connection()


@behaviour("presence and rooms")
async def room_sends_a_change_from_zero_to_false(fleet):
    player = await fleet.a.client()
    seat = await player.rooms.create("table.*", private=True)
    for winner in (0, False, [1], [True]):
        await fleet.b.api("room.call", room=seat.name, method="declare", arguments={"winner": winner})
        text = repr(winner)
        await until(lambda text=text: repr(seat.state.get("winner")) == text, f"the winner {text}", timeout_s=TIMEOUT_S)


async def miss_the_end(fleet, options):
    balancer = await HoldingBalancer(fleet.a).start()
    player = await balancer.client(options=options)
    seat = await player.rooms.create("table.*", private=True)
    opponent = await fleet.c.client()
    opponents_seat = await opponent.rooms.join(seat.name, code=seat.code)

    balancer.is_open.clear()
    balancer.cut_connections()
    await fleet.c.api("room.call", room=seat.name, method="declare", arguments={"winner": "bob", "is_final": True})
    await until(lambda: opponents_seat.reason, "the match to end", timeout_s=TIMEOUT_S)

    balancer.target = fleet.b
    balancer.is_open.set()
    await until(lambda: seat.reason, "the membership to end", timeout_s=TIMEOUT_S)
    assert_equal((seat.reason, seat.interruption, seat.state.get("winner")), ("closed", "", "bob"))


@behaviour("presence and rooms")
async def player_with_a_new_session_learns_how_the_match_ended(fleet):
    await miss_the_end(fleet, ClientOptions(resume=False))


@behaviour("presence and rooms")
async def player_who_resumes_learns_how_the_match_ended(fleet):
    await miss_the_end(fleet, ClientOptions())


async def call_room(fleet, room, method, **arguments):
    return (await fleet.a.api("room.call", room=room, method=method, arguments=arguments, retry=True)).get("result")


async def create_room_on(fleet, node):
    """Return the name of a new room on ``node``. Each room goes to the node with the fewest."""
    while True:
        room = (await fleet.a.api("room.create", room="poker.*", wait_s=600, retry=True))["room"]
        pid = await call_room(fleet, room, "show_pid")
        if pid in (node.pid, *node.child_pids()):
            return room


@behaviour("presence and rooms", "leave")
async def room_migrates_with_its_hidden_fields_or_not_at_all(fleet):
    small = await create_room_on(fleet, fleet.changed.node)
    large = await create_room_on(fleet, fleet.changed.node)
    await call_room(fleet, small, "fill_deck", size=52)
    await call_room(fleet, large, "fill_deck", size=config_of(fleet.topology).rooms.move_bytes_max)
    yield
    assert_equal(await call_room(fleet, small, "count_deck"), 52)
    await fleet.a.api("room.call", room=large, method="count_deck", retry=True, expected_status=404)
