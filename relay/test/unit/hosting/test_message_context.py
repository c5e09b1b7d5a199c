"""The variables that a hook sets reach the other hooks and the handler of that message, and nothing else."""

from contextvars import ContextVar

from twisted.internet.defer import Deferred, ensureDeferred, gatherResults
from twisted.internet.task import deferLater

from relay.app import route, use_asyncio
from relay.test.support.fixtures.in_process import InProcessCase, ThreadedLoopClock

TENANT = ContextVar("tenant", default="nobody")


@route("")
class Orders:
    def __init__(self, plugin):
        self._plugin = plugin

    def tenant(self):
        return TENANT.get()

    async def slow_tenant(self):
        await deferLater(self._plugin.clock, 0.1)
        return TENANT.get()


class Plugin:
    def __init__(self, name="shop", **attributes):
        self.name = name
        vars(self).update(attributes)


@use_asyncio
class OnAsyncio(Plugin):
    pass


class MessageContextTests(InProcessCase):
    def create_clock(self):
        clock = ThreadedLoopClock()
        self.addCleanup(clock.close)
        return clock

    def serve(self, *plugins, handler_class=Plugin):
        self.seen = []
        self.start(*plugins, handler_class("orders", routes=lambda: [Orders(self)]))
        self.client = self.connect_outside()

    def call(self, name, value=None):
        return self.wait(self.client.call(name, value)).value

    def set_tenant(self, session, message):
        if message.body:
            TENANT.set(message.body.decode())

    async def set_tenant_later(self, session, message):
        await deferLater(self.clock, 0.1)
        self.set_tenant(session, message)

    def note_tenant(self, *args):
        self.seen.append(TENANT.get())

    def test_plain_hook_sets_a_variable_for_the_handler(self):
        self.serve(Plugin(before_message=self.set_tenant))
        self.assertEqual([self.call("tenant", "acme"), self.call("tenant", b"")], ["acme", "nobody"])

    def test_hook_that_waits_sets_a_variable_for_the_handler(self):
        self.serve(Plugin(before_message=self.set_tenant_later))
        self.assertEqual([self.call("tenant", "acme"), self.call("tenant", b"")], ["acme", "nobody"])

    def test_task_sets_a_variable_for_a_handler_in_another_task(self):
        self.serve(OnAsyncio(before_message=self.set_tenant_later), handler_class=OnAsyncio)
        self.assertEqual([self.call("slow_tenant", "acme"), self.call("slow_tenant", b"")], ["acme", "nobody"])

    def test_concurrent_calls_of_one_session_keep_their_own_values(self):
        self.serve(Plugin(before_message=self.set_tenant))
        calls = [ensureDeferred(self.client.call("slow_tenant", tenant)) for tenant in ("acme", "zenith")]
        self.assertEqual([reply.value for reply in self.wait(gatherResults(calls))], ["acme", "zenith"])

    def test_later_hooks_of_other_plugins_see_the_variable(self):
        second = Plugin("audit", before_publish=self.note_tenant, after_message=self.note_tenant)
        self.serve(Plugin(before_message=self.set_tenant_later), second)
        self.wait(self.client.publish("news", "acme"))
        self.assertEqual(self.seen, ["acme", "acme"])

    def test_before_publish_sets_a_variable_for_after_message(self):
        self.serve(Plugin(before_publish=self.set_tenant_later, after_message=self.note_tenant))
        self.wait(self.client.publish("news", "acme"))
        self.wait(self.client.publish("news", b""))
        self.assertEqual(self.seen, ["acme", "nobody"])

    def test_after_message_can_reset_the_variable_without_affecting_the_handler(self):
        tokens = []
        self.serve(
            Plugin(
                before_message=lambda session, message: tokens.append(TENANT.set("acme")),
                after_message=lambda session, message: TENANT.reset(tokens.pop()),
            )
        )
        self.assertEqual(self.call("slow_tenant"), "acme")

    def test_notification_that_waits_can_be_resumed_by_the_next_one(self):
        gate = Deferred()

        async def wait(session, message):
            await gate
            self.note_tenant()

        waiting = Plugin(before_message=self.set_tenant, after_message=wait, message_names=["news"])
        self.serve(waiting, Plugin("audit", after_message=lambda *_: gate.callback(None), message_names=["news"]))
        self.wait(self.client.publish("news", "acme"))
        self.assertEqual(self.seen, ["acme"])

    def test_hook_that_a_handler_causes_does_not_see_the_variable(self):
        def end_session(session, message):
            TENANT.set("acme")
            self.service.parts.api.operate("session.end", {"session": session.id})

        self.serve(Plugin(before_publish=end_session, session_ended=self.note_tenant))
        ensureDeferred(self.client.publish("news", 1, ack=False))
        self.wait_until(lambda: self.seen)
        self.assertEqual(self.seen, ["nobody"])

    def test_variable_of_start_reaches_the_callbacks_that_it_registers_but_no_handler(self):
        async def start(node):
            TENANT.set("acme")
            client = await node.connect()
            await client.subscribe("news", self.note_tenant)

        self.serve(Plugin(start=start))
        self.wait(self.client.publish("news", 1))
        self.wait_until(lambda: self.seen)
        self.assertEqual((self.seen, self.call("tenant")), (["acme"], "nobody"))
