"""Tests of the layer for Django Channels, against a node that has the guide's configuration."""

import asyncio
import contextlib
import signal
import subprocess
import sys
import tempfile
import time

import jwt
from channels.exceptions import ChannelFull, InvalidChannelLayerError, MessageTooLarge
from django.utils.safestring import mark_safe

from relay.bench.certificates import make_certificate
from relay.channels import RelayChannelLayer, _connection, _layer, _mailboxes, _router
from relay.client import connect
from relay.errors import Denied, LimitExceeded, Unauthenticated, Unavailable
from relay.test.support.fixtures.channel_layer import LayerTestCase, channel_layers, layer_test, password_of, say
from relay.test.support.polling import TIMEOUT_S, until
from relay.util.ports import free_port

SECRET = "the secret with which the tests sign tokens"
ISSUER = {"algorithms": ["HS256"], "secret": SECRET, "permissions": {"subscribe": ["chat.**"], "publish": ["chat.**"]}}


def sign(**claims):
    return jwt.encode(
        {"sub": "ann", "realm": "shop", "exp": time.time() + 3600, **claims}, jwt.Key.load(SECRET, "HS256")
    )


async def new_member(layer, group="room"):
    channel = await layer.new_channel()
    await layer.group_add(group, channel)
    return channel


async def receive_values(layer, channel, count):
    return [(await layer.receive(channel))["value"] for _ in range(count)]


async def start_receiving(layer, channel):
    receiving = asyncio.create_task(layer.receive(channel))
    await asyncio.sleep(0)
    return receiving


async def cancel(task):
    task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await task


class NodeTestCase(LayerTestCase):
    def setUp(self):
        self.patch(_router, "REPLY_WAIT_S", 5 * TIMEOUT_S)

    async def broadcast(self, layer, *values):
        """Send to the group ``room``, and wait until its members in ``layer`` have been given the messages."""
        witness = await new_member(layer)
        for value in values:
            await layer.group_send("room", say(value))
            await layer.receive(witness)
        await layer.group_discard("room", witness)

    async def assert_empty(self, layer, channel):
        await layer.send(channel, say("the end"))
        self.assertEqual(await layer.receive(channel), say("the end"))

    async def open_client(self, **credentials):
        credentials = credentials or {"user": "shop-channels", "password": password_of("shop")}
        return await self.stack.enter_async_context(await connect(*self.urls, **credentials))

    def skip_ahead(self, module, seconds):
        self.patch(module, "monotonic", lambda: time.monotonic() + seconds)


