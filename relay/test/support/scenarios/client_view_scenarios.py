"""Client scenarios for views of last values. See ``client_scenarios``."""

from relay.client.options import ClientOptions
from relay.client.runtime import sleep
from relay.errors import Denied, Expired
from relay.test.support.polling import until
from relay.test.support.scenarios.client_scenarios import Check, Scenarios
from relay.wire import kinds

RETAINED = ("retained",)
QUICK = ClientOptions(backoff_s_min=0.01, backoff_s_max=0.05)


class Changes(list):
    """An ``on_change`` that records the sorted channels of each call, and whether the view was current."""

    def __call__(self, view, channels):
        self.append((sorted(channels), view.is_current))


def values_of(view):
    return {name: event.value for name, event in view.items()}


async def wait_until(client, condition):
    await until(condition, sleep=lambda seconds: sleep(client._driver.runtime, seconds))


@Scenarios.add
async def view_follows_changes(shell):
    """A view has all values at once, and then applies replacements, removals and expiry."""
    ann = await shell.connect(shell.url())
    bob = await shell.connect(shell.url("ws", "json"))
    for name in "ab":
        await ann.publish(f"pos.{name}", 1, flags=RETAINED)
    changes = Changes()
    async with await bob.last_values_view("pos.*", changes) as view:
        Check.equal((values_of(view), view.stale_reason), ({"pos.a": 1, "pos.b": 1}, ""))
        await ann.publish("pos.a", 2, flags=RETAINED)
        await wait_until(bob, lambda: view["pos.a"].value == 2)
        for name in view:
            await ann.publish(name, 3, flags=RETAINED, ttl_ms=1)
            await wait_until(bob, lambda name=name: name not in view)

    Check.equal(changes[:2], [(["pos.a", "pos.b"], True), (["pos.a"], True)])
    Check.equal((changes[-1], view.is_current, view.error), ((["pos.b"], True), False, None))


@Scenarios.add
async def view_survives_a_lost_session(shell):
    """It says that it is not current, keeps its values, and then reports only the differences."""
    ann = await shell.connect(shell.url(), user="ann")
    bob = await shell.connect(shell.url("proxied"), user="bob", options=QUICK)
    for name in ("kept", "replaced", "removed"):
        await ann.publish(f"pos.{name}", 1, flags=RETAINED)
    changes = Changes()
    view = await bob.last_values_view("pos.*", changes)

    await shell.node("swallow")
    await ann.publish("pos.replaced", 2, flags=RETAINED)
    await ann.publish("pos.removed", b"", flags=RETAINED)
    await shell.node("end_session", "bob")
    await shell.node("break_off")
    await wait_until(bob, lambda: len(changes) == 3)
    Check.equal(changes[1:], [([], False), (["pos.removed", "pos.replaced"], True)])
    Check.equal(values_of(view), {"pos.kept": 1, "pos.replaced": 2})


@Scenarios.add
async def view_without_permission(shell):
    """A view is refused without the permission, and emptied when the session loses that."""
    client = await shell.connect(shell.url(), user="ann")
    await client.publish("pos.a", 1, flags=RETAINED)
    changes = Changes()
    view = await client.last_values_view("pos.*", changes)

    await shell.node("limit_permissions", "ann")
    await wait_until(client, lambda: view.error is not None)
    Check.equal((type(view.error), len(view), changes[-1]), (Denied, 0, (["pos.a"], False)))
    await Check.raises(Denied, client.last_values_view("pos.*"))


@Scenarios.add
async def view_after_a_logout(shell):
    client = await shell.connect(shell.url(), user="tokened", token="good")
    await client.publish("pos.a", 1, flags=RETAINED)
    view = await client.last_values_view("pos.*")
    await shell.node("goodbye", kinds.REVOKED)
    await client.wait_closed()
    Check.equal((type(view.error), len(view)), (Expired, 0))


@Scenarios.add
async def view_is_closed(shell):
    """A view can close itself in its callback, which frees it on the node. Closing the client ends the others."""
    client = await shell.connect(shell.url())
    await client.publish("pos.a", 1, flags=RETAINED)
    first = await client.last_values_view("pos.*", lambda view, channels: "pos.b" in channels and view.close())
    await client.publish("pos.b", 1, flags=RETAINED)
    await wait_until(client, lambda: not first.is_current)
    await client.last_values("pos.*")  # The node has handled the request to close before this one.
    Check.equal(await shell.node("count_viewed_patterns"), 0)

    second = await client.last_values_view("pos.*")
    await client.close()
    Check.equal((len(second), second.is_current, second.error), (2, False, None))
