"""Tests for calls to external services and the choice of instance, using real Twisted and grpcio servers."""

from __future__ import annotations

import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import grpc
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.server import NOT_DONE_YET

from relay import errors
from relay.bridges.registries.base import Instance
from relay.bridges.services.balancer import InstanceBalancer
from relay.bridges.services.provider import ServiceProvider
from relay.config.registry import OutsideService, Registry, ServiceProcedure
from relay.node.bridges.registry import create_service_client
from relay.test.support.fakes_app import FakeResponder
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.registry import WithServers
from relay.wire import kinds
from relay.wire.message import Message

PARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


class Choice(SynchronousTestCase):
    """The node is in zone ``a`` of the region ``north``."""

    def chosen(self, count: int, *instances: Instance) -> str:
        """Return the addresses chosen for ``count`` calls, joined into one string."""
        balancer = InstanceBalancer("a", "north")
        balancer.update(instances)
        for entry in balancer.by_address.values():
            entry.healthy = entry.instance.address != "ill"
        return "".join(choice.instance.address for _ in range(count) if (choice := balancer.choose()))

    def test_choices_follow_weights(self):
        choices = self.chosen(12, Instance("x", 3), Instance("y", 2), Instance("z"), Instance("0", 0))
        self.assertEqual(Counter(choices), {"x": 6, "y": 4, "z": 2})
        self.assertNotIn("xxx", choices)

    def test_nearest_healthy_instance_is_preferred(self):
        """The same zone comes first, then the same region.

        A zone with the same name in another region does not count.
        """
        far = Instance("f", zone="a", region="south")
        region = Instance("r", zone="b", region="north")
        ill = Instance("ill", zone="a")
        drains = Instance("d", zone="a", draining=True)
        self.assertEqual(self.chosen(2, far, region, Instance("z", zone="a")), "zz")
        self.assertEqual(self.chosen(2, far, region, ill, drains), "rr")
        self.assertEqual(self.chosen(2, far, ill, drains), "ff")
        self.assertEqual(self.chosen(2, ill, drains), "")


class FakeCatalog:
    """A catalog whose instances the test sets."""

    def __init__(self) -> None:
        self.all: list[Instance] = []

    async def instances(self, service: str, port_name: str) -> list[Instance]:
        return self.all


class Fairness(SynchronousTestCase):
    def test_one_user_cannot_take_all_call_slots(self):
        core = Core()
        held: list[Deferred[tuple[bytes, int]]] = []

        async def call(*arguments: object) -> tuple[bytes, int]:
            held.append(Deferred())
            return await held[-1]

        service = OutsideService(name="s", procedures=(ServiceProcedure(name="p", path="/p"),), calls_max=10)
        catalog: Any = FakeCatalog()
        provider = ServiceProvider(service, Registry(kind="etcd"), catalog, SimpleNamespace(call=call), core.clock)
        provider.instances.update([Instance("x")])
        provider.instances.by_address["x"].healthy = True

        def refusal(user: str) -> str:
            answer = FakeResponder()
            core.connect(user)
            provider.pull([*core.hub.sessions.values()][-1], Message(kinds.PULL, "p"), answer)
            return str(answer.error or "")

        self.assertEqual([refusal("ann") for _ in range(9)], [""] * 9)
        self.assertIn("client_percent", refusal("ann"))
        self.assertEqual(refusal("bob"), "")
        held[0].callback((b"", kinds.RAW))
        self.assertEqual(refusal("ann"), "")


