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
# The encoded responses of gRPC's health service.
SERVING = b"\x08\x01"
NOT_SERVING = b"\x08\x02"


class InstanceChoiceTests(SynchronousTestCase):
    """The node is in zone ``a`` of the region ``north``."""

    def choose_addresses(self, count: int, *instances: Instance) -> str:
        """Return the addresses choose_addresses for ``count`` calls, joined into one string."""
        balancer = InstanceBalancer(zone="a", region="north")
        balancer.update(instances)
        for entry in balancer.by_address.values():
            entry.healthy = entry.instance.address != "unhealthy"
        choices = [balancer.choose() for _ in range(count)]
        return "".join(choice.instance.address for choice in choices if choice is not None)

    def test_choices_follow_weights(self):
        weights = {"x": 3, "y": 2, "z": 1, "unused": 0}
        choices = self.choose_addresses(12, *(Instance(address, weight) for address, weight in weights.items()))
        self.assertEqual(Counter(choices), {"x": 6, "y": 4, "z": 2})
        self.assertNotIn("xxx", choices)

    def test_nearest_healthy_instance_is_preferred(self):
        """The same zone comes first, then the same region.

        A zone with the same name in another region does not count.
        """
        far = Instance("f", zone="a", region="south")
        region = Instance("r", zone="b", region="north")
        unhealthy = Instance("unhealthy", zone="a")
        draining = Instance("d", zone="a", draining=True)
        self.assertEqual(self.choose_addresses(2, far, region, Instance("z", zone="a")), "zz")
        self.assertEqual(self.choose_addresses(2, far, region, unhealthy, draining), "rr")
        self.assertEqual(self.choose_addresses(2, far, unhealthy, draining), "ff")
        self.assertEqual(self.choose_addresses(2, unhealthy, draining), "")


class FakeCatalog:
    """A catalog whose instances the test sets."""

    def __init__(self) -> None:
        self.all: list[Instance] = []

    async def instances(self, service: str, port_name: str) -> list[Instance]:
        return self.all


class FairnessTests(SynchronousTestCase):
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

        def error_of_call_by(user: str) -> str:
            answer = FakeResponder()
            core.connect(user)
            provider.pull([*core.hub.sessions.values()][-1], Message(kinds.PULL, "p"), answer)
            return str(answer.error or "")

        self.assertEqual([error_of_call_by("ann") for _ in range(9)], [""] * 9)
        self.assertIn("client_percent", error_of_call_by("ann"))
        self.assertEqual(error_of_call_by("bob"), "")
        held[0].callback((b"", kinds.RAW))
        self.assertEqual(error_of_call_by("ann"), "")


def stopping_provider(test):
    """Run a coroutine test on the case's own reactor, and stop its provider afterwards."""

    def run(self):
        async def body():
            await test(self)
            await self.provider.stop()

        self.drive(body)

    return run


class ProviderCase(WithServers):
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
        message = Message(kinds.PULL, name, body, codec, seq=1, fields={kinds.TRACEPARENT: PARENT})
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


