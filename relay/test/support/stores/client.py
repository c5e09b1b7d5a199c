"""A blocking client for relay's protocol that hides nothing: it never retries, reorders or removes duplicates."""

import json
from collections import defaultdict

from twisted.internet import reactor
from twisted.internet.endpoints import TCP4ClientEndpoint, connectProtocol
from twisted.protocols.basic import Int32StringReceiver

from relay.test.support.stores.operations import operation_of
from relay.wire import kinds
from relay.wire.binary import decode_frame, encode_frame
from relay.wire.message import Message

ANSWER_S = 2.0
FIELD_NUMBERS = {name: number for number, (name, _) in kinds.FIELDS.items()}


class Refused(Exception):
    """The node has answered with the error ``name``, or not at all."""

    def __init__(self, name, details):
        super().__init__(name, details)
        self.name = name


def body_of(message):
    """Return the value of a JSON body, or None if the body is empty."""
    return json.loads(message.body) if message.body else None


class Client(Int32StringReceiver):
    """One session.

    Attributes:
        inbound: The events and jobs that have arrived.
        performed: A counter to which each successful request is added, under the name of its operation.
    """

    def __init__(self, clock, performed):
        self.inbound = []
        self.performed = performed
        self._clock = clock
        self._welcome = None
        self._goodbye = ""
        self._seq = 0
        self._received_count = 0
        self._replies = defaultdict(list)

    def log_in(self, port, token):
        """Connect, and return this client. Raises ``Refused``."""
        connectProtocol(TCP4ClientEndpoint(reactor, "127.0.0.1", port), self)
        assert self._clock.run_until(lambda: self.connected, ANSWER_S), "the node does not listen"
        self.transport.setTcpNoDelay(True)
        self.transport.write(kinds.PREFACE)
        self._send(kinds.HELLO, body={"features": ["renew"], "token": token})
        self._clock.run_until(lambda: self._welcome or self._goodbye, ANSWER_S)
        if self._welcome is None:
            raise Refused("login refused" if self._goodbye else "no answer", self._goodbye)
        return self

    def disconnect(self):
        """Close the connection without a goodbye. The session ends, because it cannot be resumed."""
        self.transport.loseConnection()

    def stringReceived(self, string):  # noqa: N802 - Twisted's name
        message = decode_frame(string)
        if message.kind >= kinds.SESSION_KIND_MIN:
            self._received_count += 1
        if message.kind == kinds.WELCOME:
            self._welcome = message
        elif message.kind == kinds.PING:
            self._send(kinds.PONG, seq=message.seq, received=self._received_count)
        elif message.kind in (kinds.REPLY, kinds.ERROR):
            self._replies[message.seq].append(message)
        elif message.kind == kinds.GOODBYE:
            self._goodbye = message.body.decode()
        elif message.kind != kinds.PONG:
            self.inbound.append(message)

    def _send(self, kind, name="", body=None, flags=0, seq=0, **fields):
        numbered = {FIELD_NUMBERS[field]: value for field, value in fields.items() if value not in (None, "")}
        content, codec = (b"", 0) if body is None else (json.dumps(body).encode(), kinds.JSON)
        self.sendString(encode_frame(Message(kind, name, content, codec, flags, seq, numbered or None)))

    def request_all(self, kind, name, body=None, **fields):
        """Send a request, and return all its replies. Raises ``Refused``."""
        self._seq += 1
        replies = self._replies[self._seq]
        self._send(kinds.KIND_NUMBERS[kind], name, body, seq=self._seq, **fields)
        if not self._clock.run_until(lambda: replies and not replies[-1].flags & kinds.MORE, ANSWER_S):
            raise Refused("no answer", f"{kind} {name} {self._goodbye}")
        del self._replies[self._seq]
        if replies[-1].kind == kinds.ERROR:
            raise Refused(replies[-1].get(kinds.ERROR_NAME), replies[-1].body.decode())
        self.performed[operation_of(kind, name, body)] += 1
        return replies

    def request(self, kind, name, body=None, **fields):
        """Send a request, and return its only reply. Raises ``Refused``."""
        (reply,) = self.request_all(kind, name, body, **fields)
        return reply

    def call(self, procedure, /, **arguments):
        """Call a procedure with those arguments that are not None, and return its result. Raises ``Refused``."""
        given = {name: value for name, value in arguments.items() if value is not None}
        return body_of(self.request("pull", procedure, given))

    def take_inbound(self):
        inbound, self.inbound = self.inbound, []
        return inbound
