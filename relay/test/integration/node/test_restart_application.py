"""A start and a restart respect the application: its start-up, its running work and its directories."""

import asyncio
import contextlib
import json
import os
import pwd
import shutil
import signal
import socket
import subprocess
import sys
import urllib.request
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.errors import RelayError
from relay.test.support.fixtures.tunnel import Scene, TunnelNode, asyncio_test
from relay.test.support.polling import until, wait_until
from relay.test.support.requirements import require
from relay.test.support.servers.node_process import NodeProcess, inherited
from relay.test.support.servers.redis_process import RedisProcess
from relay.test.support.settings import ALL_PERMISSIONS
from relay.testing import RelayServer
from relay.testing._process import responds_ok
from relay.util.ports import free_port

PLUGIN = """
import os, sys, time
from twisted.internet import reactor
from twisted.internet.task import deferLater

if os.path.exists("slow-import"):
    time.sleep(6)

async def while_exists(name):
    while os.path.exists(name):
        await deferLater(reactor, 0.02)

class Home:
    def version(self) -> str:
        return VERSION

    def read(self, name: str) -> str:
        return open(name).read()

    async def hold(self, name: str) -> str:
        print("holding", name, flush=True)
        await while_exists(name)
        return "finished"

class Plugin:
    name = "home"

    def routes(self):
        return [Home()]

    async def start(self, node):
        if os.path.exists("outage"):
            raise ConnectionError("the database does not answer")
        await while_exists("starting")
        if "relay.node.workers.main" in " ".join(sys.orig_argv):
            await while_exists("second-starting")
"""
SETTINGS = {"handlers": {"plugins": ["home:Plugin"]}, "api": {"this_machine": "admin"}}
SERVING = "serving clients until"


def install(directory, version="first"):
    (directory / "home.py").write_text(f"VERSION = {version!r}\n{PLUGIN}")


def call(url, name, value=b""):
    async def run():
        async with await connect(url) as client:
            return (await client.call(name, value, timeout_s=60)).value

    return asyncio.run(run())


class ApplicationCase(SynchronousTestCase):
    def create(self, *files, **settings):
        node = self.node = NodeProcess(SETTINGS | settings)
        self.addCleanup(node.close)
        install(node.folder)
        self.touch(*files)
        return node

    def touch(self, *names):
        for name in names:
            (self.node.folder / name).touch()

    def remove(self, name):
        (self.node.folder / name).unlink()

    def wait_for_log(self, text, count=1):
        self.node.wait_until(lambda: self.node.log.count(text) >= count)

    def restart(self, *options):
        command = [sys.executable, "-m", "relay", "node", "restart", "--url", self.node.tcp, *options]
        return subprocess.run(command, env=inherited(), capture_output=True, text=True, timeout=180)


class ReadinessTests(ApplicationCase):
    def check_readiness_waits_for(self, file, **settings):
        node = self.create(file, **settings)
        manager = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.addCleanup(manager.close)
        manager.bind(str(node.folder / "notify"))
        node.environment["NOTIFY_SOCKET"] = manager.getsockname()
        node.start()

        self.assertEqual(call(node.tcp, "home.version"), "first")
        self.assertFalse(any(responds_ok(node.web) for _ in range(20)))
        self.assertRaises(BlockingIOError, manager.recv, 100, socket.MSG_DONTWAIT)

        self.remove(file)
        manager.settimeout(60)
        self.assertEqual(manager.recv(100), b"READY=1")
        node.wait_until(lambda: all(responds_ok(node.web) for _ in range(20)))

    def test_node_serves_but_is_not_ready_while_a_plugin_starts(self):
        self.check_readiness_waits_for("starting")

    def test_readiness_waits_for_every_worker(self):
        self.check_readiness_waits_for("second-starting", workers=2)

    def relay_server(self, **options):
        folder = self.create("starting").folder
        handlers = {"plugins": ["home:Plugin"], "working_directory": str(folder), "start_wait_s": 5}
        return RelayServer({"handlers": handlers}, env={"PYTHONPATH": str(folder)}, **options)

    def test_relay_server_need_not_wait(self):
        with self.relay_server(wait_for_plugins=False) as server:
            self.assertTrue(server.backend.request("node.show")["starting"])
            self.remove("starting")

    def test_relay_server_waits_by_default(self):
        with self.relay_server() as server:
            self.assertFalse(server.backend.request("node.show")["starting"])
            self.remove("starting")