class HttpServiceTests(ProviderCase):
    paths = ("/echo", "/who", "/busy", "/hold")

    def start_server(self):
        self.held_requests = []
        self.statuses = {b"/health": 200, b"/busy": 503}
        port = self.reactor.listenTCP(0, self.site(self.respond), interface="127.0.0.1")
        self.address = f"127.0.0.1:{port.getHost().port}"

    def respond(self, request):
        if request.path == b"/hold":
            self.held_requests.append(request)
            return NOT_DONE_YET

        request.setResponseCode(self.statuses.get(request.path, 200))
        request.setHeader("content-type", request.getHeader("content-type") or "text/plain")
        if request.path == b"/who":
            return f"{request.getHeader('relay-user')} {request.getHeader('traceparent')}".encode()
        return request.content.read()

    async def start(self, **settings):
        self.start_server()
        await self.start_provider(self.paths, [self.address], **settings)
        await self.wait_for_usable_instances(1)

    async def start_held_call(self):
        count_before = len(self.held_requests)
        call = self.start_call("/hold")
        await self.until(lambda: len(self.held_requests) > count_before)
        return call

    @stopping_provider
    async def test_unreachable_instance_is_skipped(self):
        self.start_server()
        await self.start_provider(self.paths, [self.closed_port(), self.address, "beyond-the-limit"])
        await self.wait_for_usable_instances(2)
        for _ in range(4):
            self.assertEqual(await self.call("/echo", b"[1]", kinds.JSON), (b"[1]", kinds.JSON))

    @stopping_provider
    async def test_user_and_trace_are_sent_as_headers(self):
        await self.start()
        body, _ = await self.call("/who")
        self.assertEqual(body.decode(), f"j%C3%B6rg {PARENT}")

    @stopping_provider
    async def test_error_status_becomes_application_error(self):
        await self.start()
        error = await self.call("/busy", b"later")
        self.assertEqual((error.app_code, str(error), error.temporary), (1503, "later", True))

    @stopping_provider
    async def test_reply_size_is_limited(self):
        await self.start(reply_bytes_max=100)
        self.assertIn("more than 100 bytes", str(await self.call("/echo", bytes(101))))

    @stopping_provider
    async def test_concurrent_calls_are_limited(self):
        await self.start(calls_max=2)
        calls = [await self.start_held_call() for _ in range(2)]
        self.assertIsInstance(await self.call("/echo"), errors.Full)

        for request, call in zip(self.held_requests, calls, strict=True):
            request.finish()
            await self.outcome_of(call)
        self.assertEqual(self.provider.outcomes, {"answered": 2, "failed": 0, "lost": 0, "refused": 1})

    @stopping_provider
    async def test_call_that_reached_an_instance_is_not_retried(self):
        await self.start()
        call = await self.start_held_call()
        self.held_requests[0].transport.abortConnection()

        self.assertEqual((await self.outcome_of(call)).outcome, "unknown")
        self.assertEqual(len(self.held_requests), 1)
        self.assertEqual(self.provider.outcomes, {"answered": 0, "failed": 0, "lost": 1, "refused": 0})

    @stopping_provider
    async def test_running_call_survives_failed_health_check(self):
        await self.start(health="/health")
        call = await self.start_held_call()
        self.statuses[b"/health"] = 500
        await self.wait_for_usable_instances(0)
        self.statuses[b"/health"] = 200
        await self.wait_for_usable_instances(1)

        self.held_requests[0].finish()
        self.assertEqual(await self.outcome_of(call), (b"", kinds.RAW))

    @stopping_provider
    async def test_draining_instance_only_finishes_its_calls(self):
        await self.start()
        call = await self.start_held_call()
        self.catalog.all = [Instance(self.address, draining=True)]
        await self.wait_for_usable_instances(0)
        self.assertIsInstance(await self.call("/echo"), errors.NoProvider)

        self.held_requests[0].finish()
        self.assertEqual(await self.outcome_of(call), (b"", kinds.RAW))
        self.assertEqual(self.provider.outcomes, {"answered": 1, "failed": 0, "lost": 0, "refused": 1})


