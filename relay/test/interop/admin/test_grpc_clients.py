"""Tests for the gRPC API with grpcio's client, using generated stubs and reflection, on both reactors."""

from __future__ import annotations

import atexit
import contextlib
import functools
import importlib
import os
import queue
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import Any

import grpc
import jwt
from google.protobuf import descriptor_pool, message_factory
from google.rpc import error_details_pb2, status_pb2
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase
from grpc_tools import protoc
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import SettingsAcknowledged
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.auth import hash_of
from relay.admin.grpc import schema
from relay.test.support.doc_samples import samples as samples_of
from relay.test.support.fixtures.tls import Authority
from relay.test.support.fixtures.token import SECRET
from relay.test.support.requirements import require
from relay.test.support.servers.front_proxy import FrontProxy
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.settings import ALL_PERMISSIONS
from relay.test.tools.console_world import Talker
from relay.test.tools.make_proto import PROTO
from relay.util.ports import free_port
from relay.wire.protobuf import text

WAIT_S = 20
KEY = "relay_of-somebody-who-may-look-only"
CONFIG = {
    "api": {
        "this_machine": "publish",
        "request_bytes_max": 1_000_000,
        "keys": [{"name": "viewer", "role": "read", "hash": hash_of(KEY)}],
    },
    "auth": {
        "allow_anonymous": True,
        "order": ["jwt", "anonymous"],
        "jwt": [{"algorithms": ["HS256"], "secret": SECRET, "permissions": ALL_PERMISSIONS}],
        "anonymous": {"names": True, "permissions": ALL_PERMISSIONS},
    },
    "slow": {"queue_bytes_max": 200_000, "stalled_s_max": 2},
}
HIDDEN = """
import sys

class Hidden:
    def find_spec(name, path=None, target=None):
        if name.partition(".")[0] in ("h2", "google"):
            raise ModuleNotFoundError(name)

sys.meta_path.insert(0, Hidden)
"""
READER = (("authorization", f"Bearer {KEY}"),)


@functools.cache
def stub_directory() -> str:
    """Generate the stubs, and return their directory."""
    folder = tempfile.mkdtemp(prefix="relay-grpc-")
    atexit.register(shutil.rmtree, folder)
    (Path(folder) / "relay.proto").write_text(text(schema.build_proto_file()))
    out = (f"--python_out={folder}", f"--grpc_python_out={folder}")
    assert protoc.main(["", f"-I{folder}", *out, "relay.proto"]) == 0
    return folder


@functools.cache
def import_stubs() -> tuple[Any, Any]:
    """Return the generated message and service modules."""
    folder = stub_directory()
    sys.path.insert(0, folder)
    try:
        return importlib.import_module("relay_pb2"), importlib.import_module("relay_pb2_grpc")
    finally:
        sys.path.remove(folder)


class GrpcNode:
    """A node that serves gRPC alongside HTTP, with and without TLS."""

    def __init__(self, reactor: str) -> None:
        authority = Authority("test")
        self.trusted = authority.certificate
        self.secure = free_port()
        node = self.node = NodeProcess(CONFIG, reactor)
        atexit.register(node.close)
        files = {}
        for name, content in zip(("certificate", "key"), authority.issue("localhost"), strict=True):
            files[name] = str(node.folder / f"{name}.pem")
            Path(files[name]).write_bytes(content)
        node.config["listeners"][0]["protocols"].append("grpc")
        address = f"tcp:{self.secure}:interface=127.0.0.1"
        node.config["listeners"].append(
            {"name": "secure", "address": address, "protocols": ["http", "grpc"], "tls": files}
        )
        node.start()


shared_node = functools.cache(GrpcNode)
"""Returns the node that all tests on one reactor share."""


