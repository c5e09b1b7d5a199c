"""Fakes for the tests of authentication, handlers and hooks."""

from __future__ import annotations

from typing import Any

import attrs
from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import Clock
from twisted.python.failure import Failure
from twisted.web.client import ResponseDone
from twisted.web.http_headers import Headers
from twisted.web.iweb import IAgent
from zope.interface import implementer

from relay.config.auth import EVERYTHING, Permit
from relay.core.identity import Identity
from relay.core.permissions import Permissions, permissions_for
from relay.core.sessions.base_peer import BasePeer
from relay.errors import RelayError, Unsupported
from relay.interfaces import INode, IResponder
from relay.test.support.fakes import idle_outbox
from relay.wire.binary import encode_frame
from relay.wire.contracts import BINARY_MESSAGE
from relay.wire.message import Fields, Message, Sender


class FakePeer(BasePeer):
    """A peer that records what it is sent. The keywords set its attributes."""

    def __init__(self, **attributes: Any) -> None:
        super().__init__("tcp", "relay", BINARY_MESSAGE, encode_frame, idle_outbox())
        self.address = "127.0.0.1"
        self.listener = "stream"
        self.local = True
        self.queued = 0
        self.sent: list[bytes] = []
        for name, value in attributes.items():
            assert hasattr(self, name), name
            setattr(self, name, value)

    def send(self, frame: bytes, key: str | None = None, flags: int = 0) -> None:
        self.sent.append(frame)

    async def challenge(self, question: Any) -> Any:
        raise Unsupported("no challenges")

    def queued_bytes(self) -> int:
        return self.queued


@attrs.define(eq=False)
class FakeRealm:
    name: str = "default"


@attrs.define(eq=False)
class FakeSession:
    """The parts of a session that handlers and hooks can see."""

    id: str = "s-1"
    realm: FakeRealm = attrs.Factory(FakeRealm)
    user: str = "ann"
    device: str = ""
    sender: Sender = attrs.field(factory=lambda: Sender("default", "ann", "s-1"))
    peer: FakePeer | None = attrs.Factory(FakePeer)
    identity: Identity = attrs.field(factory=lambda: Identity("ann", "default", Permissions(Permit()), "anonymous"))
    budget_owner: None = None


@implementer(IResponder)
class FakeResponder:
    """Records a call's replies as ``(body, codec, more)``, or its error."""

    def __init__(self) -> None:
        self.done = False
        self.on_cancel = None
        self.replies: list[tuple[bytes, int, bool]] = []
        self.fields: list[Fields | None] = []
        self.error: RelayError | None = None

    def reply(self, body: bytes, codec: int, more: bool = False, fields: Fields | None = None) -> None:
        if not self.done:
            self.replies.append((body, codec, more))
            self.fields.append(fields)
            self.done = not more

    def fail(self, error: RelayError) -> None:
        if not self.done:
            self.done = True
            self.error = error

    def cancel(self) -> None:
        """Simulate the caller cancelling the call."""
        self.done = True
        if self.on_cancel is not None:
            self.on_cancel()


@implementer(INode)
class FakeNode:
    """Records handlers' requests to the node. Calls wait in ``pulled`` until the test answers them."""

    def __init__(self) -> None:
        self.pushed: list[tuple[Any, Message]] = []
        self.pulled: list[tuple[Any, Message, float | None, Deferred[Message]]] = []
        self.cancelled_calls: list[Any] = []
        self.published: list[tuple[str, Message]] = []
        self.pushed_to_users: list[tuple[str, str, str, Message]] = []
        self.bound: list[tuple[Any, str]] = []
        self.operated: list[tuple[str, dict[str, Any], str]] = []
        self.members: dict[Any, tuple[str, str]] = {}
        self.later = False

    def push_session(self, session: Any, message: Message) -> None:
        self.pushed.append((session, message))

    def call_session(self, session: Any, message: Message, deadline_s: float | None) -> Deferred[Message]:
        waiting: Deferred[Message] = Deferred(self.cancelled_calls.append)
        self.pulled.append((session, message, deadline_s, waiting))
        return waiting

    pull_session = call_session

    def push_user(self, realm: str, user: str, device: str, message: Message) -> tuple[int, int]:
        self.pushed_to_users.append((realm, user, device, message))
        return 2, 1

    async def push_user_and_count(self, realm: str, user: str, device: str, message: Message) -> tuple[int, int]:
        return self.push_user(realm, user, device, message)

    def publish(self, realm: str, message: Message) -> Any:
        self.published.append((realm, message))
        return succeed(3) if self.later else 3

    def history(
        self,
        channel: str,
        after: int = 0,
        before: int = 0,
        since_time: int = 0,
        limit: int = 100,
        backwards: bool = False,
        realm: str = "default",
    ) -> Deferred[Any]:
        raise AssertionError("not expected here")

    def operate(self, operation: str, request: Any, realm: str = "") -> Deferred[Any]:
        self.operated.append((operation, dict(request), realm))
        return succeed(None)

    def bind(self, session: Any, user: str) -> None:
        self.bound.append((session, user))
        session.identity = attrs.evolve(session.identity, user=user)

    def subscribe(self, session: Any, channel: str, role: str = "") -> None:
        self.members[session] = (channel, role)

    def unsubscribe(self, session: Any, channel: str) -> bool:
        return self.members.pop(session, None) is not None

    def subscribe_user(self, realm: str, user: str, channel: str, role: str = "") -> None:
        self.members[realm, user] = (channel, role)

    def unsubscribe_user(self, realm: str, user: str, channel: str) -> bool:
        return self.members.pop((realm, user), None) is not None