class ConsumerChannelTests(NodeTestCase):
    def setUp(self):
        super().setUp()
        self.start_node()

    @layer_test
    async def test_each_member_gets_a_copy_with_plain_values(self):
        layer = self.create_layer()
        channels = [await new_member(layer, ".a..b"), await new_member(layer, ".a..b")]
        await self.create_layer().group_send(".a..b", say((b"\xff", mark_safe("<b>"), None, {"a": 1.5})))
        for channel in channels:
            message = await layer.receive(channel)
            self.assertEqual(message.pop("value"), [b"\xff", "<b>", None, {"a": 1.5}])

    @layer_test
    async def test_another_process_adds_and_discards_a_channel(self):
        owner, other = self.create_layer(), self.create_layer()
        channel = await owner.new_channel()
        await other.group_add("room", channel)
        await other.group_send("room", say(1))
        self.assertEqual(await owner.receive(channel), say(1))
        await other.group_discard("room", channel)
        await self.broadcast(owner, 2)
        await self.assert_empty(owner, channel)

    @layer_test
    async def test_the_channel_of_an_ended_process_causes_neither_an_error_nor_a_wait(self):
        owner, other = self.create_layer(), self.create_layer()
        channel = await owner.new_channel()
        await owner.close()
        await other.send(channel, say(1))
        await other.group_add("room", channel)
        await other.group_discard("room", channel)

    @layer_test
    async def test_only_the_owner_can_receive(self):
        owner, other = self.create_layer(), self.create_layer()
        await other.new_channel()
        with self.assertRaisesRegex(AssertionError, "belongs to another process"):
            await other.receive(await owner.new_channel())

    @layer_test
    async def test_a_member_that_returns_gets_no_earlier_messages(self):
        layer = self.create_layer()
        channel = await new_member(layer)
        await layer.group_discard("room", channel)
        await layer.group_send("room", say(1))
        await layer.group_add("room", channel)
        await layer.group_send("room", say(2))
        self.assertEqual(await layer.receive(channel), say(2))

    @layer_test
    async def test_a_full_channel_refuses_every_sender_and_is_skipped_by_groups(self):
        owner = self.create_layer(channel_capacity={"specific.*": 2})
        channel = await new_member(owner)
        await self.broadcast(owner, 1, 2, 3)
        for sender in (owner, self.create_layer()):
            with self.assertRaisesRegex(ChannelFull, "raise capacity"):
                await sender.send(channel, say(4))
        self.assertEqual(await receive_values(owner, channel, 2), [1, 2])
        await self.assert_empty(owner, channel)

    @layer_test
    async def test_the_backlog_of_a_running_consumer_is_bounded(self):
        self.patch(_mailboxes, "BACKLOG_MAX", 3)
        layer = self.create_layer(capacity=1)
        channel = await new_member(layer)
        await self.assert_empty(layer, channel)
        await self.broadcast(layer, 1, 2, 3, 4)
        self.assertEqual(await receive_values(layer, channel, 3), [1, 2, 3])
        await self.assert_empty(layer, channel)

    @layer_test
    async def test_unread_messages_expire(self):
        layer = self.create_layer()
        channel = await layer.new_channel()
        await layer.send(channel, say(1))
        self.skip_ahead(_mailboxes, 61)
        self.skip_ahead(_connection, 61)
        await self.assert_empty(layer, channel)

    @layer_test
    async def test_memberships_expire_unless_they_are_renewed(self):
        layer = self.create_layer(group_expiry=1000)
        renewed, expired = await new_member(layer), await new_member(layer)
        self.skip_ahead(_router, 600)
        await layer.group_add("room", renewed)
        self.skip_ahead(_router, 1200)
        await layer.group_send("room", say(1))
        self.assertEqual(await layer.receive(renewed), say(1))
        await self.assert_empty(layer, expired)

    @layer_test
    async def test_a_cancelled_receive_keeps_the_membership(self):
        layer = self.create_layer()
        channel = await new_member(layer)
        await cancel(await start_receiving(layer, channel))
        await layer.group_send("room", say(1))
        self.assertEqual(await layer.receive(channel), say(1))

    @layer_test
    async def test_a_consumer_that_ends_without_leaving_its_group_is_forgotten(self):
        self.patch(_router, "SWEEP_INTERVAL_S", 0.01)
        layer = self.create_layer()
        channel = await new_member(layer)
        await cancel(await start_receiving(layer, channel))
        await self.broadcast(layer, 1)
        self.skip_ahead(_mailboxes, 61)
        await until(lambda: channel not in layer._router.mailboxes)
        await until(lambda: "shop.channels.group.room" not in layer._router.connection.client._core.subscriptions)

    @layer_test
    async def test_a_consumer_that_leaves_its_group_is_forgotten_at_once(self):
        layer = self.create_layer()
        channel = await new_member(layer)
        await self.assert_empty(layer, channel)
        await layer.group_discard("room", channel)
        self.assertNotIn(channel, layer._router.mailboxes)

    @layer_test
    async def test_flush_empties_groups_and_channels(self):
        layer = self.create_layer()
        channel = await new_member(layer)
        await layer.send(channel, say(1))
        await layer.send("jobs", say(2))
        await layer.flush()
        await self.broadcast(layer, 3)
        await self.assert_empty(layer, channel)
        await self.assert_empty(layer, "jobs")

    @layer_test
    async def test_repeated_and_foreign_publications_are_ignored(self):
        layer, client = self.create_layer(), await self.open_client()
        channel = await new_member(layer)
        await layer.group_send("room", say(1))
        (event,) = (await client.history("shop.channels.group.room")).events
        with self.assertLogs("relay.channels", "WARNING"):
            await client.publish(event.name, event.body)
            await client.publish(event.name, "hello")
            await layer.group_send("room", say(2))
            self.assertEqual(await receive_values(layer, channel, 2), [1, 2])

    @layer_test
    async def test_blocking_code_sends_before_and_after_a_fork(self):
        await self.check_sending_around("os.fork()")

    @layer_test
    async def test_blocking_code_sends_after_a_fork_without_hooks(self):
        await self.check_sending_around("fork_without_hooks()")

    async def check_sending_around(self, fork):
        layer = self.create_layer()
        channel = await new_member(layer)
        program = f"""if True:
            import os
            from asgiref.sync import async_to_sync
            from relay.channels import RelayChannelLayer
            from relay.test.support.hookless_fork import fork_without_hooks

            layer = RelayChannelLayer(**{channel_layers(self.urls)["default"]["CONFIG"]})
            async_to_sync(layer.group_send)("room", dict(value="before"))
            if is_parent := {fork}:
                os.wait()
            async_to_sync(layer.group_send)("room", dict(value="parent" if is_parent else "child"))
        """
        await asyncio.to_thread(subprocess.run, [sys.executable, "-c", program], check=True, timeout=TIMEOUT_S)
        self.assertEqual(await receive_values(layer, channel, 3), ["before", "child", "parent"])


