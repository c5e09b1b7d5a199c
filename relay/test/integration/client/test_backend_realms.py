"""Tests one back end with several tenants, against a real node."""

import asyncio
import json
import secrets
import tempfile
import time
import urllib.request
from pathlib import Path

import jwt
from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.admin.auth import hash_of
from relay.backend import AsyncBackend, Backend, Worker
from relay.cli.main import cli
from relay.client.aio import connect
from relay.test.support.paths import DOCS
from relay.test.support.polling import until
from relay.test.support.requirements import require
from relay.testing import RelayServer
from relay.util.ports import free_port

KEYS = {realm: f"relay_{number:x>43}" for number, realm in enumerate(("*", "", "default", "acme"))}


class RealmTests(SynchronousTestCase):
    def setUp(self):
        entry = {"role": "publish", "may_log_out": True, "session_listeners": ["stream"]}
        keys = [{"name": key, "realm": realm, "hash": hash_of(key), **entry} for realm, key in KEYS.items()]
        for name, names in (("tenant-admin", ["**"]), ("narrow-admin", ["pdf"])):
            keys.append({"name": name, "realm": "acme", "role": "admin", "names": names, "hash": hash_of(name)})
        self.server = self.enterContext(RelayServer({"api": {"keys": keys}}))
        self.operator = self.enterContext(Backend(self.server.http_url, api_key=self.server.api_key))

    def backend(self, key_realm):
        return self.enterContext(Backend(self.server.http_url, api_key=KEYS[key_realm], secret=self.server.secret))

    def jobs_in(self, realm):
        return [job["body"] for job in self.operator.realm(realm).request("queue.peek", queue="pdf")["messages"]]

    def test_requests_tokens_and_logouts_are_in_the_realm(self):
        backend = self.backend("*")
        acme, globex = backend.realm("acme"), backend.realm("globex")
        self.assertIs(acme._transport, backend._transport)

        async def scenario():
            received = {"acme": [], "globex": []}
            clients = {}
            for tenant in (acme, globex):
                name = tenant.realm_name
                clients[name] = await connect(self.server.tcp_url, token=tenant.token("ann"))
                await clients[name].subscribe("news", lambda event, name=name: received[name].append(event.value))
                await clients[name].register("whose", lambda call, name=name: {"realm": name, "got": call.value})

            for _ in range(2):  # A connection's second publication takes the shortcut.
                self.assertEqual(acme.request("publish", channel="news", body=1), {"realm": "acme", "reached": 1})
            globex.publish("news", 2)
            await until(lambda: received == {"acme": [1, 1], "globex": [2]})
            self.assertEqual(await asyncio.to_thread(globex.call, "whose", 7), {"realm": "globex", "got": 7})
            self.assertRaises(errors.NoProvider, backend.call, "whose")

            in_one = acme.log_out("ann")
            self.assertEqual((in_one, in_one.realm, in_one.realms), (1, "acme", ("acme",)))
            in_all = backend.log_out("ann")
            self.assertEqual((in_all, in_all.realm, in_all.realms), (1, "*", ("globex",)))
            for client in clients.values():
                await client.close()

        asyncio.run(scenario())

    def test_async_back_end_has_realms_and_calls(self):
        async def scenario():
            async with AsyncBackend(self.server.http_url, api_key=KEYS["*"], secret=self.server.secret) as backend:
                acme = backend.realm("acme")
                await acme.enqueue("pdf", 1)
                async with await connect(self.server.tcp_url, token=acme.token("van")) as van:
                    await van.register("echo", lambda call: call.value)
                    values = [b"\xff", "text", {"a": [1]}, b""]
                    self.assertEqual([await acme.call("echo", value) for value in values], values)

        asyncio.run(scenario())
        self.assertEqual((self.jobs_in("acme"), self.jobs_in("default")), ([1], []))

    def test_call_ends_before_the_back_end_gives_up(self):
        backend = self.enterContext(Backend(self.server.http_url, api_key=KEYS["*"], timeout_s=60))
        self.assertIn("timeout_s", str(self.assertRaises(errors.BadBody, backend.call, "slow", deadline_ms=60_000)))

        async def scenario():
            async with await connect(self.server.tcp_url, token=self.server.token("van")) as van:
                await van.register("slow", lambda call: asyncio.sleep(60))
                await asyncio.to_thread(backend.call, "slow", deadline_ms=50)

        self.assertRaises(errors.DeadlineExceeded, asyncio.run, scenario())

    def test_each_step_of_a_batch_has_its_realm(self):
        def step(number, **fields):
            return {"push": {"name": "pdf", "queue": "pdf", "body": number, **fields}}

        replies = self.backend("*").realm("acme").request("batch", steps=[step(1), step(2, realm="globex")])["replies"]
        self.assertEqual([reply["push"]["realm"] for reply in replies], ["acme", "globex"])
        replies = self.backend("acme").request("batch", steps=[step(3, realm="globex"), step(4, realm="*")])["replies"]
        self.assertEqual([reply["error"]["error"] for reply in replies], ["denied", "denied"])
        self.assertEqual((self.jobs_in("acme"), self.jobs_in("globex")), ([1], [2]))

    def test_key_names_only_what_it_reaches(self):
        for key_realm in ("", "default"):
            backend = self.backend(key_realm)
            backend.publish("news", 1)
            for _ in range(2):
                error = self.assertRaises(errors.Denied, backend.realm("acme").publish, "news", 1)
                self.assertIn('realm: "*"', str(error))
        self.assertEqual(self.backend("").log_out("ann", realm="acme").realm, "acme")
        self.assertRaises(errors.BadBody, self.backend("*").realm("*").publish, "news", 1)
        self.assertRaises(errors.BadBody, self.backend("*").realm("\x1fjournal").publish, "news", 1)

    def test_back_end_of_one_realm_names_no_other(self):
        acme = self.backend("*").realm("acme")
        self.assertRaises(errors.ConfigError, acme.realm, "globex")
        self.assertRaises(errors.ConfigError, acme.realm, "*")
        self.assertRaises(errors.ConfigError, acme.log_out, "ann", realm="globex")
        self.assertRaises(errors.ConfigError, acme.token, "ann", claims={"realm": "globex"})
        for name in ("", None, 7):
            self.assertRaises(errors.ConfigError, self.backend("*").realm, name)

    def test_key_and_tokens_in_different_realms_are_refused(self):
        backend = self.backend("default")
        backend.token("ann")
        backend.log_out("ann")
        backend.token("ann", realm="shop")
        for _ in range(2):
            self.assertIn("backend.realm('shop')", str(self.assertRaises(errors.ConfigError, backend.log_out, "ann")))

        backend = self.backend("acme")
        backend.token("ann")
        self.assertIn("backend.realm('acme')", str(self.assertRaises(errors.ConfigError, backend.enqueue, "pdf", 1)))
        self.assertEqual(self.jobs_in("acme"), [])

        backend = self.backend("acme")
        backend.token("ann", realm="acme")
        backend.enqueue("pdf", 2)
        self.assertEqual(self.jobs_in("acme"), [2])

    def test_no_session_is_in_all_realms(self):
        self.assertRaises(errors.ConfigError, self.backend("*").realm("*").token, "ann")
        token = jwt.encode(
            {"sub": "ann", "realm": "*", "exp": time.time() + 60}, jwt.Key.load(self.server.secret, "HS256")
        )

        async def log_in(**login):
            await (await connect(self.server.tcp_url, **login)).close()

        self.assertRaises(errors.Unauthenticated, asyncio.run, log_in(token=token))
        asyncio.run(log_in(token=KEYS["*"], realm="acme"))
        for realm in ("*", "\x1fjournal"):
            self.assertRaises(errors.RelayError, asyncio.run, log_in(token=KEYS["*"], realm=realm))

    def test_naming_a_realm_selects_no_sessions(self):
        error = self.assertRaises(errors.BadBody, self.operator.realm("acme").request, "session.end")
        self.assertIn("everybody", str(error))

    def test_tenants_key_lists_and_deletes_only_its_own_realm(self):
        for realm in ("acme", "globex"):
            self.operator.realm(realm).enqueue("pdf", 1)
        tenant = self.enterContext(Backend(self.server.http_url, api_key="tenant-admin"))
        narrow = self.enterContext(Backend(self.server.http_url, api_key="narrow-admin"))
        self.assertEqual([row["name"] for row in tenant.request("realm.list")["realms"]], ["acme"])

        self.assertRaises(errors.Denied, tenant.request, "realm.delete", realm="globex", confirm="globex")
        self.assertRaises(errors.BadBody, tenant.request, "realm.delete", confirm="globex")
        self.assertRaises(errors.Denied, narrow.request, "realm.delete", confirm="acme")
        self.assertEqual(self.jobs_in("acme"), [1])
        tenant.request("realm.delete", confirm="acme")
        self.assertEqual((self.jobs_in("acme"), self.jobs_in("globex")), ([], [1]))

    def test_stream_is_in_the_named_realm(self):
        url = f"{self.server.http_url}/api/v1/channel.follow?realm=acme&channel=news"
        request = urllib.request.Request(url, headers={"Authorization": f"Bearer {self.server.api_key}"})
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=30) as response:
            events = (json.loads(line.removeprefix(b"data:")) for line in response if line.startswith(b"data:"))
            self.assertTrue(next(events)["subscribed"])
            for realm in ("default", "acme"):
                self.operator.realm(realm).publish("news", realm)
            self.assertEqual(next(events).get("text"), "acme")

    def test_deletion_does_not_start_a_running_job_again(self):
        worker = Worker(self.backend("*").realm("*"), shutdown_s=0)
        started = []

        @worker.job("pdf")
        async def run(job):
            started.append(job.realm)
            await asyncio.sleep(0 if job.realm == "globex" else 60)

        async def scenario():
            serving = asyncio.create_task(worker.serve())
            self.operator.realm("acme").enqueue("pdf", 1)
            for number in range(300):  # They prolong the time between the end of the sessions and that of the jobs.
                self.operator.realm("acme").request("channel.subscribe", channel=f"team.{number}", user="ann")
            await until(lambda: started)
            reply = await asyncio.to_thread(self.operator.request, "realm.delete", realm="acme", confirm="acme")
            self.operator.realm("globex").enqueue("pdf", 2)
            await until(lambda: "globex" in started)
            worker.stop()
            await serving
            return reply

        self.assertFalse(asyncio.run(scenario())["was_empty"])
        self.assertEqual(started, ["acme", "globex"])
        self.assertTrue(self.operator.request("realm.delete", realm="acme", confirm="acme")["was_empty"])


class GuideTests(SynchronousTestCase):
    def test_configuration_passes_the_check(self):
        require("checkout")
        guide = (DOCS / "guides/tenants.md").read_text("utf-8")
        settings = guide.partition("```yaml\n")[2].partition("```")[0]
        file = Path(self.enterContext(tempfile.TemporaryDirectory())) / "relay.yaml"
        file.write_text(settings.replace("sha256$…", hash_of("a key")), "utf-8")
        environment = {"TOKEN_KEY": secrets.token_hex(32), "DATABASE_URL": f"postgresql://127.0.0.1:{free_port()}/app"}
        result = CliRunner().invoke(cli, ["config", "check", str(file)], env=environment, standalone_mode=False)
        self.assertEqual((result.exception, result.return_value), (None, 0), result.output)
