"""The server side of a fleet of pumps. README.md says how to run it."""

import asyncio
from typing import Annotated

import httpx
import msgspec

from relay.app import Context, PluginSettings, singleton, use_asyncio
from relay.client import Delivery
from relay.errors import ApplicationError
from relay.interfaces import IConnectableNode, IRelayPlugin, implementer


class Options(msgspec.Struct):
    registry_url: str
    summary_every_s: float = 5
    battery_low: int = 20


class Command(msgspec.Struct):
    device: Annotated[str, msgspec.Meta(pattern=r"\A[a-z0-9-]{1,40}\Z")]
    speed: Annotated[int, msgspec.Meta(ge=0)]


class Telemetry(msgspec.Struct):
    speed: int
    battery: int


class Commands:
    prefix = "fleet"

    def __init__(self, fleet: Fleet) -> None:
        self.fleet = fleet

    async def send(self, ctx: Context, command: Command) -> int | None:
        """Check a command against the registry, and queue it. This is the procedure ``fleet.commands.send``."""
        speed_max = await self.fleet.look_up_speed_max(command.device)
        if command.speed > speed_max:
            raise ApplicationError(f"{command.device} runs at {speed_max} at most", outcome="not_done")
        job = await self.fleet.client.enqueue("commands", command, ordering_key=command.device)
        return job.offset


@implementer(IRelayPlugin)
@use_asyncio
class Fleet:
    name = "fleet"
    options = PluginSettings(Options)

    def routes(self) -> list[object]:
        return [Commands(self)]

    async def start(self, node: IConnectableNode) -> None:
        self.http = httpx.AsyncClient(timeout=5)
        self.client = await node.connect()
        await self.client.consume("commands", self.deliver)

    async def stop(self) -> None:
        await self.http.aclose()

    async def look_up_speed_max(self, device: str) -> int:
        response = await self.http.get(f"{self.options.registry_url}/{device}.json")
        if response.status_code == 404:
            raise ApplicationError(f"there is no device {device}", outcome="not_done")
        return int(response.raise_for_status().json()["speed_max"])

    async def deliver(self, job: Delivery) -> None:
        """Store a command where its device finds it. If this raises an exception, the queue tries again later."""
        command = job.decode(Command)
        await self.client.publish(f"fleet.{command.device}.commands", {"speed": command.speed})

    @singleton
    async def publish_summaries(self) -> None:
        """Tell the pages how the fleet is doing. However many nodes and workers there are, only one runs this."""
        async with await self.client.last_values_view("fleet.*.telemetry") as latest:
            while latest.error is None:
                low = sorted(name.split(".")[1] for name, event in latest.items() if self.needs_battery(event.body))
                summary = {"devices": len(latest), "low": low, "current": latest.is_current}
                await self.client.publish("fleet.summary", summary)
                await asyncio.sleep(self.options.summary_every_s)
            raise latest.error  # relay logs this, and runs the method again.

    def needs_battery(self, body: bytes) -> bool:
        try:
            return msgspec.json.decode(body, type=Telemetry).battery <= self.options.battery_low
        except msgspec.DecodeError:
            return False  # One device's malformed report must not stop the summary of all.