class NamedChannelTests(NodeTestCase):
    def setUp(self):
        super().setUp()
        self.start_node(queues=[{"pattern": "shop.channels.worker.small", "messages_max": 1}])

    @layer_test
    async def test_a_receiver_takes_only_what_it_asks_for(self):
        first, second = self.create_layer(), self.create_layer()
        await cancel(await start_receiving(second, "jobs"))
        await second.new_channel()  # The node has now seen the cancellation.
        for number in range(4):
            await first.send("jobs", say(number))
        received = [await layer.receive("jobs") for layer in (first, second, second, first)]
        self.assertEqual(received, [say(number) for number in range(4)])

    @layer_test
    async def test_receivers_in_one_process_share_the_messages(self):
        layer = self.create_layer()
        receivers = [await start_receiving(layer, "jobs") for _ in range(3)]
        for number in range(3):
            await layer.send("jobs", say(number))
        self.assertCountEqual(await asyncio.gather(*receivers), [say(0), say(1), say(2)])

    @layer_test
    async def test_the_capacity_and_the_limit_of_the_queue_both_apply(self):
        layer = self.create_layer(channel_capacity={"jobs": 1})
        for channel, cause in (("jobs", "raise capacity"), ("small", "messages_max")):
            await layer.send(channel, say(1))
            with self.assertRaisesRegex(ChannelFull, cause):
                await layer.send(channel, say(2))

    @layer_test
    async def test_an_expired_message_frees_its_place(self):
        await self.create_layer(expiry=0.01).send("jobs", say(1))
        layer = self.create_layer(capacity=1)

        async def is_accepted():
            with contextlib.suppress(ChannelFull):
                await layer.send("jobs", say(2))
                return True

        await until(is_accepted, interval_s=0.1)
        self.assertEqual(await layer.receive("jobs"), say(2))

    @layer_test
    async def test_it_is_one_member_of_a_group_whoever_adds_or_discards_it(self):
        first, second, worker = self.create_layer(), self.create_layer(), self.create_layer()
        await first.group_add("room", "jobs")
        await second.group_add("room", "jobs")
        await self.broadcast(first, 1, 2)
        self.assertEqual(await receive_values(worker, "jobs", 2), [1, 2])
        await worker.group_discard("room", "jobs")
        await self.broadcast(first, 3)
        await self.assert_empty(first, "jobs")


