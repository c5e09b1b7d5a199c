"""Runs the HTTP API tests against ``AdminResource``, mounted under a prefix in an application's own ``Site``."""

from twisted.trial.unittest import SynchronousTestCase

from relay.http.message import Response, RouteLimits
from relay.http.resource import STALL_S
from relay.http.site import Route
from relay.test.support.fakes import WireTransport
from relay.test.support.fixtures.admin_resource import ResourceTalk
from relay.test.support.fixtures.http import Later, mirror


def get(path, method="GET"):
    return f"{method} {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()


class ResourceTests(SynchronousTestCase):
    """What the adapter itself does."""

    def test_routes_see_the_path_below_the_prefix_undecoded(self):
        (answer,) = ResourceTalk(Route("GET", "/a/*", mirror)).ask(get("/a/b%2Fc?d=1"))
        self.assertEqual(answer.body, b"GET /a/b%2Fc d=1 localhost ")

    def test_root_redirects_to_the_console(self):
        talk = ResourceTalk()
        (with_slash,) = talk.ask(get("/"))
        WireTransport.feed(talk.transport, get("/tools/relay"))
        (without_slash,) = talk.ask(b"")
        self.assertEqual(
            [each.headers[b"location"] for each in (with_slash, without_slash)], [b"./console", b"./relay/console"]
        )

    def test_body_over_the_limit_is_rejected(self):
        talk = ResourceTalk(Route("POST", "/a", mirror, RouteLimits(body_bytes_max=3)))
        self.assertEqual(talk.status(b"POST /a HTTP/1.1\r\nHost: h\r\nContent-Length: 4\r\n\r\nabcd"), 413)

    def test_slow_handler_times_out(self):
        talk = ResourceTalk(Route("GET", "/a", Later(), RouteLimits(answer_s=5)))
        self.assertEqual(talk.ask(get("/a")), [])
        talk.clock.advance(5)
        self.assertEqual(talk.status(b""), 503)

    def test_exception_is_logged_and_answered_with_500(self):
        async def broken(request):
            raise ZeroDivisionError

        self.assertEqual(ResourceTalk(Route("GET", "/a", broken)).status(get("/a")), 500)
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)

    def test_pipelined_requests_wait_for_a_client_that_does_not_read(self):
        served = []

        async def page(request):
            served.append(request)
            return Response(b"page")

        talk = ResourceTalk(Route("GET", "/a", page))
        channel, aborted = talk.transport.protocol, []
        channel = getattr(channel, "_channel", channel)
        talk.transport.write = lambda data: channel.pauseProducing()
        talk.transport.abortConnection = lambda: aborted.append(True)
        channel.dataReceived(get("/tools/relay/a") * 5)
        self.assertEqual(len(served), 1)
        talk.clock.advance(STALL_S - 1)
        channel.resumeProducing()
        talk.clock.advance(STALL_S - 1)
        self.assertEqual((len(served), aborted), (2, []))
        talk.clock.advance(1)
        self.assertEqual(aborted, [True])

    def test_stream_is_closed_when_the_client_disconnects(self):
        closed = []

        async def pieces():
            try:
                yield b"first"
                await Later()(None)
            finally:
                closed.append(True)

        async def stream(request):
            return Response(pieces(), heartbeat=(15, b"beat"))

        talk = ResourceTalk(Route("GET", "/a", stream))
        talk.transport.feed(get("/a"))
        talk.clock.advance(15)
        self.assertRegex(talk.transport.take(), rb"(?s)first.*beat")
        talk.transport.loseConnection()
        talk.transport.settle()
        self.assertEqual((closed, talk.clock.getDelayedCalls()), ([True], []))
