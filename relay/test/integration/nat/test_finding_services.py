"""Tests that forwards and files reach the client that offers them, beside other programs and after crashes."""

import asyncio
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest import mock

from relay import errors
from relay.client import connect
from relay.client.direct.manager import ConversationManager
from relay.client.direct.services import reach_service
from relay.client.files.receiving import Receiver
from relay.client.files.sending import send
from relay.client.options import ClientOptions, DirectSettings
from relay.client.tunnels import forward, forward_peer
from relay.client.tunnels.forward import Forwards
from relay.client.tunnels.options import Exposure, Forward
from relay.test.support.fixtures.tunnel import Scene, asyncio_test, greeting_service
from relay.test.support.polling import until


class ServiceScene(Scene):
    """Ann uses the services of ``owner``."""

    def setUp(self):
        self.owner = self._testMethodName
        self.ssh = Forward(listen=1, user=self.owner, name="ssh")
        self.visits = []
        self.patch(forward_peer, "DOUBT_S", 0.1)
        self.patch(forward, "FRESH_S", 0)

    async def relayed_client(self, user, **options):
        """Connect a client that ``freeze`` can silence, because it opens no direct paths."""
        options = ClientOptions(direct=DirectSettings(attempts=False), close_timeout_s=0.1, **options)
        return await self.stack.enter_async_context(await connect(self.node.tcp, user=user, options=options))

    def freeze(self, client):
        """Make a client as silent as after a power cut, and return a function that undoes it."""
        patcher = mock.patch.object(client._driver, "_is_draining", True)
        patcher.start()

        def thaw():
            patcher.stop()
            client._driver.run(lambda now: None)

        self.stack.callback(thaw)
        return thaw

    async def provider(self, greeting=b"1", **options):
        client = await self.relayed_client(self.owner, **options)
        forwards = await self.stack.enter_async_context(Forwards(client))
        target = await self.service(greeting_service(greeting))
        forwards.offer(Exposure(kind="tcp", target=target, name="ssh", to=("ann",)))
        return client

    async def application(self):
        """Start a program that accepts every invitation, and return the list of its conversations."""
        conversations = []
        self.accept = mock.Mock(return_value=True)
        (await self.client(self.owner)).on_direct(conversations.append, accept=self.accept)
        return conversations

    async def forwards(self):
        forwards = Forwards(await self.relayed_client("ann"), lambda name, record: self.visits.append(record))
        return await self.stack.enter_async_context(forwards)

    async def receive_files(self, client, accept=lambda incoming: True):
        inbox = Path(self.stack.enter_context(TemporaryDirectory()))
        await self.stack.enter_async_context(Receiver(client, inbox, accept))
        return inbox

    async def send_file(self):
        await send(await self.client("ann"), Path(__file__), self.owner, name="sent")


class BesideAnApplicationTests(ServiceScene):
    def setUp(self):
        super().setUp()
        handle_invite = ConversationManager._handle_invite

        async def let_application_win(manager, request):
            if "" not in manager._acceptors:
                await asyncio.sleep(0.1)
            return await handle_invite(manager, request)

        self.patch(ConversationManager, "_handle_invite", let_application_win)

    @asyncio_test
    async def test_forward_does_not_disturb_the_application(self):
        await self.provider()
        await self.application()
        port = await (await self.forwards()).forward(self.ssh, port=0)
        self.assertEqual(await self.first(port), b"1")
        self.accept.assert_not_called()

    @asyncio_test
    async def test_file_does_not_disturb_the_application(self):
        inbox = await self.receive_files(await self.client(self.owner))
        await self.application()
        await self.send_file()
        self.assertTrue((inbox / "sent").exists())
        self.accept.assert_not_called()

    @asyncio_test
    async def test_file_bypasses_a_newer_client_that_is_silent(self):
        inbox = await self.receive_files(await self.client(self.owner))
        self.freeze(await self.relayed_client(self.owner))
        await self.send_file()
        self.assertTrue((inbox / "sent").exists())

    @asyncio_test
    async def test_file_makes_no_call_to_the_receivers_application(self):
        client = await self.client(self.owner)
        calls = []
        client.on_call("**", calls.append)
        await self.receive_files(client)
        await self.send_file()
        self.assertEqual(calls, [])

    @asyncio_test
    async def test_declined_file_is_reported_as_declined(self):
        await self.receive_files(await self.client(self.owner), accept=lambda incoming: False)
        await self.application()
        await self.refused(errors.Refused, "has declined sent", self.send_file())

    @asyncio_test
    async def test_application_is_not_taken_for_a_provider(self):
        conversations = await self.application()
        await self.refused(errors.Refused, "does not serve ssh", (await self.forwards()).forward(self.ssh, port=0))
        (conversation,) = conversations
        await conversation.wait_closed()

    @asyncio_test
    async def test_services_and_application_share_one_client(self):
        client = await self.provider()
        conversations = []
        client.on_direct(conversations.append)
        await self.receive_files(client)
        port = await (await self.forwards()).forward(self.ssh, port=0)
        await self.send_file()
        await (await self.client("ann")).direct(self.owner, info="game")
        await until(lambda: conversations)
        self.assertEqual(await self.first(port), b"1")
        self.assertEqual([conversation.info for conversation in conversations], ["game"])

    @asyncio_test
    async def test_lookup_hides_a_service_from_other_users(self):
        await self.provider()
        lookup = (await self.client("eve"))._conversations.find_provider(self.owner, "service:tunnel:ssh")
        await self.refused(errors.NoReceiver, "not connected", lookup)

    @asyncio_test
    async def test_lookup_never_reaches_the_application(self):
        await self.application()
        lookup = (await self.client("eve"))._conversations.find_provider(self.owner, "")
        await self.refused(errors.NoReceiver, "not connected", lookup)

    @asyncio_test
    async def test_invitation_is_declined_unless_accept_returns_a_true_value(self):
        callee = await self.relayed_client(self.owner)
        callee.on_direct(lambda direct: None, accept=lambda invitation: invitation.info)
        ann = await self.relayed_client("ann")
        for verdict in (False, None, 0, ""):
            await self.refused(errors.Refused, "declined", ann.direct(self.owner, info=verdict))
        self.assertEqual((await ann.direct(self.owner, info="yes")).user, self.owner)