class CommandTests(ApplicationCase):
    def test_wait_returns_when_the_new_code_runs(self):
        node = self.create().start()
        install(node.folder, "second version")
        result = self.restart("--wait=120")
        self.assertEqual(result.returncode, 0, result.stderr)
        self.assertEqual(node.log.count("is running"), 2)
        self.assertEqual(call(node.tcp, "home.version"), "second version")

    def test_wait_fails_if_the_node_does_not_start(self):
        self.create().start()
        self.touch("outage")
        result = self.restart("--wait=5")
        self.assertNotEqual(result.returncode, 0)
        self.assertIn("was not running again within 5 s", result.stderr)

    def test_wait_fails_while_a_plugin_is_starting(self):
        self.create().start()
        self.touch("starting")
        self.assertNotEqual(self.restart("--wait=5").returncode, 0)
        self.remove("starting")

    def test_check_may_take_longer_than_the_timeout(self):
        self.create().start()
        self.touch("slow-import")
        result = self.restart("--timeout=5")
        self.assertEqual(result.returncode, 0, result.stderr)

    def test_refusal_shows_the_plugins_error_line_by_line(self):
        node = self.create()
        node.start()
        (node.folder / "home.py").write_text("def broken(:\n")

        result = self.restart("--wait", "60")
        self.assertEqual(result.returncode, 1)
        self.assertRegex(result.stderr, r"(?s)^relay: the node keeps running.*\nTraceback.*home\.py, line 1")
        self.assertNotIn("the restart has begun", result.stderr)


class OtherNodeTests(ApplicationCase):
    def test_wait_follows_a_node_that_gets_a_new_number(self):
        redis = RedisProcess()
        self.addCleanup(redis.close)
        redis.start()
        other = self.create(redis={"address": redis.address}, node_name="other").start()
        self.create(redis={"address": redis.address}).start()

        def numbers():
            views = call(self.node.tcp, "$admin.cluster.status", {})["views"]
            return [view["node"] for view in views if view["health"].get("name") == "other"]

        self.node.wait_until(numbers)
        result = self.restart(numbers()[0], "--wait=120")
        self.assertEqual(result.returncode, 0, result.stderr)
        self.assertEqual((other.log.count("is running"), self.node.log.count("is running")), (2, 1))


