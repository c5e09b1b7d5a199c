"""Runs the HTTP API tests against ``AdminResource``, mounted under a prefix in an application's own ``Site``."""

from twisted.internet.defer import Deferred
from twisted.internet.error import ConnectionDone
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.util import DeferredResource

from relay.admin import AdminResource
from relay.http.message import Response, RouteLimits
from relay.http.resource import STALL_S
from relay.http.site import Route
from relay.test.support.fakes import WireTransport
from relay.test.support.fixtures.admin_resource import ResourceConversation
from relay.test.support.fixtures.http import DeferredHandler, mirror


def get(path, method="GET"):
    return f"{method} {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()


class ResourceTests(SynchronousTestCase):
    def test_routes_see_the_path_below_the_prefix_undecoded(self):
        (answer,) = ResourceConversation(Route("GET", "/a/*", mirror)).ask(get("/a/b%2Fc?d=1"))
        self.assertEqual(answer.body, b"GET /a/b%2Fc d=1 localhost ")

    def test_root_redirects_to_the_console(self):
        conversation = ResourceConversation()
        (with_slash,) = conversation.ask(get("/"))
        WireTransport.feed(conversation.transport, get("/tools/relay"))
        (without_slash,) = conversation.ask(b"")
        self.assertEqual(
            [response.headers[b"location"] for response in (with_slash, without_slash)],
            [b"./console", b"./relay/console"],
        )

    def test_request_whose_client_has_left_is_ignored(self):
        """``twisted.web.guard`` renders a resource after a slow login, whether or not the client has waited."""
        handler = DeferredHandler()
        for path in ("/", "/a"):
            login = Deferred()
            conversation = ResourceConversation(Route("GET", "/a", handler))
            root = conversation.transport.protocol.site.resource
            root.children[b"tools"].putChild(b"relay", DeferredResource(login))
            conversation.ask(get(path))
            conversation.transport.protocol.connectionLost(Failure(ConnectionDone()))
            login.callback(AdminResource(conversation))
            self.successResultOf(login)
            self.assertEqual((self.flushLoggedErrors(), conversation.transport.take()), ([], b""))

    def test_body_over_the_limit_is_rejected(self):
        conversation = ResourceConversation(Route("POST", "/a", mirror, RouteLimits(body_bytes_max=3)))
        self.assertEqual(conversation.status(b"POST /a HTTP/1.1\r\nHost: h\r\nContent-Length: 4\r\n\r\nabcd"), 413)

    def test_slow_handler_times_out(self):
        conversation = ResourceConversation(Route("GET", "/a", DeferredHandler(), RouteLimits(answer_s=5)))
        self.assertEqual(conversation.ask(get("/a")), [])
        conversation.clock.advance(5)
        self.assertEqual(conversation.status(b""), 503)

    def test_exception_is_logged_and_answered_with_500(self):
        async def broken(request):
            raise ZeroDivisionError

        self.assertEqual(ResourceConversation(Route("GET", "/a", broken)).status(get("/a")), 500)
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)

    def test_pipelined_requests_wait_for_a_client_that_does_not_read(self):
        served = []

        async def page(request):
            served.append(request)
            return Response(b"page")

        conversation = ResourceConversation(Route("GET", "/a", page))
        channel = conversation.transport.protocol
        aborted = []
        channel = getattr(channel, "_channel", channel)
        conversation.transport.write = lambda data: channel.pauseProducing()
        conversation.transport.abortConnection = lambda: aborted.append(True)

        channel.dataReceived(get("/tools/relay/a") * 5)
        self.assertEqual(len(served), 1)
        conversation.clock.advance(STALL_S - 1)
        channel.resumeProducing()
        conversation.clock.advance(STALL_S - 1)
        self.assertEqual((len(served), aborted), (2, []))

        conversation.clock.advance(1)
        self.assertEqual(aborted, [True])

    def test_stream_is_closed_when_the_client_disconnects(self):
        closed = []

        async def pieces():
            try:
                yield b"first"
                await DeferredHandler()(None)
            finally:
                closed.append(True)

        async def stream(request):
            return Response(pieces(), heartbeat=(15, b"beat"))

        conversation = ResourceConversation(Route("GET", "/a", stream))
        conversation.transport.feed(get("/a"))
        conversation.clock.advance(15)
        self.assertRegex(conversation.transport.take(), rb"(?s)first.*beat")

        conversation.transport.loseConnection()
        conversation.transport.settle()
        self.assertEqual((closed, conversation.clock.getDelayedCalls()), ([True], []))