class SilentProviderTests(ServiceScene):
    @asyncio_test
    async def test_first_connection_finds_a_restarted_provider(self):
        crashed = await self.provider()
        port = await (await self.forwards()).forward(self.ssh, port=0)
        self.freeze(crashed)
        await self.provider(b"2")
        self.assertEqual(await self.first(port), b"2")

    @asyncio_test
    async def test_provider_is_found_while_a_dead_session_is_being_invited(self):
        crashed = await self.provider()
        self.freeze(crashed)
        forwarding = asyncio.create_task((await self.forwards()).forward(self.ssh, port=0))
        await until(lambda: "$direct.ring" in repr(crashed._driver._effect_queue))
        await self.provider(b"2")
        self.assertEqual(await self.first(await forwarding), b"2")

    @asyncio_test
    async def test_open_connection_survives_being_replaced(self):
        paused = await self.provider()
        port = await (await self.forwards()).forward(self.ssh, port=0)
        reader, writer = await self.visit(port)
        await reader.readexactly(1)
        thaw = self.freeze(paused)
        await self.provider(b"2")
        await self.first(port)
        thaw()
        writer.write(b"still here")
        self.assertEqual(await reader.readexactly(10), b"still here")

    @asyncio_test
    async def test_waiting_connection_is_reported_and_then_served(self):
        paused = await self.provider()
        port = await (await self.forwards()).forward(self.ssh, port=0)
        self.patch(forward, "ANSWER_S", 0.3)
        thaw = self.freeze(paused)
        reader, _ = await self.visit(port)
        await until(lambda: self.visits)
        self.assertIn(f"still waiting: {self.owner}:ssh has not answered", self.visits[0].error)
        thaw()
        self.assertEqual(await reader.read(1), b"1")

    @asyncio_test
    async def test_provider_that_was_only_slow_is_invited_again(self):
        sessions = []
        is_replacing = asyncio.Event()

        async def observe(*arguments, skipped):
            if skipped:
                is_replacing.set()
            sessions.append(await reach_service(*arguments, skipped=skipped))
            return sessions[-1]

        self.patch(forward_peer, "reach_service", observe)
        paused = await self.provider()
        port = await (await self.forwards()).forward(self.ssh, port=0)
        thaw = self.freeze(paused)
        reader, _ = await self.visit(port)
        await is_replacing.wait()
        sessions[0].direct.abort()
        thaw()
        self.assertEqual(await reader.read(1), b"1")

    @asyncio_test
    async def test_connection_is_closed_with_the_cause(self):
        self.freeze(await self.provider())
        self.patch(forward, "ANSWER_S", 0.2)
        port = await (await self.forwards()).listen(self.ssh, lambda error: None, port=0)
        self.assertEqual(await self.first(port), b"")
        self.assertIn(f"{self.owner}:ssh has not answered for 0.2 s", self.visits[0].error)

    @asyncio_test
    async def test_provider_ends_a_conversation_that_is_never_used(self):
        await self.provider(request_timeout_s=0.5)
        direct = await (await self.relayed_client("ann")).direct(self.owner, info={"tunnel": "ssh"})
        self.assertIsNone(await direct.wait_closed())

    @asyncio_test
    async def test_listening_forward_reports_each_change_once(self):
        self.patch(forward_peer, "WATCH_S", 0.01)
        states = []
        port = await (await self.forwards()).listen(self.ssh, states.append, port=0)
        self.assertEqual(await self.first(port), b"")

        provider = await self.provider()
        await until(lambda: None in states)
        self.assertEqual(await self.first(port), b"1")

        await provider.close()
        await until(lambda: states[-1] is not None)
        self.assertEqual([state is None for state in states], [False, True, False])
        self.assertIsInstance(states[0], errors.NoReceiver)