class GrpcServiceTests(ProviderCase):
    def grpc_server(self) -> str:
        """Start a server that accepts four concurrent calls per connection, and return its address."""
        self.release = threading.Event()
        self.health = SERVING
        self.holding: list[Any] = []
        self.addCleanup(self.release.set)

        def hold(request: bytes, context: Any) -> bytes:
            self.holding.append(context)
            self.release.wait(120)
            return b"late"

        methods = {
            "Echo": lambda request, context: request,
            "Hold": hold,
            "Check": lambda request, context: self.health,
            "Who": lambda request, context: dict(context.invocation_metadata())["relay-user"].encode(),
            "Fail": lambda request, context: context.abort(grpc.StatusCode.NOT_FOUND, "kein Kunde ö"),
            "Quote": lambda request, context: context.abort(grpc.StatusCode.NOT_FOUND, request.decode()),
        }
        handlers = {name: grpc.unary_unary_rpc_method_handler(method) for name, method in methods.items()}
        self.server = grpc.server(ThreadPoolExecutor(8), options=[("grpc.max_concurrent_streams", 4)])
        self.server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("t", handlers)])
        port = self.server.add_insecure_port("127.0.0.1:0")
        self.server.start()
        self.addCleanup(lambda: self.server.stop(0).wait())
        return f"127.0.0.1:{port}"

    async def start(self):
        paths = [f"/t/{method}" for method in ("Echo", "Who", "Fail", "Quote", "Hold", "None")]
        addresses = [self.closed_port(), self.grpc_server()]
        await self.start_provider(paths, addresses, protocol="grpc", health="/t/Check", reply_bytes_max=300_000)
        await self.wait_for_usable_instances(1)

    @stopping_provider
    async def test_messages_may_exceed_the_window_but_not_the_limit(self):
        await self.start()
        self.assertIn("more than 300000 bytes", str(await self.call("/t/Echo", bytes(300_001))))
        for size in (0, 300_000):
            self.assertEqual(await self.call("/t/Echo", bytes(size)), (bytes(size), kinds.PROTOBUF))

    @stopping_provider
    async def test_calls_wait_for_a_free_stream(self):
        await self.start()
        bodies = [b"%d" % number for number in range(20)]
        calls = {body: self.start_call("/t/Echo", body) for body in bodies}
        for body, call in calls.items():
            self.assertEqual(await self.outcome_of(call), (body, kinds.PROTOBUF))

    @stopping_provider
    async def test_user_is_sent_as_metadata(self):
        await self.start()
        self.assertEqual(await self.call("/t/Who"), (b"j%C3%B6rg", kinds.PROTOBUF))

    @stopping_provider
    async def test_status_becomes_application_error(self):
        await self.start()
        unimplemented = await self.call("/t/None", bytes(200_000))
        not_found = await self.call("/t/Fail")
        self.assertEqual(unimplemented.app_code, 1012)
        self.assertEqual((not_found.app_code, str(not_found)), (1005, "kein Kunde ö"))

    @stopping_provider
    async def test_oversized_error_fails_only_its_call(self):
        await self.start()
        other = self.start_call("/t/Hold")
        await self.until(lambda: self.holding)
        self.assertEqual((await self.call("/t/Quote", b"x" * 1_500_000)).app_code, 1005)
        self.release.set()
        self.assertEqual(await self.outcome_of(other), (b"late", kinds.PROTOBUF))

    @stopping_provider
    async def test_json_is_refused(self):
        await self.start()
        self.assertIsInstance(await self.call("/t/Echo", b"{}", kinds.JSON), errors.BadBody)

    @stopping_provider
    async def test_instance_is_usable_only_while_serving(self):
        await self.start()
        self.health = NOT_SERVING
        await self.wait_for_usable_instances(0)
        self.health = SERVING
        await self.wait_for_usable_instances(1)
        self.assertEqual(await self.call("/t/Echo"), (b"", kinds.PROTOBUF))

    @stopping_provider
    async def test_cancellation_reaches_the_server(self):
        await self.start()
        call = self.start_call("/t/Hold")
        await self.until(lambda: self.holding)
        call.cancel()
        await self.until(lambda: not self.holding[0].is_active())
        self.assertEqual(await self.call("/t/Echo"), (b"", kinds.PROTOBUF))

    @stopping_provider
    async def test_running_call_survives_graceful_shutdown(self):
        await self.start()
        call = self.start_call("/t/Hold")
        await self.until(lambda: self.holding)
        self.server.stop(grace=120)
        await self.wait_for_usable_instances(0)

        self.release.set()
        self.assertEqual(await self.outcome_of(call), (b"late", kinds.PROTOBUF))
