"""A client that has been given a valid token, or can ask for one, does not give up on one that has ended."""

import asyncio
import time

from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.test.interop.client.behaviour.harness import in_clients, sign
from relay.test.interop.client.behaviour.token_endings import ENDINGS, Expiry, KeyChange, Revocation

ALL = ("python", "javascript", "go")
NOT_GO = ("python", "javascript")
"""The Go client has no ``bind``, and only one subscription for each name."""


async def prepare(app, ending_class):
    await app.run("ping")  # A token's lifetime must not include the start of the driver.
    ending = ending_class(app.observer)
    await ending.prepare()
    return ending


async def lose_session(app):
    await app.go_offline()
    await app.end_session()


class EndedTokenCase(SynchronousTestCase):
    async def assert_continues(self, app, listeners=1):
        await app.observer.publish(app.name, 1)
        app.go_online()
        await app.until(lambda: app.events["event"] == [1] * listeners or app.events["ended"] or app.events["closed"])
        self.assertEqual(app.events["ended"] + app.events["closed"], [])

    async def assert_user(self, app, user):
        await app.run("publish", name=app.name, value=2)
        self.assertEqual((await app.published())[-1], (user, 2))


class TokenFunctionTests(EndedTokenCase):
    async def start(self, app, endpoint, ending_class):
        """Log in and subscribe. Of the tokens that ``endpoint`` issues, only the first is going to end."""
        ending = await prepare(app, ending_class)
        endpoint.overrides = ending.overrides
        await app.connect()
        await app.subscribe_with_tokens()
        endpoint.recover()
        return ending

    async def assert_replaces_while_connected(self, app, endpoint, ending_class):
        ending = await self.start(app, endpoint, ending_class)
        await ending.happen()
        await app.until(lambda: endpoint.issued > 1 or app.events["ended"] or app.events["closed"])
        await self.assert_continues(app)

    async def assert_replaces_in_new_session(self, app, endpoint, ending_class):
        ending = await self.start(app, endpoint, ending_class)
        await lose_session(app)
        await ending.happen()
        await self.assert_continues(app)

    # ``test_client_behaviour`` lets tokens expire while the client is connected.
    @in_clients(*ALL, variants=ENDINGS[1:])
    async def test_login_token_while_connected(self, app, ending_class):
        await self.assert_replaces_while_connected(app, app.login, ending_class)

    @in_clients(*ALL)
    async def test_subscription_token_of_a_changed_key_while_connected(self, app):
        await self.assert_replaces_while_connected(app, app.channel_tokens, KeyChange)

    @in_clients(*ALL)
    async def test_revoking_the_token_of_a_live_subscription_is_final(self, app):
        """Programs for released versions remove a user from a channel in this way."""
        ending = await self.start(app, app.channel_tokens, Revocation)
        await ending.happen()
        await app.until(lambda: app.events["ended"] == [errors.Denied.code])
        self.assertEqual(app.channel_tokens.issued, 1)

    @in_clients(*ALL, variants=ENDINGS)
    async def test_login_token_in_a_new_session(self, app, ending_class):
        await self.assert_replaces_in_new_session(app, app.login, ending_class)

    @in_clients(*ALL)
    async def test_expired_subscription_token_in_a_new_session(self, app):
        await self.assert_replaces_in_new_session(app, app.channel_tokens, Expiry)

    @in_clients("python", "go", variants=(Revocation, KeyChange))
    async def test_refused_subscription_token_in_a_new_session_is_final(self, app, ending_class):
        """Programs remove users by revocation, and the node refuses the token of a changed key with the same code."""
        ending = await self.start(app, app.channel_tokens, ending_class)
        await lose_session(app)
        await ending.happen()
        app.go_online()
        await app.until(lambda: app.events["ended"] or app.channel_tokens.issued > 1)
        self.assertEqual((app.events["ended"], app.channel_tokens.issued), ([errors.Unauthenticated.code], 1))

    @in_clients("javascript", variants=(Revocation, KeyChange))
    async def test_javascript_fetches_a_subscription_token_for_each_session(self, app, ending_class):
        await self.assert_replaces_in_new_session(app, app.channel_tokens, ending_class)

    @in_clients(*ALL)
    async def test_replacement_that_expires_during_an_outage_is_replaced_too(self, app):
        await self.assert_replaces_replacement(app, KeyChange, Expiry)  # No scheduled renewal comes to its aid.

    @in_clients("javascript")
    async def test_replacement_that_is_revoked_during_an_outage_is_replaced_too(self, app):
        await self.assert_replaces_replacement(app, Expiry, Revocation)

    async def assert_replaces_replacement(self, app, first_class, second_class):
        endpoint = app.channel_tokens
        first = await self.start(app, endpoint, first_class)
        endpoint.state = "down"
        await first.happen()
        await app.until(lambda: endpoint.failures or app.events["ended"])
        await app.go_offline()

        second = await prepare(app, second_class)
        await second.happen()
        endpoint.overrides = second.overrides
        endpoint.state = "up"
        await app.until(lambda: endpoint.issued > 1 or app.events["ended"])
        endpoint.recover()
        await self.assert_continues(app)

    @in_clients(*NOT_GO, variants=("connected", "new session"))
    async def test_fixed_token_of_a_later_listener_does_not_end_the_subscription(self, app, moment):
        await self.assert_replaces_fixed_token(app, moment, Expiry)

    @in_clients("javascript")
    async def test_revoked_token_of_a_later_listener_is_replaced_in_a_new_session(self, app):
        await self.assert_replaces_fixed_token(app, "new session", Revocation)

    async def assert_replaces_fixed_token(self, app, moment, ending_class):
        await app.connect()
        await app.subscribe_with_tokens()
        ending = await prepare(app, ending_class)
        await app.run("subscribe", name=app.name, token=sign(app.name, channel=app.name, **ending.overrides))
        if moment == "new session":
            await lose_session(app)
        await ending.happen()
        await self.assert_continues(app, listeners=2)

    @in_clients("javascript")
    async def test_subscription_ends_if_the_new_token_is_rejected_too(self, app):
        ending = await self.start(app, app.channel_tokens, Revocation)
        app.channel_tokens.overrides = ending.overrides
        await lose_session(app)
        await ending.happen()
        app.go_online()
        await app.until(lambda: app.events["ended"])
        self.assertEqual(app.channel_tokens.issued, 2)

    @in_clients("python")
    async def test_subscription_ends_if_the_new_token_has_expired(self, app):
        ending = await self.start(app, app.channel_tokens, KeyChange)
        app.channel_tokens.lifetime_s = -60
        await ending.happen()
        await app.until(lambda: app.events["ended"])
        self.assertEqual(app.channel_tokens.issued, 2)

    @in_clients(*ALL)
    async def test_removal_by_an_operator_is_final(self, app):
        await app.connect()
        await app.subscribe_with_tokens()
        await app.observer.call("$admin.channel.remove", {"channel": app.name, "user": app.name})
        await app.until(lambda: app.events["ended"] == [errors.Denied.code])