class ClientTests(SynchronousTestCase):
    """The tests that the subclasses below run on each reactor."""

    reactor = "auto"

    def setUp(self) -> None:
        self.messages, self.services = import_stubs()
        self.shared = shared_node(self.reactor)
        self.node = self.shared.node
        self.channel = grpc.insecure_channel(f"127.0.0.1:{self.node.web}")
        self.addCleanup(self.channel.close)
        self.stub = self.services.RelayStub(self.channel)

    def assert_rpc_fails(self, code: Any, method: Any, request: Any, **more: Any) -> Any:
        error = self.assertRaises(grpc.RpcError, method, request, timeout=WAIT_S, **more)
        self.assertEqual(error.code(), code, error.details())
        return error

    def publish(self, channel: str, body: str = "hi") -> int:
        """Publish, and return the number of sessions reached."""
        response = self.stub.Publish(self.messages.Publish(channel=channel, text=body), timeout=WAIT_S)
        return int(response.reached)

    def test_operations_work_over_grpc(self):
        self.assertEqual(self.publish("nobody"), 0)
        seen = self.stub.NodeShow(self.messages.ShowNode(), metadata=READER, timeout=WAIT_S)
        self.assertIn("web", [listener.name for listener in seen.listeners])
        steps = [{"publish": {"channel": "a", "body": "[1]"}}, {"push": {"name": "b", "user": "nobody", "text": ""}}]
        replies = self.stub.Batch(self.messages.Batch(steps=steps), timeout=WAIT_S).replies
        self.assertEqual([reply.HasField("publish") for reply in replies], [True, False])

    def test_errors_carry_code_and_details(self):
        messages = self.messages
        error = self.assert_rpc_fails(
            grpc.StatusCode.INVALID_ARGUMENT, self.stub.Publish, messages.Publish(channel="a.**", text="x")
        )
        trailers = dict(error.trailing_metadata())
        values = [trailers[f"relay-{name}"] for name in ("error", "code", "outcome", "at")]
        self.assertEqual(values, ["bad_body", "14", "not_done", "$.channel"])
        whole = status_pb2.Status.FromString(trailers["grpc-status-details-bin"])
        info = error_details_pb2.ErrorInfo()
        self.assertTrue(whole.details[0].Unpack(info))
        self.assertEqual((whole.code, whole.message), (error.code().value[0], error.details()))
        self.assertEqual(info.reason, "BAD_BODY")
        self.assertEqual(info.domain, "relay")
        self.assertEqual(info.metadata["at"], "$.channel")
        error = self.assert_rpc_fails(grpc.StatusCode.NOT_FOUND, self.stub.Call, messages.Call(name="nowhere", text=""))
        self.assertEqual(dict(error.trailing_metadata())["relay-temporary"], "true")
        self.assert_rpc_fails(grpc.StatusCode.PERMISSION_DENIED, self.stub.NodeShow, messages.ShowNode())
        wrong = (("authorization", "Bearer relay_wrong"),)
        self.assert_rpc_fails(
            grpc.StatusCode.UNAUTHENTICATED, self.stub.Publish, messages.Publish(channel="a"), metadata=wrong
        )
        huge = messages.Publish(channel="a", data=bytes(1_000_001))
        error = self.assert_rpc_fails(grpc.StatusCode.RESOURCE_EXHAUSTED, self.stub.Publish, huge)
        self.assertIn("api.request_bytes_max", error.details())
        self.assertEqual(self.publish("a"), 0, "the connection goes on")

    def test_refusals_are_among_the_rejections(self):
        messages = self.messages
        for fields in ({"user": "nobody"}, {"name": "a.**"}, {"data": bytes(1_000_001)}):
            self.assertRaises(grpc.RpcError, self.stub.Call, messages.Call(**{"name": "a"} | fields), timeout=WAIT_S)
        rows = self.stub.NodeRefusals(messages.AskRefusals(), metadata=READER, timeout=WAIT_S).refusals
        self.assertLessEqual(
            {"no_receiver", "bad_body", "too_large"}, {row.error for row in rows if row.kind == "call"}
        )

    def test_idempotency_key(self):
        """A repeated request is stored once."""
        request = self.messages.Push(name="job", queue="mail", text="x", idempotency_key="k1")
        first, again = (self.stub.Push(request, timeout=WAIT_S) for _ in range(2))
        self.assertEqual(first.repeated, False)
        self.assertEqual(again.repeated, True)
        self.assertEqual(again.offset, first.offset)

    def test_reflection_describes_methods(self):
        database = ProtoReflectionDescriptorDatabase(self.channel)
        self.assertIn("relay.v1.Relay", database.get_services())
        pool = descriptor_pool.DescriptorPool(database)
        method = pool.FindServiceByName("relay.v1.Relay").FindMethodByName("Publish")
        request_class, response_class = (
            message_factory.GetMessageClass(descriptor) for descriptor in (method.input_type, method.output_type)
        )
        kinds = {
            "request_serializer": request_class.SerializeToString,
            "response_deserializer": response_class.FromString,
        }
        call = self.channel.unary_unary("/relay.v1.Relay/Publish", **kinds)
        self.assertEqual(call(request_class(channel="a", text="x"), timeout=WAIT_S).reached, 0)

    def test_health_check_is_served(self):
        pool = descriptor_pool.DescriptorPool(ProtoReflectionDescriptorDatabase(self.channel))
        request_class, response_class = (
            message_factory.GetMessageClass(pool.FindMessageTypeByName(f"grpc.health.v1.HealthCheck{suffix}"))
            for suffix in ("Request", "Response")
        )
        kinds = {
            "request_serializer": request_class.SerializeToString,
            "response_deserializer": response_class.FromString,
        }
        check = self.channel.unary_unary("/grpc.health.v1.Health/Check", **kinds)
        self.assertEqual(check(request_class(service="relay.v1.Relay"), timeout=WAIT_S).status, 1)
        self.assert_rpc_fails(grpc.StatusCode.NOT_FOUND, check, request_class(service="x"))
        watch = self.channel.unary_stream("/grpc.health.v1.Health/Watch", **kinds)(request_class(), timeout=WAIT_S)
        self.assertEqual(next(watch).status, 1)
        watch.cancel()

    def test_streaming_operation_ends_on_cancel(self):
        following = self.stub.Trace(self.messages.Follow(channel="seen.*"), metadata=READER, timeout=WAIT_S)
        traces: queue.SimpleQueue[Any] = queue.SimpleQueue()

        def read() -> None:
            with contextlib.suppress(grpc.RpcError):
                for trace in following:
                    traces.put(trace)

        thread = threading.Thread(target=read)
        thread.start()
        while traces.empty():
            self.publish("seen.1")
        self.assertEqual(traces.get(timeout=WAIT_S).name, "seen.1")
        following.cancel()
        thread.join()

    def test_deadline_reaches_provider(self):
        provider = Talker(self.node.stream)
        provider.ask(kind="register", name="slow")
        error = self.assertRaises(grpc.RpcError, self.stub.Call, self.messages.Call(name="slow", text="x"), timeout=0.5)
        self.assertEqual(error.code(), grpc.StatusCode.DEADLINE_EXCEEDED)
        provider.close()

    def test_tls(self):
        """ALPN selects h2 for a client that offers nothing else, and HTTP/1.1 for one that offers both."""
        credentials = grpc.ssl_channel_credentials(self.shared.trusted)
        name = (("grpc.ssl_target_name_override", "localhost"),)
        with grpc.secure_channel(f"127.0.0.1:{self.shared.secure}", credentials, name) as channel:
            stub = self.services.RelayStub(channel)
            self.assertEqual(stub.Publish(self.messages.Publish(channel="a"), timeout=WAIT_S).reached, 0)
        context = ssl.create_default_context(cadata=self.shared.trusted.decode())
        context.check_hostname = False
        for offered, chosen in ((["h2", "http/1.1"], "http/1.1"), (["h2"], "h2")):
            context.set_alpn_protocols(offered)
            with socket.create_connection(("127.0.0.1", self.shared.secure), WAIT_S) as plain:
                self.assertEqual(context.wrap_socket(plain).selected_alpn_protocol(), chosen)

    def test_no_grpc(self):
        """A port without gRPC, or one that needs TLS, responds with an error that explains the remedy."""
        for port, words in ((self.node.stream, "add grpc to the protocols"), (self.shared.secure, "needs TLS")):
            with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
                stub = self.services.RelayStub(channel)
                error = self.assert_rpc_fails(
                    grpc.StatusCode.UNIMPLEMENTED, stub.Publish, self.messages.Publish(channel="a")
                )
                self.assertIn(words, error.details())

    def test_garbage_closes_only_its_connection(self):
        with socket.create_connection(("127.0.0.1", self.node.web), WAIT_S) as client:
            client.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\xff" * 100_000)
            with contextlib.suppress(ConnectionError):
                while client.recv(65_536):
                    pass
        self.assertEqual(self.publish("a"), 0)

    # --- sessions -------------------------------------------------------------------------------------------------

    def open_session(self, *frames: Any) -> tuple[Any, queue.SimpleQueue[Any]]:
        """Open a session and send ``frames``. Return the call, and a queue for further frames."""
        out: queue.SimpleQueue[Any] = queue.SimpleQueue()
        for frame in (self.messages.Frame(kind="HELLO"), *frames):
            out.put(frame)
        call = self.stub.Session(iter(out.get, None), timeout=60)
        self.addCleanup(out.put, None)
        self.addCleanup(call.cancel)
        self.expect(call, "WELCOME")
        return call, out

    def expect(self, call: Any, kind: str) -> Any:
        frame = next(call)
        self.assertEqual(self.messages.Frame.Kind.Name(frame.kind), kind, frame)
        return frame

    def test_full_session_works_over_grpc(self):
        frame = self.messages.Frame
        call, out = self.open_session(frame(kind="SUBSCRIBE", seq=1, name="room.1"))
        self.assertEqual(self.expect(call, "REPLY").seq, 1)
        other = Talker(self.node.stream)
        self.addCleanup(other.close)
        other.ask(kind="publish", name="room.1", body={"n": 1}, metadata={"a": "b"})
        event = self.expect(call, "EVENT")
        self.assertEqual((event.name, event.body, dict(event.metadata)), ("room.1", '{"n": 1}', {"a": "b"}))
        self.assertEqual(self.publish("room.1", "from the API"), 1)
        self.assertEqual(self.expect(call, "EVENT").text, "from the API")
        out.put(frame(kind="REGISTER", seq=2, name="double"))
        self.expect(call, "REPLY")
        other.tell(kind="pull", seq=9, name="double", text="ab")
        invocation = self.expect(call, "PULL")
        out.put(frame(kind="REPLY", seq=invocation.seq, text=invocation.text * 2))
        self.assertEqual(other.hear("reply")["text"], "abab")
        out.put(frame(kind="PULL", seq=3, name="nowhere"))
        self.assertEqual(self.expect(call, "ERROR").error_name, "no_provider")
        out.put(frame(kind="GOODBYE", body='{"reason": 1}'))
        self.assertEqual([reply for reply in call if reply.kind != frame.GOODBYE], [])
        self.assertEqual(call.code(), grpc.StatusCode.OK)

    def test_token_is_read_from_metadata(self):
        """A token in the hello takes precedence."""
        token, other = (
            jwt.encode({"sub": user, "exp": 2**32}, jwt.Key.load(SECRET, "HS256")) for user in ("ann", "bob")
        )
        for body, user in ((None, "ann"), ('{"device": "till"}', "ann"), (f'{{"token": "{other}"}}', "bob")):
            hello = self.messages.Frame(kind="HELLO", body=body)
            call = self.stub.Session(iter([hello]), timeout=WAIT_S, metadata=(("authorization", f"Bearer {token}"),))
            self.assertIn(f'"user":"{user}"', self.expect(call, "WELCOME").body)
            call.cancel()
        call = self.stub.Session(iter([self.messages.Frame(kind="HELLO")]), timeout=WAIT_S, metadata=READER)
        self.assertNotIn('"user"', self.expect(call, "WELCOME").body, "a key of the API is none")
        call.cancel()

    def test_only_listening(self):
        """A client that has half-closed its stream still receives events."""
        frames = [self.messages.Frame(kind="HELLO"), self.messages.Frame(kind="SUBSCRIBE", seq=1, name="news")]
        call = self.stub.Session(iter(frames), timeout=WAIT_S)
        self.expect(call, "WELCOME")
        self.expect(call, "REPLY")
        self.assertEqual(self.publish("news"), 1)
        self.assertEqual(self.expect(call, "EVENT").text, "hi")
        call.cancel()

    def test_broken_session(self):
        """An invalid frame closes only its own session, with a reason."""
        call, _ = self.open_session(self.messages.Frame(body="1", text="1"))
        self.assertIn("protocol", self.expect(call, "GOODBYE").body)
        self.assertEqual(list(call), [])
        self.assertEqual(self.publish("a"), 0)

    def test_slow_reader(self):
        """A session that does not read is closed, while another on the same connection continues."""
        frame = self.messages.Frame
        slow, _ = self.open_session(frame(kind="SUBSCRIBE", seq=1, name="much"))
        good, _ = self.open_session(frame(kind="SUBSCRIBE", seq=1, name="much"))
        for call in (slow, good):
            self.expect(call, "REPLY")
        reached = 2
        for number in range(2000):
            reached = self.publish("much", f"{number} {'x' * 50_000}")
            self.assertTrue(self.expect(good, "EVENT").text.startswith(f"{number} "))
            if reached < 2:
                break
        self.assertEqual(reached, 1)
        self.assertGreaterEqual(self.node.metrics()['relay_closes_total{reason="slow_consumer"}'], 1)