class RunningWorkTests(ApplicationCase):
    async def hold(self, client, name):
        """Start a call that lasts until the file ``name`` is removed, and return its task."""
        self.touch(name)
        task = asyncio.ensure_future(client.call("home.hold", name, timeout_s=120))
        await asyncio.to_thread(self.wait_for_log, f"holding {name}")
        return task

    async def begin_restart(self):
        self.node.signal(signal.SIGUSR2)
        await asyncio.to_thread(self.wait_for_log, SERVING)

    async def check_others_are_served(self):
        url = self.node.tcp
        async with await connect(url) as caller, await connect(url) as holder:
            slow = await self.hold(caller, "early")
            async with holder.lock("report", ttl_s=3):
                await self.begin_restart()
                await asyncio.sleep(4)
                async with asyncio.timeout(10), await connect(url) as visitor:
                    self.assertEqual((await visitor.call("home.version")).value, "first")
            self.remove("early")
            self.assertEqual((await slow).value, "finished")

    def test_others_are_served_and_keep_their_locks(self):
        self.create(timing={"handover_max_s": 60}).start()
        asyncio.run(self.check_others_are_served())
        self.wait_for_log("is running", 2)

    def test_others_are_served_with_workers(self):
        self.create(timing={"handover_max_s": 60}, workers=3).start()
        asyncio.run(self.check_others_are_served())
        self.wait_for_log("starting the installed code")

    def test_later_call_does_not_prolong_the_wait_but_is_answered(self):
        async def run():
            async with await connect(self.node.tcp) as client:
                early = await self.hold(client, "early")
                await self.begin_restart()
                late = await self.hold(client, "late")
                self.remove("early")
                await early
                await asyncio.to_thread(self.wait_for_log, "for running calls")  # The stop sequence says this.
                self.remove("late")
                return (await late).value

        self.create().start()
        self.assertEqual(asyncio.run(run()), "finished")
        self.assertNotIn("no longer waiting", self.node.log)

    def test_endless_call_gets_its_time_only_once(self):
        async def run():
            async with await connect(self.node.tcp) as client:
                endless = await self.hold(client, "endless")
                await self.begin_restart()
                with self.assertRaises(RelayError):
                    await endless

        self.create(timing={"handover_max_s": 2}).start()
        asyncio.run(run())
        self.wait_for_log("starting the installed code")
        self.assertEqual(self.node.log.count("waiting"), 1, self.node.log)
        self.assertIn("restarting: no longer waiting for running calls", self.node.log)

    def test_later_job_is_delivered_and_left_to_the_stop(self):
        async def run():
            async with await connect(self.node.tcp) as client:
                await client.enqueue("mails", "early")
                deliveries = aiter(client.consume("mails", credits=2, ack="explicit"))
                early = await anext(deliveries)
                await self.begin_restart()
                await client.enqueue("mails", "late")
                late = await asyncio.wait_for(anext(deliveries), 60)
                await early.ack()
                await asyncio.to_thread(self.wait_for_log, "for running jobs")  # The stop sequence says this.
                await late.ack()

        self.create(timing={"stop_max_s": 90, "handover_max_s": 60}).start()
        asyncio.run(run())
        self.wait_for_log("is running", 2)
        self.assertNotIn("no longer waiting", self.node.log)

    def test_endless_job_gets_its_time_only_once(self):
        async def run():
            async with await connect(self.node.tcp) as client:
                await client.enqueue("mails", "endless")
                async for _ in client.consume("mails", ack="explicit"):
                    await self.begin_restart()
                    await asyncio.to_thread(self.wait_for_log, "starting the installed code")
                    break

        self.create(timing={"handover_max_s": 2, "stop_max_s": 90}).start()
        asyncio.run(run())
        self.assertEqual(self.node.log.count("waiting"), 1, self.node.log)


class ProxyTests(ApplicationCase):
    def begin_request(self, drain_s):
        """Start a restart behind a proxied request, and return its sockets at the client and at the backend."""
        backend = self.enterContext(socket.create_server(("127.0.0.1", 0)))
        backend.settimeout(60)
        pool = {"name": "app", "backends": [{"address": f"127.0.0.1:{backend.getsockname()[1]}"}]}
        node = self.create(proxy={"drain_s": drain_s, "routes": [{"pool": "app"}], "pools": [pool]})
        port = free_port()
        node.config["listeners"].append({"address": f"tcp:{port}:interface=127.0.0.1", "protocols": ["proxy"]})
        node.start()

        client = self.enterContext(socket.create_connection(("127.0.0.1", port), 60))
        client.sendall(b"GET / HTTP/1.1\r\nHost: app.example\r\n\r\n")
        upstream = self.enterContext(backend.accept()[0])
        upstream.recv(4096)
        node.signal(signal.SIGUSR2)
        return client, upstream

    def test_others_are_served_behind_a_proxied_request(self):
        client, upstream = self.begin_request(drain_s=120)
        self.wait_for_log(SERVING)
        self.assertEqual(call(self.node.tcp, "home.version"), "first")
        upstream.sendall(b"HTTP/1.1 204 No Content\r\n\r\n")
        self.assertIn(b" 204 ", client.recv(4096))
        self.wait_for_log("starting the installed code")

    def test_endless_request_gets_its_time_only_once(self):
        self.begin_request(drain_s=2)
        self.wait_for_log("starting the installed code")
        self.assertEqual(self.node.log.count("no longer waiting for proxied requests"), 1)