class LogoutTests(EndedTokenCase):
    async def start(self, app):
        await app.connect()
        await app.subscribe_with_tokens()

    async def log_out(self, app):
        await app.observer.call("$admin.token.revoke", {"user": app.name, "issuer_time_us": time.time_ns() // 1000})

    async def wait_for_return(self, app):
        """Wait until the node has the subscription again. The login may read the history, so events are no proof."""

        async def is_decided():
            return app.events["ended"] or not await app.has_left()

        await app.until(is_decided)

    @in_clients(*ALL, variants=("connected", "offline"))
    async def test_private_channel_returns_after_each_logout(self, app, state):
        await self.start(app)
        for token_count in (2, 3):
            if state == "offline":
                await app.go_offline()
            await self.log_out(app)
            await app.observer.publish(app.name, token_count)
            app.go_online()
            await app.until(lambda sent=token_count: sent in app.events["event"] or app.events["ended"])
            await self.wait_for_return(app)
            self.assertEqual((app.events["ended"], app.channel_tokens.issued), ([], token_count))

    @in_clients(*ALL)
    async def test_private_channel_returns_after_a_logout_that_overtakes_its_token(self, app):
        await self.start(app)
        app.channel_tokens.release = asyncio.Event()
        await self.log_out(app)
        await app.until(lambda: app.channel_tokens.issued == 2)

        await self.log_out(app)
        await app.until(lambda: app.events["connected"].count(True) >= 3)
        self.assertTrue(await app.has_left())
        app.channel_tokens.release.set()
        await self.wait_for_return(app)
        await self.assert_continues(app)

    @in_clients(*ALL)
    async def test_first_login_tries_later_tokens_until_one_is_new_enough(self, app):
        await app.run("ping")
        app.login.overrides = {"iat": time.time()}  # The issuer's clock is behind.
        await self.log_out(app)
        connecting = app.connect()
        await app.until(lambda: app.login.issued)
        app.login.recover()
        await connecting
        self.assertEqual(app.events["closed"], [])

    @in_clients(*ALL)
    async def test_fixed_token_is_not_tried_again(self, app):
        old = sign(app.name)
        await app.run("ping")
        await self.log_out(app)
        with self.assertRaises(errors.RelayError) as refusal:
            await app.connect(token=old)
        self.assertIn("revoked", str(refusal.exception))
        self.assertLessEqual(len(app.network.links), 1)

    @in_clients(*ALL)
    async def test_withdrawn_channel_ends(self, app):
        await self.start(app)
        app.channel_tokens.state = "signed out"
        await self.log_out(app)
        await app.until(lambda: app.events["ended"])
        self.assertEqual(app.channel_tokens.failures, 1)

    @in_clients(*ALL)
    async def test_token_function_that_repeats_an_old_token_is_asked_once(self, app):
        app.channel_tokens.overrides = {"iat": time.time()}
        await self.start(app)
        await self.log_out(app)
        await app.until(lambda: app.events["ended"])
        self.assertEqual((app.events["ended"], app.channel_tokens.issued), ([errors.Unauthenticated.code], 2))


class FixedTokenTests(EndedTokenCase):
    async def refresh_offline(self, app, user, ending):
        await app.run("subscribe", name=app.name)
        await lose_session(app)
        await ending.happen()
        refreshing = app.run("refresh", value=sign(user))
        await app.run("ping")
        await self.assert_continues(app)
        await refreshing
        await self.assert_user(app, user)

    @in_clients(*ALL, variants=ENDINGS)
    async def test_login_uses_a_token_that_was_given_offline(self, app, ending_class):
        ending = await prepare(app, ending_class)
        await app.connect(token=sign(app.name, **ending.overrides))
        await self.refresh_offline(app, app.name, ending)

    @in_clients(*NOT_GO, variants=ENDINGS)
    async def test_bind_uses_a_token_that_was_given_offline(self, app, ending_class):
        await app.connect(token=sign(app.name, permissions={}))
        ending = await prepare(app, ending_class)
        await app.run("bind", value=sign("carol", **ending.overrides))
        await self.refresh_offline(app, "carol", ending)

    @in_clients(*NOT_GO, variants=(Expiry, Revocation))
    async def test_login_uses_the_token_of_a_bind(self, app, ending_class):
        ending = await prepare(app, ending_class)
        await app.connect(token=sign(app.name, **ending.overrides))
        await app.run("bind", value=sign("carol"))
        await app.run("subscribe", name=app.name)
        await lose_session(app)
        await ending.happen()
        await self.assert_continues(app)
        await self.assert_user(app, "carol")

    @in_clients(*ALL)
    async def test_session_that_ends_before_a_refresh_arrives_is_replaced(self, app):
        ending = await prepare(app, Revocation)
        await app.connect(token=sign(app.name, **ending.overrides))
        await app.run("subscribe", name=app.name)
        [link] = app.network.links
        link.to_far.allow(0)
        refreshing = app.run("refresh", value=sign(app.name))
        await app.until(lambda: link.to_far.is_holding)
        await ending.happen()
        await self.assert_continues(app)
        await refreshing

    @in_clients(*ALL)
    async def test_client_closes_if_the_new_token_is_rejected_too(self, app):
        ending = await prepare(app, Revocation)
        await app.connect(token=sign(app.name, **ending.overrides))
        await lose_session(app)
        await ending.happen()
        refreshing = app.run("refresh", value=sign(app.name, secret="a secret that the node does not know"))
        await app.run("ping")
        app.go_online()
        await app.until(lambda: app.events["closed"])
        with self.assertRaises(errors.RelayError):
            await refreshing
