"""Tests for ``relay expose --forever``. The command runs in the test's event loop, and retries quickly."""

import asyncio
import json
import secrets
import socket
import tempfile
import time
from pathlib import Path

from relay.cli import files_run, tunnels_forever, tunnels_report
from relay.cli.tunnels import expose
from relay.cli.tunnels_run import check_offer
from relay.client.files.sending import send
from relay.client.tunnels.forward import Forwards
from relay.client.tunnels.options import Exposure
from relay.errors import ConfigError, Denied, NoProvider, Refused
from relay.test.support.fixtures.tunnel import WAIT_S, Scene, asyncio_test, greeting_service, token
from relay.test.support.polling import until
from relay.util.ports import free_port


class ForeverTests(Scene):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.directory = Path(directory.name)
        self.user = f"machine-{secrets.token_hex(4)}"
        self.events = []
        for module in (tunnels_report, files_run):
            self.patch(module, "show_result", lambda as_json, fields, line: self.events.append(fields))
        self.patch(tunnels_forever, "RETRY_S", 0.05)
        self.patch(tunnels_forever, "HEARTBEAT_S", WAIT_S)
        self.patch(tunnels_forever, "run_command", lambda command, options, connector, **_: connector(command, options))
        self.write_token()

    def write_token(self, **claims):
        (self.directory / "token").write_text(token(self.user, **claims))

    def start(self, url="", **contents):
        file = self.directory / "tunnels.json"
        file.write_text(json.dumps(contents))
        arguments = [f"--config={file}", f"--token-file={self.directory / 'token'}", f"--url={url or self.node.tcp}"]
        arguments += ["--forever", "--quiet", "--json", "--drain=0", f"--timeout={WAIT_S}"]
        task = asyncio.create_task(tunnels_forever.run_forever(expose.make_context("expose", arguments).params))
        self.stack.push_async_callback(asyncio.wait, [task])
        self.stack.callback(task.cancel)
        return task

    def reported(self, kind):
        return [event for event in self.events if event["event"] == kind]

    async def event(self, kind, number=1):
        await until(lambda: len(self.reported(kind)) >= number, lambda: f"{kind} in {self.events}")
        return self.reported(kind)[number - 1]

    async def entry(self, **fields):
        return {"kind": "tcp", "target": await self.service(greeting_service(b"!")), **fields}

    async def assert_opens(self, number=1):
        opened = await self.event("open", number)
        self.assertEqual(await self.first(int(opened["url"].rpartition(":")[2])), b"!")

    async def start_peer(self):
        forwards = await self.stack.enter_async_context(Forwards(await self.client(f"peer-{self.user}")))
        forwards.offer(Exposure(**await self.entry(name="db", to=(self.user,))))

    def forward_from(self, port):
        return {"listen": port, "user": f"peer-{self.user}", "name": "db"}

    async def send_as(self, user, content, **options):
        file = self.directory / "notes.txt"
        file.write_text(content)
        await send(await self.client(user), file, self.user, **options)

    @asyncio_test
    async def test_absent_peer_delays_only_its_forward(self):
        port = free_port()
        self.start(expose=[await self.entry()], forward=[self.forward_from(port)])
        await self.event("failed")
        await self.assert_opens()
        await self.start_peer()
        await self.event("forwarding")
        self.assertEqual(await self.first(port), b"!")

    @asyncio_test
    async def test_forward_waits_for_its_port(self):
        await self.start_peer()
        port = free_port()
        with socket.create_server(("127.0.0.1", port)):
            self.start(forward=[self.forward_from(port)])
            self.assertIn("cannot listen", (await self.event("failed"))["why"])
        await self.event("forwarding")
        self.assertEqual(await self.first(port), b"!")

    @asyncio_test
    async def test_refused_tunnel_recovers_beside_another(self):
        stranger = await self.tunnels("stranger")
        taken = await self.expose(stranger, name=self.user)
        self.start(expose=[await self.entry(name=self.user), await self.entry()])
        self.assertEqual((await self.event("failed"))["entry"], f"tunnel {self.user}")
        await self.assert_opens()
        await stranger.withdraw(taken)
        await self.assert_opens(2)

    @asyncio_test
    async def test_repeated_failure_is_reported_once(self):
        attempts = []
        prepare = tunnels_forever._prepare_directory
        self.patch(tunnels_forever, "_prepare_directory", lambda path: attempts.append(path) or prepare(path))
        self.start(receive={"directory": str(self.directory / "disk/in"), "from": ["ann"]})
        await until(lambda: len(attempts) > 3)
        (self.directory / "disk").mkdir()
        attempts.clear()
        await until(lambda: len(attempts) > 3)
        self.assertEqual([event["event"] for event in self.events], ["connected", "failed", "receiving"])

    @asyncio_test
    async def test_name_is_taken_back_after_its_own_delay(self):
        self.patch(tunnels_forever, "RETRY_S", 3600)
        self.patch(tunnels_forever, "TAKEN_OVER_RETRY_S", 0.05)
        self.start(expose=[await self.entry(name=self.user)])
        await self.event("open")
        await self.expose(await self.tunnels(self.user), name=self.user)
        await self.assert_opens(2)

    @asyncio_test
    async def test_files_arrive_without_permission_for_tunnels(self):
        self.write_token(permissions={"direct": ["ann"]})
        self.start(expose=[await self.entry()], receive={"directory": str(self.directory / "in"), "from": ["ann"]})
        self.assertIn("`expose`", (await self.event("failed"))["why"])
        await self.event("receiving")
        await self.send_as("ann", "hello")
        self.assertEqual((self.directory / "in/notes.txt").read_text(), "hello")

    @asyncio_test
    async def test_stored_file_is_fetched(self):
        await self.send_as("ann", "hello", store="always")
        self.write_token(permissions={"direct": ["ann"]})
        self.start(receive={"directory": str(self.directory / "in"), "from": ["ann"]})
        self.assertEqual((await self.event("received"))["user"], "ann")

    @asyncio_test
    async def test_operator_opens_an_allowed_tunnel(self):
        target = await self.service(greeting_service(b"!"))
        self.start(allow=[target])
        await self.event("waiting")
        operator = await self.client("", token=token("operator", permissions={"call": ["$admin.**"]}))
        request = {"tunnel": self.user, "user": self.user, "kind": "tcp", "target": str(target)}
        await operator.call("$admin.tunnel.open", request)
        await self.assert_opens()

    @asyncio_test
    async def test_unlisted_sender_is_declined(self):
        self.start(receive={"directory": str(self.directory / "in"), "from": ["ann"]})
        await self.event("receiving")
        await self.refused(Refused, "declined", self.send_as("eve", "hello"))

    @asyncio_test
    async def test_declined_sender_is_reported_once(self):
        self.start(receive={"directory": str(self.directory / "in"), "from": ["ann"]})
        await self.event("receiving")
        for user in ("eve", "eve", "joe"):
            await self.refused(Refused, "declined", self.send_as(user, "hello"))
        self.assertEqual([event["user"] for event in self.reported("declined")], ["eve", "joe"])

    @asyncio_test
    async def test_sender_is_told_why_it_cannot_find_the_receiver(self):
        self.write_token(permissions={"direct": ["ann"]})
        self.start(receive={"directory": str(self.directory / "in"), "from": ["ann"]})
        await self.event("receiving")
        await self.client(self.user)
        await self.refused(NoProvider, "permission `direct`", self.send_as("eve", "hello"))

    @asyncio_test
    async def test_revocation_disconnects_the_tunnel(self):
        self.write_token(jti=self.user)
        self.start(expose=[await self.entry()])
        await self.assert_opens()
        admin = await self.client("admin")
        await admin.call("$admin.token.revoke", {"token": self.user})
        listing = await admin.call("$admin.tunnel.list", {})
        self.assertEqual([row["state"] for row in listing.value["tunnels"] if row["user"] == self.user], ["away"])

    @asyncio_test
    async def test_large_file_is_declined(self):
        self.start(receive={"directory": str(self.directory / "in"), "from": ["ann"], "size_max": 4})
        await self.event("receiving")
        await self.refused(Refused, "declined", self.send_as("ann", "hello"))

    @asyncio_test
    async def test_waits_for_the_token_file(self):
        (self.directory / "token").unlink()
        self.start(expose=[await self.entry()])
        self.assertIn("cannot read the token", (await self.event("failed"))["why"])
        self.write_token()
        await self.assert_opens()

    @asyncio_test
    async def test_tunnel_returns_at_its_address_after_the_token_has_expired(self):
        clients = []
        entries = tunnels_forever.Entries
        self.patch(tunnels_forever, "Entries", lambda client, *rest: clients.append(client) or entries(client, *rest))
        self.start(expose=[await self.entry()])
        before = await self.event("open")

        self.write_token(exp=time.time() - 3600)
        await clients[0].close()
        await until(lambda: any("expired" in event["why"] for event in self.reported("failed")))
        self.write_token()
        self.assertEqual(await self.event("open", 2), before)
        await self.assert_opens(2)

    @asyncio_test
    async def test_invalid_url_ends_the_command(self):
        await self.refused(ConfigError, "must begin with", self.start(url="nowhere", expose=[await self.entry()]))

    @asyncio_test
    async def test_signal_ends_the_command(self):
        command = self.start(expose=[await self.entry()])
        await self.event("open")
        command.cancel()
        self.assertEqual(await command, 0)

    @asyncio_test
    async def test_offer_without_permission_is_a_failure(self):
        self.write_token(permissions={"direct": ["ann"]})
        self.start(expose=[await self.entry(to=["ann", "cat"])])
        self.assertRegex((await self.event("failed"))["why"], "^cat cannot forward")


class OfferTests(Scene):
    async def check(self, to, permitted):
        client = await self.client("", token=token("bob", permissions={"direct": permitted}))
        await check_offer(client, Exposure(kind="tcp", target=22, to=(to,)))

    @asyncio_test
    async def test_check_invites_nobody(self):
        invitations = []
        (await self.client("ann")).on_direct(lambda direct: None, accept=invitations.append)
        await self.check("ann", ["ann"])
        self.assertEqual(invitations, [])

    @asyncio_test
    async def test_offer_to_everybody_needs_permission_for_somebody(self):
        await self.check("**", ["ann"])
        await self.refused(Denied, "`direct`", self.check("**", []))

    @asyncio_test
    async def test_offer_needs_a_user(self):
        exposure = Exposure(kind="tcp", target=22, to=("ann",))
        await self.refused(Denied, "has no user", check_offer(await self.client(""), exposure))

    @asyncio_test
    async def test_command_warns_and_keeps_its_exit_status(self):
        login = token("bob", permissions={"direct": []})
        process = (await self.command("expose", "tcp", "22", "--to", "ann", "--token", login)).process
        self.assertIn(b"ann cannot forward", await process.stderr.readline())
        process.terminate()
        self.assertEqual(await process.wait(), 0)