class DocsTests(SynchronousTestCase):
    """Runs the programs in docs/integrations/grpc.md."""

    def test_samples_publish_and_subscribe(self):
        page = PROTO.parent / "integrations" / "grpc.md"
        require("checkout")
        node = shared_node("uv").node
        samples = [sample for sample in samples_of(page) if sample.language == "python"]
        publish, listen = (
            sample.code.replace("localhost:8080", f"127.0.0.1:{node.web}").replace('{"token": "…"}', "{}")
            for sample in samples
        )
        # On a busy machine, a new process and a new node can take longer than the sample allows.
        publish = publish.replace("timeout=5, metadata=key", f"timeout={WAIT_S}")
        environment = {**os.environ, "PYTHONPATH": stub_directory(), "PYTHONUNBUFFERED": "1"}

        def start(code: str) -> subprocess.Popen[str]:
            return subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True, env=environment)

        listening = self.enterContext(start(listen))
        self.addCleanup(listening.kill)
        assert listening.stdout is not None
        reached = ""
        while reached != "1":
            with start(publish) as publishing:
                reached = publishing.communicate(timeout=WAIT_S)[0].strip()
            self.assertIn(reached, ("0", "1"))
        self.assertEqual(listening.stdout.readline(), 'room.1 {"text": "hi"}\n')