class Calling(WithServers):
    async def start_provider(self, paths: list[str], addresses: list[str], **settings: Any) -> None:
        """Start a provider with one procedure per path, named after the path."""
        procedures = tuple(ServiceProcedure(name=path, path=path) for path in paths)
        service = OutsideService(name="s", procedures=procedures, **{"timeout_s": 120.0} | settings)
        catalog: Any = FakeCatalog()
        self.catalog = catalog
        self.catalog.all = [Instance(address) for address in addresses]
        section = Registry(kind="etcd", look_s=0.05, timeout_s=60, instances_max=2)
        self.provider = ServiceProvider(
            service, section, catalog, create_service_client(service, self.reactor), self.reactor
        )
        core = Core()
        core.connect("jörg")
        (self.session,) = core.hub.sessions.values()
        self.provider.start()

    def start_call(self, name: str, body: bytes = b"", codec: int = kinds.RAW) -> FakeResponder:
        answer = FakeResponder()
        message = Message(kinds.PULL, name, body, codec, 0, 1, {kinds.TRACEPARENT: PARENT})
        self.provider.pull(self.session, message, answer)
        return answer

    async def outcome_of(self, answer: FakeResponder) -> Any:
        """Wait for a call to finish, and return its error or its body and codec."""
        await self.until(lambda: answer.done)
        return answer.error or answer.replies[0][:2]

    async def call(self, name: str, body: bytes = b"", codec: int = kinds.RAW) -> Any:
        return await self.outcome_of(self.start_call(name, body, codec))

    async def wait_for_usable_instances(self, count: int) -> None:
        await self.until(lambda: len(self.provider.instances.usable()) == count)

    def test_http_service_calls_skip_unreachable_instance(self):
        """A call that reached an instance is not retried. Also covers errors, limits, health checks and draining."""
        held: list[Any] = []
        health = [200]

        def answer(request: Any) -> Any:
            if request.path == b"/hold":
                held.append(request)
                return NOT_DONE_YET
            request.setResponseCode({b"/health": health[0], b"/busy": 503}.get(request.path, 200))
            request.setHeader("content-type", request.getHeader("content-type") or "text/plain")
            values = (request.getHeader(header) or "" for header in ("relay-user", "traceparent"))
            return " ".join(values).encode() if request.path == b"/who" else request.content.read()

        async def body() -> None:
            address = f"127.0.0.1:{self.reactor.listenTCP(0, self.site(answer), interface='127.0.0.1').getHost().port}"
            paths = ["/echo", "/who", "/busy", "/hold"]
            await self.start_provider(paths, [self.closed_port(), address, "beyond-the-limit"], reply_bytes_max=100)
            await self.wait_for_usable_instances(2)
            self.assertEqual(await self.call("/echo", b"[1]", kinds.JSON), (b"[1]", kinds.JSON))
            self.assertEqual((await self.call("/who"))[0], f"j%C3%B6rg {PARENT}".encode())
            busy = await self.call("/busy", b"later")
            self.assertEqual((busy.app_code, str(busy), busy.temporary), (1503, "later", True))
            self.assertIn("more than 100 bytes", str(await self.call("/echo", bytes(101))))
            await self.provider.stop()

            await self.start_provider(paths, [address], health="/health", calls_max=2)
            await self.wait_for_usable_instances(1)
            lost = self.start_call("/hold")
            await self.until(lambda: held)
            pending = self.start_call("/hold")
            self.assertIsInstance(await self.call("/echo"), errors.Full)
            await self.until(lambda: len(held) == 2)
            held[0].transport.abortConnection()
            self.assertEqual((await self.outcome_of(lost)).outcome, "unknown")
            for health[0], count in ((500, 0), (200, 1)):
                await self.wait_for_usable_instances(count)
            self.catalog.all = [Instance(address, draining=True)]
            await self.wait_for_usable_instances(0)
            self.assertIsInstance(await self.call("/echo"), errors.NoProvider)
            held[1].finish()
            self.assertEqual((await self.outcome_of(pending), len(held)), ((b"", kinds.RAW), 2))
            self.assertEqual(self.provider.outcomes, {"answered": 1, "failed": 0, "lost": 1, "refused": 2})
            await self.provider.stop()

        self.drive(body)

    def grpc_server(self) -> str:
        """Start a server that accepts four concurrent calls per connection, and return its address."""
        self.release = threading.Event()
        self.health = [b"\x08\x01"]
        self.holding: list[Any] = []
        self.addCleanup(self.release.set)

        def hold(request: bytes, context: Any) -> bytes:
            self.holding.append(context)
            self.release.wait(120)
            return b"late"

        methods = {
            "Echo": lambda request, context: request,
            "Hold": hold,
            "Check": lambda request, context: self.health[0],
            "Who": lambda request, context: dict(context.invocation_metadata())["relay-user"].encode(),
            "Fail": lambda request, context: context.abort(grpc.StatusCode.NOT_FOUND, "kein Kunde ö"),
        }
        handlers = {name: grpc.unary_unary_rpc_method_handler(method) for name, method in methods.items()}
        self.server = grpc.server(ThreadPoolExecutor(8), options=[("grpc.max_concurrent_streams", 4)])
        self.server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("t", handlers)])
        port = self.server.add_insecure_port("127.0.0.1:0")
        self.server.start()
        self.addCleanup(lambda: self.server.stop(0).wait())
        return f"127.0.0.1:{port}"

    def test_grpc_service_calls_work_end_to_end(self):
        """Covers messages over the HTTP/2 window, more calls than streams, cancellation and graceful shutdown."""
        address = self.grpc_server()

        async def body() -> None:
            paths = [f"/t/{method}" for method in ("Echo", "Who", "Fail", "Hold", "None")]
            addresses = [self.closed_port(), address]
            await self.start_provider(paths, addresses, protocol="grpc", health="/t/Check", reply_bytes_max=300_000)
            await self.wait_for_usable_instances(1)
            for size in (0, 300_000):
                self.assertEqual(await self.call("/t/Echo", bytes(size)), (bytes(size), kinds.PROTOBUF))
            self.assertIn("more than 300000 bytes", str(await self.call("/t/Echo", bytes(300_001))))
            many = [self.start_call("/t/Echo", b"%d" % number) for number in range(20)]
            self.assertEqual(
                [(await self.outcome_of(call))[0] for call in many], [b"%d" % number for number in range(20)]
            )
            self.assertEqual((await self.call("/t/Who"))[0], b"j%C3%B6rg")
            failed = await self.call("/t/Fail")
            self.assertEqual((failed.app_code, str(failed)), (1005, "kein Kunde ö"))
            self.assertEqual((await self.call("/t/None", bytes(200_000))).app_code, 1012)
            self.assertIsInstance(await self.call("/t/Echo", b"{}", kinds.JSON), errors.BadBody)
            for self.health[0], count in ((b"\x08\x02", 0), (b"\x08\x01", 1)):
                await self.wait_for_usable_instances(count)
            cancelled = self.start_call("/t/Hold")
            await self.until(lambda: self.holding)
            cancelled.cancel()
            await self.until(lambda: not self.holding[0].is_active())
            pending = self.start_call("/t/Hold")
            await self.until(lambda: len(self.holding) == 2)
            self.server.stop(120)
            await self.wait_for_usable_instances(0)
            self.release.set()
            self.assertEqual((await self.outcome_of(pending))[0], b"late")
            await self.provider.stop()

        self.drive(body)
