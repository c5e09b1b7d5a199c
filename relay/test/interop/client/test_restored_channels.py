"""What every client does about a channel whose subscription is interrupted: it holds publications, and reports gaps."""

from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.test.interop.client.behaviour.harness import in_clients

ALL = ("python", "javascript", "go")
SHORT_LIFETIME_S = 4


class PrivateChannelTests(SynchronousTestCase):
    """Only the subscription's token allows the application to publish to its channel."""

    async def start(self, app, lifetime_s=SHORT_LIFETIME_S):
        app.login.overrides = {"permissions": {"publish": ["*.live"]}}
        await app.connect()
        app.channel_tokens.overrides = {"permissions": {"publish": [app.name]}}
        app.channel_tokens.lifetime_s = lifetime_s
        await app.subscribe_with_tokens()
        app.channel_tokens.lifetime_s = 600

    async def publish_offline(self, app):
        """Queue the values 1 and 2, and return the task that waits for the confirmation of the first."""
        await app.go_offline()
        pending = app.run("publish", name=app.name, value=1)
        await app.run("publish", name=app.name, value=2, no_ack=True)
        return pending

    async def assert_published(self, app, pending):
        await pending

        async def has_both():
            return sorted(value for _, value in await app.published()) == [1, 2]

        await app.until(has_both)

    @in_clients(*ALL)
    async def test_publications_follow_the_subscription_into_a_new_session(self, app):
        await self.start(app, lifetime_s=600)
        pending = await self.publish_offline(app)
        await app.end_session()
        app.go_online()
        await self.assert_published(app, pending)

    async def return_with_an_expired_token(self, app):
        await self.start(app)
        app.channel_tokens.state = "down"
        pending = await self.publish_offline(app)
        await app.until(app.has_left)
        await app.end_session()
        app.go_online()
        return pending

    @in_clients(*ALL)
    async def test_publications_wait_for_a_new_token_and_delay_no_other_channel(self, app):
        pending = await self.return_with_an_expired_token(app)
        await app.run("publish", name=f"{app.name}.live", value=0)
        app.channel_tokens.state = "up"
        await self.assert_published(app, pending)

    @in_clients(*ALL)
    async def test_publication_is_denied_once_the_subscription_has_ended(self, app):
        pending = await self.return_with_an_expired_token(app)
        app.channel_tokens.state = "signed out"
        with self.assertRaises(errors.Denied):
            await pending

    @in_clients(*ALL)
    async def test_publications_follow_a_token_that_was_renewed_before_a_resume(self, app):
        await self.start(app)
        app.channel_tokens.state = "down"
        pending = await self.publish_offline(app)
        app.channel_tokens.state = "up"
        await app.until(lambda: app.channel_tokens.issued > 1)
        await app.until(app.has_left)
        app.go_online()
        await self.assert_published(app, pending)

    @in_clients(*ALL)
    async def test_publication_waits_while_a_connected_client_replaces_its_token(self, app):
        await self.start(app)
        app.channel_tokens.state = "down"
        await app.until(app.has_left)
        await app.run("publish", name=f"{app.name}.live", value=0)  # Its reply follows the end of the subscription.
        pending = app.run("publish", name=app.name, value=1)
        await app.run("publish", name=app.name, value=2, no_ack=True)
        await app.run("publish", name=f"{app.name}.live", value=0)
        app.channel_tokens.state = "up"
        await self.assert_published(app, pending)


class NewSessionTests(SynchronousTestCase):
    @in_clients(*ALL, variants=("*", "live"))
    async def test_only_a_subscription_that_cannot_recover_reports_a_gap(self, app, last_segment):
        name = f"{app.name}.{last_segment}"
        await app.connect()
        await app.run("subscribe", name=app.name)
        await app.run("subscribe", name=name)
        self.assertEqual(app.events["missed"], [])

        await app.go_offline()
        await app.end_session()
        await app.observer.publish(app.name, 1)
        app.go_online()
        await app.until(lambda: app.events["event"] == [1] and app.events["missed"])
        self.assertEqual(set(app.events["missed"]), {name})