class ProxyTests(SynchronousTestCase):
    def test_client_address_survives_nginx(self):
        messages, services = import_stubs()
        node = NodeProcess(CONFIG)
        port = free_port()
        self.addCleanup(node.close)
        node.config["listeners"][0]["protocols"].append("grpc")
        node.config["listeners"][0]["proxies"] = {"trusted": ["127.0.0.1"]}
        node.start()
        ports = {"listen 80 ": f"listen 127.0.0.1:{port} ", "127.0.0.1:8080": f"127.0.0.1:{node.web}"}
        proxy = FrontProxy("nginx", "nginx-grpc.conf", ports, "-c {file}")
        self.addCleanup(proxy.close)
        proxy.start(port)
        with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
            stub = services.RelayStub(channel)
            error = self.assertRaises(grpc.RpcError, stub.Publish, messages.Publish(channel="a"), timeout=WAIT_S)
            self.assertEqual(error.code(), grpc.StatusCode.UNAUTHENTICATED, "without a key only this machine may")
            self.assertTrue(stub.NodeShow(messages.ShowNode(), timeout=WAIT_S, metadata=READER).node)
            token = jwt.encode({"sub": "ann", "exp": 2**32}, jwt.Key.load(SECRET, "HS256"))
            call = stub.Session(iter([messages.Frame(kind="HELLO", body=f'{{"token":"{token}"}}')]), timeout=WAIT_S)
            self.assertEqual(next(call).kind, messages.Frame.WELCOME)
            call.cancel()