class ThreadlessReactor(Clock):
    """A fake reactor and thread pool whose jobs run only when ``run_threads`` is called."""

    def __init__(self) -> None:
        super().__init__()
        self.jobs: list[Any] = []

    def callFromThread(self, function: Any, *args: Any) -> None:
        function(*args)

    def callInThreadWithCallback(self, on_result: Any, function: Any, *args: Any, **kwargs: Any) -> None:  # noqa: N802
        """Queue a thread pool job."""
        self.jobs.append((on_result, function, args, kwargs))

    def run_threads(self) -> int:
        """Run the queued jobs, and any that they queue. Return the number that ran."""
        count = 0
        while self.jobs:
            on_result, function, args, kwargs = self.jobs.pop(0)
            on_result(True, function(*args, **kwargs))
            count += 1
        return count


def identity(user: str = "ann", realm: str = "", method: str = "fake") -> Identity:
    """Return an identity with all permissions."""
    return Identity(user=user, realm=realm, permissions=permissions_for(EVERYTHING, user), method=method)


class FakeBody:
    """The transport of a response's body."""

    def __init__(self) -> None:
        self.aborted = False

    def abortConnection(self) -> None:
        self.aborted = True


@attrs.define(eq=False)
class FakeResponse:
    """An HTTP response whose body arrives in ``chunks``. If ``ends`` is False, the body never finishes."""

    code: int
    chunks: list[bytes]
    ends: bool = True
    body: FakeBody = attrs.Factory(FakeBody)
    headers: Headers = attrs.Factory(Headers)

    def deliverBody(self, protocol: Any) -> None:  # noqa: N802 - Twisted's name
        protocol.transport = self.body
        for chunk in self.chunks:
            protocol.dataReceived(chunk)
        if self.ends:
            protocol.connectionLost(Failure(ResponseDone()))


@implementer(IAgent)
class FakeAgent:
    """An HTTP agent whose requests wait in ``asked``. ``seen`` has the method, URL, headers and body of each."""

    def __init__(self) -> None:
        self.asked: list[Deferred[Any]] = []
        self.seen: list[tuple[bytes, bytes, Headers, bytes]] = []
        self.cancelled = 0

    def request(self, method: bytes, uri: bytes, headers: Any = None, bodyProducer: Any = None) -> Any:  # noqa: N803
        body: list[bytes] = []
        if bodyProducer is not None:
            written = BytesConsumer(body)
            bodyProducer.startProducing(written)
        self.seen.append((method, uri, headers, b"".join(body)))
        self.asked.append(Deferred(self._cancelled))
        return self.asked[-1]

    def _cancelled(self, waiting: Deferred[Any]) -> None:
        self.cancelled += 1
        self.asked.remove(waiting)

    def answer(self, code: int, *chunks: bytes, ends: bool = True, **headers: str) -> FakeResponse:
        """Respond to the oldest request. Underscores in header names become hyphens."""
        fields = Headers({name.replace("_", "-"): [value] for name, value in headers.items()})
        response = FakeResponse(code, list(chunks), ends, headers=fields)
        self.asked.pop(0).callback(response)
        return response

    def fail(self, error: Exception) -> None:
        """Fail the oldest request."""
        self.asked.pop(0).errback(error)


class BytesConsumer:
    """Collects a body producer's output."""

    def __init__(self, into: list[bytes]) -> None:
        self._into = into

    def write(self, data: bytes) -> None:
        self._into.append(data)