class FailureTests(NodeTestCase):
    async def send_during_an_outage(self, send):
        """Kill the node, and call ``send`` with a new layer while only that one knows the node's port."""
        listener = self.node.config["listeners"][1]
        address, port = listener["address"], free_port()
        self.node.kill()
        listener["address"] = f"127.0.0.1:{port}"
        self.node.start()
        sender = self.create_layer(urls=f"tcp://127.0.0.1:{port}")
        await send(sender)
        await sender.close()
        self.node.kill()
        listener["address"] = address
        self.node.start()

    @layer_test
    async def test_receivers_get_what_they_missed_even_beyond_their_capacity(self):
        self.start_node()
        layer = self.create_layer(capacity=2)
        channels = member, addressee, named = await new_member(layer), await layer.new_channel(), "jobs"
        receiving = asyncio.gather(*(receive_values(layer, channel, 30) for channel in channels))
        await layer.group_add("other", member)  # The receivers start meanwhile.

        async def send(sender):
            for number in range(30):
                await sender.group_send("room", say(number))
                await sender.send(addressee, say(number))
                await sender.send(named, say(number))

        await self.send_during_an_outage(send)
        self.assertEqual(await receiving, [list(range(30))] * 3)

    @layer_test
    async def test_a_discard_reaches_an_owner_that_was_away(self):
        self.start_node()
        layer = self.create_layer()
        channel = await new_member(layer)

        async def discard(sender):
            await sender.group_discard("room", channel)
            await sender.send(channel, say("discarded"))

        await self.send_during_an_outage(discard)
        self.assertEqual(await layer.receive(channel), say("discarded"))
        await self.broadcast(layer, 1)
        await self.assert_empty(layer, channel)

    @layer_test
    async def test_a_message_can_expire_in_the_history(self):
        self.start_node()
        layer = self.create_layer()
        channel = await new_member(layer)
        self.patch(_connection, "time", lambda: time.time() + 61)
        await self.send_during_an_outage(lambda sender: sender.group_send("room", say(1)))
        await until(lambda: layer._router.connection._recent_ids, "the replay")
        await self.assert_empty(layer, channel)

    @layer_test
    async def test_a_node_that_is_down_is_reported_and_tried_again(self):
        self.patch(_layer, "REQUEST_TIMEOUT_S", 0.1)
        self.start_node(channels=[])
        layer = self.create_layer()
        self.node.kill()
        with self.assertRaisesRegex(Unavailable, "refused"):
            await layer.group_send("room", say(1))
        self.node.start()
        await layer.flush()  # This connects, but makes no request that could time out.
        self.node.kill()
        with self.assertRaisesRegex(Unavailable, "check that a node is running"):
            await layer.group_send("room", say(1))

    @layer_test
    async def test_an_oversized_message_is_refused(self):
        self.start_node()
        layer = self.create_layer()
        channel = await self.create_layer().new_channel()
        for send, name in ((layer.group_send, "room"), (layer.send, "jobs"), (layer.send, channel)):
            with self.assertRaisesRegex(MessageTooLarge, "frame_bytes_max"):
                await send(name, say(bytes(2**20)))

    @layer_test
    async def test_the_budget_of_users_does_not_apply(self):
        self.start_node(user_budget={"frame_bytes_max": "16KiB"})
        await self.broadcast(self.create_layer(), bytes(100_000))

    @layer_test
    async def test_a_refused_group_fails_only_its_caller(self):
        self.start_node(limits={"subscriptions_max": 2})
        layer = self.create_layer()
        channel = await new_member(layer)
        with self.assertRaises(LimitExceeded):
            await layer.group_add("other", channel)
        with self.assertRaisesRegex(Unavailable, "subscriptions"):
            await self.create_layer().group_add("other", channel)
        await layer.group_send("room", say(1))
        self.assertEqual(await layer.receive(channel), say(1))

    @layer_test
    async def test_bad_names_and_values_are_refused(self):
        self.start_node()
        layer = self.create_layer()
        for call in (layer.group_add("*", "jobs"), layer.send("a" * 100, say(1)), layer.receive(7)):
            with self.assertRaisesRegex(TypeError, "cannot name a channel or group"):
                await call
        with self.assertRaisesRegex(TypeError, "cannot send a range"):
            await layer.group_send("room", say(range(3)))

    def test_bad_settings_are_named(self):
        for name, value in (("urls", []), ("password", None), ("capacity", 0), ("expiry", "60"), ("tls", True)):
            with self.assertRaisesRegex(InvalidChannelLayerError, f"{name}: expected"):
                RelayChannelLayer(**{"urls": "tcp://127.0.0.1:8000", name: value})