class WithoutTests(SynchronousTestCase):
    def test_listener_without_the_api_refuses_operations(self):
        node = NodeProcess({"api": {"this_machine": "admin"}})
        self.addCleanup(node.close)
        node.config["listeners"][0] |= {"protocols": ["http", "grpc"], "grpc": {"api": False}}
        node.start()
        messages, services = import_stubs()
        with grpc.insecure_channel(f"127.0.0.1:{node.web}") as channel:
            stub = services.RelayStub(channel)
            error = self.assertRaises(grpc.RpcError, stub.NodeShow, messages.ShowNode(), timeout=WAIT_S)
        self.assertIn("grpc.api", error.details())

    def test_not_installed(self):
        """Without the ``grpc`` extra the node runs, and tells clients and the operator what is missing."""
        node = NodeProcess(CONFIG)
        self.addCleanup(node.close)
        (node.folder / "sitecustomize.py").write_text(HIDDEN)
        node.start()
        messages, services = import_stubs()
        with grpc.insecure_channel(f"127.0.0.1:{node.web}") as channel:
            error = self.assertRaises(
                grpc.RpcError, services.RelayStub(channel).Publish, messages.Publish(channel="a"), timeout=WAIT_S
            )
            self.assertIn("install relay's grpc extra", error.details())
        node.stop()
        node.config["listeners"][0]["protocols"].append("grpc")
        error = self.assertRaises(RuntimeError, node.start)
        self.assertIn("install relay's grpc extra: pip install 'h2", str(error))