class TunnelTests(Scene):
    @asyncio_test
    async def test_others_are_served_behind_a_stream_which_gets_its_time_only_once(self):
        node = self.node = TunnelNode({"tunnels": {"quota": {"ports": ["22000-22999"]}, "drain_s": 5}})
        self.addCleanup(node.close)
        await asyncio.to_thread(node.start)
        reader, writer = await self.visit(await self.expose(await self.tunnels("ann")))
        writer.write(b"hello\n")
        await reader.readline()

        node.signal(signal.SIGUSR2)
        await until(lambda: SERVING in node.log)
        await self.client("bob")
        self.assertNotIn("starting the installed code", node.log)
        await until(lambda: "starting the installed code" in node.log)
        self.assertEqual(node.log.count("no longer waiting for open tunnel streams"), 1)


class DirectoryTests(ApplicationCase):
    def test_restart_follows_a_moved_link_but_keeps_what_it_writes(self):
        node = self.create(data="data", log={"file": "relay.log"})
        node.config["listeners"].append({"name": "unix", "address": "unix:socket"})
        first, second, current = (node.folder / name for name in ("first", "second", "current"))
        for release in (first, second):
            release.mkdir()
            install(release, release.name)
            (release / "relay.yaml").write_text(json.dumps(node.config | {"node_name": release.name}))
        current.symlink_to(first)
        node.environment["PYTHONPATH"] = ""
        node.inside = lambda _: ["sh", "-c", f'cd current && exec "{sys.executable}" -m relay run']
        node.start()
        node_id = call(node.tcp, "$admin.node.show", {})["node"]
        socket_inode = (first / "socket").stat().st_ino

        # The second restart must still know the first location.
        for _ in range(2):
            current.unlink()
            current.symlink_to(second)
            result = self.restart("--wait=120")
            self.assertEqual(result.returncode, 0, result.stderr)
            self.assertEqual(call(f"unix:{first}/socket", "home.version"), "second")
        self.assertEqual(call(node.tcp, "$admin.node.show", {})["node"], node_id)
        self.assertEqual(call(node.tcp, "$admin.cluster.status", {})["views"][0]["health"]["name"], "second")
        self.assertEqual((first / "socket").stat().st_ino, socket_inode)
        self.assertEqual({path.name for path in second.iterdir()} - {"__pycache__"}, {"home.py", "relay.yaml"})

    def test_node_whose_data_would_be_lost_keeps_running(self):
        node = self.create(data="data")
        first, second, current = (node.folder / name for name in ("first", "second", "current"))
        first.mkdir()
        second.mkdir()
        current.symlink_to(first)
        node.inside = lambda command: ["sh", "-c", 'cd current && exec "$@"', "sh", *command]
        node.start()

        first.rename(node.folder / "renamed")
        self.assertIn("the node keeps running", self.restart().stderr)
        current.unlink()
        current.symlink_to(second)
        self.assertIn("would start empty", self.restart().stderr)

    def test_working_directory_moves_only_the_application(self):
        handlers = {"plugins": ["home:Plugin"], "working_directory": "app"}
        node = self.create(data="data", log={"file": "relay.log"}, handlers=handlers, workers=2)
        issuer = {"algorithms": ["HS256"], "secret": {"file": "key"}}
        node.config["auth"] = {"allow_anonymous": True, "anonymous": {"permissions": ALL_PERMISSIONS}, "jwt": [issuer]}
        (node.folder / "key").write_text("a secret that is long enough for HS256")
        (node.folder / "app").mkdir()
        (node.folder / "app" / "users.txt").write_text("ann")
        with (node.folder / "home.py").open("a") as source:
            source.write("open('users.txt').close()\n")
        node.start()

        self.assertEqual(call(node.tcp, "$admin.node.reload", {})["restart"], [])
        result = self.restart("--wait=120")
        self.assertEqual(result.returncode, 0, result.stderr)
        self.assertEqual(call(node.tcp, "home.read", "users.txt"), "ann")
        self.assertEqual(os.listdir(node.folder / "app"), ["users.txt"])

    def test_restart_needs_no_access_to_the_first_directory(self):
        require("root")
        node = self.create()
        node.folder.chmod(0o755)
        private, run = node.folder / "private", node.folder / "run"
        private.mkdir(0o700)
        run.mkdir()
        shutil.chown(run, pwd.getpwnam("nobody").pw_uid)
        node.write_config()
        twistd = [sys.executable, str(Path(sys.executable).with_name("twistd")), "--uid=nobody"]
        twistd += [f"--pidfile={run}/pid", f"--logfile={run}/log", "relay", f"--config={node.file}"]
        subprocess.run(twistd, cwd=private, env=inherited(), check=True)
        pid = int((run / "pid").read_text())
        self.addCleanup(kill, pid)

        result = self.restart("--wait=120")
        self.assertEqual(result.returncode, 0, result.stderr + (run / "log").read_text())
        os.kill(pid, signal.SIGTERM)
        wait_until(lambda: not (run / "pid").exists(), (run / "log").read_text)