class AccessTests(NodeTestCase):
    def setUp(self):
        super().setUp()
        self.start_node(("shop", "blog"), auth={"jwt": [ISSUER]})

    async def assert_shut_out(self, client):
        layer = self.create_layer()
        process = _router.owner_of(await new_member(layer))
        requests = [(client.subscribe, pattern) for pattern in ("**", "*.channels.**", "shop.channels.**")]
        for name in ("group.room", f"process.{process}", f"reply.{process}"):
            actions = (client.subscribe, client.history, client.presence, client.publish)
            requests += [(action, f"shop.channels.{name}") for action in actions]
        for action in (client.enqueue, client.consume, lambda name: client.queue(name, "peek")):
            requests.append((action, "shop.channels.worker.jobs"))
        for action, name in requests:
            with self.assertRaises(Denied):
                await action(name)

    @layer_test
    async def test_a_browser_can_neither_read_nor_forge_even_with_the_name_of_the_layers_user(self):
        browser = await self.open_client(token=sign(sub="shop-channels"))
        await browser.publish("chat.1", "the token works")
        await self.assert_shut_out(browser)

    @layer_test
    async def test_a_second_site_can_neither_read_nor_forge(self):
        await self.assert_shut_out(await self.open_client(user="blog-channels", password=password_of("blog")))

    @layer_test
    async def test_two_sites_use_the_same_names_without_meeting(self):
        shop, blog = self.create_layer(), self.create_layer("blog")
        channel = await new_member(shop)
        await self.broadcast(blog, "forged")
        await blog.send(channel, say("forged"))
        await blog.send("jobs", say("forged"))
        await blog.group_discard("room", channel)
        await shop.group_send("room", say(1))
        self.assertEqual(await shop.receive(channel), say(1))
        await self.assert_empty(shop, "jobs")

    @layer_test
    async def test_a_wrong_password_or_prefix_is_reported(self):
        for config, error in (({"password": "wrong"}, Unauthenticated), ({"prefix": "blog.channels"}, Denied)):
            layer = self.create_layer(**config)
            for call in (layer.new_channel(), layer.receive("jobs"), layer.group_send("room", say(1))):
                with self.assertRaises(error):
                    await call

    @layer_test
    async def test_consumers_fail_when_access_is_withdrawn(self):
        layer = self.create_layer()
        receiving = await start_receiving(layer, await new_member(layer))
        self.node.config["auth"]["static"][0]["permissions"]["subscribe"] = ["shop.channels.process.*"]
        self.node.write_config()
        with self.assertLogs("relay.client"), self.assertRaises(Denied):
            self.node.signal(signal.SIGHUP)
            await receiving
        await self.assert_empty(layer, await layer.new_channel())

    @layer_test
    async def test_tls_and_a_token_function(self):
        certificate, key = make_certificate(self.stack.enter_context(tempfile.TemporaryDirectory()))
        self.node.kill()
        self.node.config["listeners"][1]["tls"] = {"certificate": certificate, "key": key}
        self.urls = [self.node.start().tcp.replace("tcp", "tls")]
        token = sign(permissions=self.node.config["auth"]["static"][0]["permissions"])
        layer = self.create_layer(user="", password="", token=lambda: token, tls={"ca": certificate})
        await self.assert_empty(layer, "jobs")
        with self.assertRaisesRegex(Unavailable, "certificate"):
            await self.create_layer().new_channel()