class StopTests(SynchronousTestCase):
    def test_stop_says_goodbye_and_finishes_calls(self):
        messages, services = import_stubs()
        node = NodeProcess(CONFIG | {"timing": {"unready_s": 0, "drain_s": 1}})
        self.addCleanup(node.close)
        node.config["listeners"][0]["protocols"].append("grpc")
        node.start()
        provider = Talker(node.stream)
        self.addCleanup(provider.close)
        provider.ask(kind="register", name="slow")
        with grpc.insecure_channel(f"127.0.0.1:{node.web}") as channel:
            answer = services.RelayStub(channel).Call.future(messages.Call(name="slow"), timeout=WAIT_S)
            call = provider.hear("pull")
            idle = H2Connection(H2Configuration(client_side=True))
            idle.initiate_connection()
            with socket.create_connection(("127.0.0.1", node.web), WAIT_S) as other:
                other.sendall(idle.data_to_send())
                while not any(
                    isinstance(event, SettingsAcknowledged) for event in idle.receive_data(other.recv(65_536))
                ):
                    pass
                node.signal()
                events = idle.receive_data(other.recv(65_536))
            self.assertEqual([vars(event)["error_code"] for event in events], [0], events)
            time.sleep(1.5)  # The provider's turn to be disconnected comes within ``drain_s``.
            provider.tell(kind="reply", seq=call["seq"], text="late")
            self.assertEqual(answer.result().text, "late")


class WorkersTests(SynchronousTestCase):
    def test_any_worker(self):
        """Whichever worker accepts the connection, the API covers all of them."""
        messages, services = import_stubs()
        node = NodeProcess(CONFIG | {"workers": 2})
        self.addCleanup(node.close)
        node.config["listeners"][0]["protocols"].append("grpc")
        node.start()
        listeners = [Talker(node.stream) for _ in range(4)]
        for listener in listeners:
            self.addCleanup(listener.close)
            listener.ask(kind="subscribe", name="all")
        for number in range(8):
            options = (("grpc.use_local_subchannel_pool", 1), ("test", number))  # a connection of its own
            with grpc.insecure_channel(f"127.0.0.1:{node.web}", options) as channel:
                stub = services.RelayStub(channel)
                self.assertEqual(stub.Publish(messages.Publish(channel="all"), timeout=WAIT_S).reached, 4)


class RelayReactorTests(ClientTests):
    reactor = "uv"


class EpollTests(ClientTests):
    reactor = "epoll"


del ClientTests  # so that trial runs only its subclasses