class MovedLinkTests(ApplicationCase):
    """The node starts in ``current``, which then moves from the release ``first`` to ``second``."""

    def start_and_move_link(self, script='cd current && exec "$0" -m relay run', data_directory="", **settings):
        node = self.create(**settings)
        node.config["data"] = data_directory or str(node.folder / "data")
        self.site = f"127.0.0.1:{free_port()}"
        node.config["listeners"].append({"address": self.site, "protocols": ["http"], "http": {"files": "site"}})
        self.first, self.second, current = (node.folder / name for name in ("first", "second", "current"))
        for release in (self.first, self.second):
            (release / "site").mkdir(parents=True)
            (release / "site" / "page.txt").write_text(release.name)
            (release / "state").write_text(release.name)
            (release / "relay.yaml").write_text(json.dumps(node.config))
            install(release, release.name)
        current.symlink_to(self.first)
        node.environment["PYTHONPATH"] = ""
        node.inside = lambda _: ["sh", "-c", script, sys.executable]
        node.start()
        current.unlink()
        current.symlink_to(self.second)

    def assert_new_code_works_in(self, release):
        result = self.restart("--wait=120")
        self.assertEqual(result.returncode, 0, result.stderr)
        self.assertEqual(call(self.node.tcp, "home.version"), "second")
        self.assertEqual(call(self.node.tcp, "home.read", "state"), release)

    def test_application_keeps_its_files(self):
        self.start_and_move_link(workers=2)
        (self.second / "state").unlink()
        with (self.second / "home.py").open("a") as source:
            source.write("open('state').close()\n")  # The check and each worker must find it too.
        (self.first / "home.py").write_text("raise ImportError('a worker has imported the old release')")
        for _ in range(2):
            self.assert_new_code_works_in("first")

    def test_relay_reads_the_files_of_the_new_release(self):
        self.start_and_move_link()
        self.assert_new_code_works_in("first")
        self.assertEqual(call(self.node.tcp, "$admin.node.reload", {})["restart"], [])
        with urllib.request.urlopen(f"http://{self.site}/page.txt", timeout=60) as response:
            self.assertEqual(response.read(), b"second")

    def test_data_in_the_first_release_is_a_problem(self):
        self.start_and_move_link(data_directory="relay-data")
        self.assert_new_code_works_in("first")
        with urllib.request.urlopen(f"http://{self.site}/readyz", timeout=60) as response:
            self.assertIn(b"the data directory is in a release that is no longer current", response.read())

    def test_working_directory_can_follow_the_link(self):
        self.start_and_move_link(handlers={"plugins": ["home:Plugin"], "working_directory": "."})
        self.assert_new_code_works_in("second")

    def test_run_directory_of_twistd_follows_the_link(self):
        twistd = Path(sys.executable).with_name("twistd")
        self.start_and_move_link(f'rm home.py && exec "$0" "{twistd}" -n --rundir=current relay -c current/relay.yaml')
        self.assert_new_code_works_in("second")

    def test_application_moves_once_the_first_release_is_deleted(self):
        self.start_and_move_link()
        self.assert_new_code_works_in("first")
        shutil.rmtree(self.first)
        self.assert_new_code_works_in("second")


def kill(pid):
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
