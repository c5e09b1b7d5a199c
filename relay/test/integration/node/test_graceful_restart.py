"""Tests for restarting a node in its own process, with SIGUSR2 or ``node.restart``."""

import asyncio
import contextlib
import os
import pwd
import signal
import socket
import subprocess
import sys
from contextlib import closing
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.client.options import ClientOptions, KcpSettings
from relay.errors import BadBody
from relay.test.support.polling import wait_until
from relay.test.support.requirements import require
from relay.test.support.servers.node_process import NodeProcess, inherited
from relay.util.ports import free_port

PLUGIN = """
import os
from zope.interface import implementer
from relay.app import Context
from relay.interfaces import IRelayPlugin

class Home:
    def version(self) -> str:
        return {version!r}

    async def slow(self, ctx: Context) -> str:
        print("the handler has begun", flush=True)
        while not os.path.exists("release"):
            await ctx.sleep(0.02)
        return "finished"

@implementer(IRelayPlugin)
class Plugin:
    name = "home"

    def routes(self):
        return [Home()]
"""
OWN_HANDLER = """import signal; signal.signal(signal.SIGUSR2, lambda *_: print("the plugin's handler", flush=True))"""
GATE = """
import os, time
if os.path.exists("closed") and "_RELAY_RESTART" in os.environ:
    open("waiting", "w").close()
    while os.path.exists("closed"):
        time.sleep(0.02)
"""
"""A ``sitecustomize`` module that holds a restarted interpreter before any of relay's code runs."""
SETTINGS = {"handlers": {"plugins": ["home:Plugin"]}, "api": {"this_machine": "admin"}}
KCP_KEY = "the key of the restart tests"
HELLO = b'{"kind":"hello"}\n'
WELCOME = b'{"kind":"welcome"'


def call(url, name):
    async def run():
        options = ClientOptions(connect_timeout_s=60, close_timeout_s=0.1, kcp=KcpSettings(key=KCP_KEY))
        async with await connect(url, options=options) as client:
            return (await client.call(name, {} if name.startswith("$") else b"", timeout_s=60)).value

    return asyncio.run(run())


def greet(family, kind, address):
    """Connect and send a hello, without waiting for the node."""
    client = socket.socket(family, kind)
    client.settimeout(60)
    client.connect(address)
    client.sendall(HELLO)
    return client


def udp_inodes(port):
    rows = [line.split() for line in Path("/proc/net/udp").read_text().splitlines()[1:]]
    return {row[9] for row in rows if row[1] == f"0100007F:{port:04X}"}


def listening_modes(pid, port):
    """Return the ``O_NONBLOCK`` bit of each descriptor with which the process listens on a TCP port."""
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    links = {f"socket:[{row[9]}]" for row in rows if row[1] == f"0100007F:{port:04X}" and row[3] == "0A"}
    modes = set()
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        if os.readlink(descriptor) in links:
            words = Path(f"/proc/{pid}/fdinfo/{descriptor.name}").read_text().split()
            modes.add(int(words[words.index("flags:") + 1], 8) & os.O_NONBLOCK)
    return modes


class RestartCase(SynchronousTestCase):
    def create(self, settings=None, reactor="auto"):
        node = self.node = NodeProcess(SETTINGS | (settings or {}), reactor)
        self.addCleanup(node.close)
        node.environment["PYTHONDONTWRITEBYTECODE"] = "1"
        self.install("first")
        (node.folder / "sitecustomize.py").write_text(GATE)
        return node

    def install(self, version, code=""):
        (self.node.folder / "home.py").write_text(PLUGIN.format(version=version) + code)

    def wait_for_log(self, text, count=1):
        self.node.wait_until(lambda: self.node.log.count(text) == count)

    def restart_until_gate(self):
        """Restart the node, and return while the new interpreter is held. ``open_gate`` lets it continue."""
        (self.node.folder / "closed").touch()
        self.addCleanup(self.open_gate)
        self.node.signal(signal.SIGUSR2)
        self.node.wait_until((self.node.folder / "waiting").exists)

    def open_gate(self):
        for name in ("closed", "waiting"):
            (self.node.folder / name).unlink(missing_ok=True)

    def assert_welcomed(self, client):
        with closing(client):
            self.assertEqual(client.recv(4096)[: len(WELCOME)], WELCOME)


class SocketTests(RestartCase):
    def check_sockets_stay_open(self, settings=None, reactor="auto"):
        node = self.create(settings, reactor)
        unix, packet = str(node.folder / "unix"), str(node.folder / "packet")
        udp, kcp, stun = free_port(), free_port(), free_port()
        shared = kcp if settings else udp  # In a single process, two transports can share a port.
        node.config["listeners"] += [
            {"name": "unix", "address": f"unix:{unix}"},
            {"name": "packet", "address": f"unixpacket:{packet}"},
            {"name": "udp", "address": f"udp:127.0.0.1:{udp}", "transport": "udp"},
            {"name": "kcp", "address": f"udp:127.0.0.1:{shared}", "transport": "kcp", "kcp": {"key": KCP_KEY}},
            {"name": "stun", "address": f"udp:127.0.0.1:{stun}", "transport": "stun"},
        ]
        node.start()
        inodes = [udp_inodes(port) for port in (udp, shared, stun)]

        # The second restart hands on sockets that the process has adopted rather than opened.
        for version in ("second", "third"):
            self.install(version)
            self.restart_until_gate()
            clients = [greet(socket.AF_INET, socket.SOCK_STREAM, ("127.0.0.1", node.stream)) for _ in range(8)]
            clients += [greet(socket.AF_UNIX, socket.SOCK_STREAM, unix) for _ in range(80)]
            clients.append(greet(socket.AF_UNIX, socket.SOCK_SEQPACKET, packet))
            self.open_gate()
            for client in clients:
                self.assert_welcomed(client)
            for url in (f"udp://127.0.0.1:{udp}", f"kcp://127.0.0.1:{shared}"):
                self.assertEqual(call(url, "home.version"), version)

        self.assertEqual([udp_inodes(port) for port in (udp, shared, stun)], inodes)
        self.assertEqual(node.log.count(f"is running (pid {node.pid})"), 3)
        self.assertEqual(node.stop(), 0)
        self.assertEqual([os.path.exists(path) for path in (unix, packet)], [False, False])
        self.assertNotIn("Traceback", node.log)

    def test_sockets_stay_open(self):
        self.check_sockets_stay_open()

    def test_sockets_stay_open_on_epoll(self):
        self.check_sockets_stay_open(reactor="epoll")

    def test_sockets_stay_open_with_workers(self):
        self.check_sockets_stay_open({"workers": 2})

    def check_adopted_socket_stays_non_blocking(self, reactor):
        """Accepting on a blocking socket would freeze the node, and its running calls, until more clients came."""
        node = self.create(reactor=reactor)
        node.start()
        self.restart_until_gate()
        self.open_gate()
        self.assertEqual(call(node.tcp, "home.version"), "first")

        self.restart_until_gate()

        self.assertEqual(listening_modes(node.pid, node.stream), {os.O_NONBLOCK})

    def test_adopted_socket_stays_non_blocking(self):
        self.check_adopted_socket_stays_non_blocking("auto")

    def test_adopted_socket_stays_non_blocking_on_epoll(self):
        self.check_adopted_socket_stays_non_blocking("epoll")

    def test_listeners_follow_the_new_configuration(self):
        node = self.create()
        path = node.folder / "removed"
        node.config["listeners"].append({"name": "removed", "address": f"unix:{path}"})
        node.start()
        web, stream, _ = node.config["listeners"]
        added = free_port()
        stream["name"] = "renamed"
        web["address"] += ":backlog=77"
        node.config["listeners"][2] = {"name": "added", "address": f"tcp:{added}:interface=127.0.0.1"}
        node.write_config()

        self.restart_until_gate()
        waiting = greet(socket.AF_INET, socket.SOCK_STREAM, ("127.0.0.1", node.stream))
        self.open_gate()
        self.assert_welcomed(waiting)
        self.assertEqual(call(f"tcp://127.0.0.1:{added}", "home.version"), "first")
        self.assertTrue(node.ready())
        self.assertFalse(path.exists())


class RefusalTests(RestartCase):
    def test_node_that_could_not_start_again_keeps_running(self):
        node = self.create().start()
        valid = node.file.read_text()
        taken = socket.create_server(("127.0.0.1", 0))
        self.addCleanup(taken.close)

        def misspell_setting():
            node.file.write_text(valid.replace('"timing"', '"timming"'))

        def break_plugin():
            (node.folder / "home.py").write_text("def broken(")

        def use_taken_port():
            node.file.write_text(valid.replace(f"tcp:{node.web}:", f"tcp:{taken.getsockname()[1]}:"))

        def use_missing_directory():
            node.file.write_text(valid.replace(f"tcp:{node.web}:interface=127.0.0.1", f"unix:{node.folder}/no/socket"))

        def empty_file():
            node.file.write_text("{}")

        cases = {
            misspell_setting: "timming",
            break_plugin: "home:Plugin",
            use_taken_port: "in use by another program",
            use_missing_directory: "is missing",
            empty_file: "the file has no settings",
        }
        for spoil, text in cases.items():
            spoil()
            self.assertIn(text, str(self.assertRaises(BadBody, call, node.tcp, "$admin.node.restart")))
            node.file.write_text(valid)
            self.install("first")
        self.assertNotIn("draining", node.log)

    def test_refusal_says_that_the_node_keeps_running(self):
        node = self.create().start()
        node.file.write_text("{}")
        error = self.assertRaises(BadBody, call, node.tcp, "$admin.node.restart")
        self.assertIn("the node keeps running", str(error))

    def test_refused_signal_is_logged(self):
        node = self.create().start()
        node.file.write_text("{")
        node.signal(signal.SIGUSR2)
        self.wait_for_log("the node does not restart")
        self.assertEqual(call(node.tcp, "home.version"), "first")


class SignalTests(RestartCase):
    def test_reload_during_a_restart_is_applied_afterwards(self):
        node = self.create().start()
        self.restart_until_gate()
        node.signal(signal.SIGHUP)
        node.signal(signal.SIGUSR1)
        self.open_gate()
        self.wait_for_log("applied the changed configuration")

    def test_reload_while_relay_is_imported_is_applied_afterwards(self):
        hang_up = (
            "import os, signal, sys\n"
            "sys.addaudithook(lambda event, arguments: event == 'import' and arguments[0] == 'relay.node.embedded'"
            " and os.kill(os.getpid(), signal.SIGHUP))"
        )
        for wrap in (list, lambda command: [sys.executable, "-m", "relay", "run", command[-1]]):
            node = self.create()
            (node.folder / "sitecustomize.py").write_text(hang_up)
            node.inside = wrap
            node.start()
            self.wait_for_log("applied the changed configuration")

    def check_plugin_keeps_sigusr2(self, code, output):
        node = self.create()
        self.install("first", code)
        node.start()
        node.signal(signal.SIGUSR2)
        node.wait_until(lambda: output in node.log or "restarting" in node.log)
        self.assertIn(output, node.log)

    def test_plugin_keeps_its_handler_for_sigusr2(self):
        self.check_plugin_keeps_sigusr2(OWN_HANDLER, "the plugin's handler")

    def test_faulthandler_keeps_sigusr2(self):
        code = "import faulthandler, signal; faulthandler.register(signal.SIGUSR2, file=2)"
        self.check_plugin_keeps_sigusr2(code, "most recent call first")

    def test_sigterm_turns_a_restart_into_a_stop(self):
        node = self.create()
        path = node.folder / "unix"
        node.config["listeners"].append({"name": "unix", "address": f"unix:{path}"})
        node.start()
        with closing(greet(socket.AF_UNIX, socket.SOCK_STREAM, str(path))) as client:
            client.sendall(b'{"kind":"pull","name":"home.slow","seq":1}\n')
            self.wait_for_log("the handler has begun")
            node.signal(signal.SIGUSR2)
            self.wait_for_log("restarting: draining")
            node.signal(signal.SIGTERM)
            self.wait_for_log("stops instead of restarting")
            (node.folder / "release").touch()
            self.assertIn(b"finished", client.makefile("rb").read())
        self.assertEqual(node.process.wait(60), 0)
        self.assertEqual((node.log.count("is running"), path.exists()), (1, False))


class SupervisorTests(RestartCase):
    def test_systemd_is_notified_and_its_socket_is_used_again(self):
        node = self.create()
        manager = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.addCleanup(manager.close)
        manager.settimeout(60)
        manager.bind(str(node.folder / "notify"))
        node.config["listeners"][0]["address"] = "systemd:domain=INET:index=0"
        node.config["listeners"][0]["protocols"].append("relay")
        node.config["auth"] = {"allow_anonymous": True}
        node.write_config()

        # This is systemd's own launcher. It runs the command when the first client connects.
        require("systemd-socket-activate")
        activate = ["systemd-socket-activate", f"--listen=127.0.0.1:{node.web}", "--fdname=web"]
        activate += [f"--setenv=NOTIFY_SOCKET={manager.getsockname()}", f"--setenv=PYTHONPATH={node.folder}"]
        node.spawn([*activate, sys.executable, "-m", "relay", "run", f"--config={node.file}"], inherited())
        self.wait_for_log("Listening on")
        self.assert_welcomed(greet(socket.AF_INET, socket.SOCK_STREAM, ("127.0.0.1", node.web)))
        self.assertEqual(manager.recv(100), b"READY=1")

        self.restart_until_gate()
        self.assertEqual(manager.recv(100), b"RELOADING=1")
        waiting = greet(socket.AF_INET, socket.SOCK_STREAM, ("127.0.0.1", node.web))
        self.open_gate()
        self.assert_welcomed(waiting)
        self.assertEqual(manager.recv(100), b"READY=1")
        self.assertEqual((node.stop(), manager.recv(100)), (0, b"STOPPING=1"))

    def test_daemon_keeps_its_pid_file_its_user_and_its_privileged_socket(self):
        require("root", "unprivileged-python")
        node = self.create()
        nobody = pwd.getpwnam("nobody")
        node.folder.chmod(0o755)
        run = node.folder / "run"
        run.mkdir()
        os.chown(run, nobody.pw_uid, nobody.pw_gid)
        path = node.folder / "unix"  # Only root can create it.
        node.config["listeners"].append({"name": "unix", "address": f"unix:{path}"})
        node.write_config()
        twistd = [sys.executable, str(Path(sys.executable).with_name("twistd")), "--uid=nobody", "--rundir=run"]
        twistd.append("--pidfile=run/twistd.pid")
        subprocess.run([*twistd, "relay", "--config=relay.json"], cwd=node.folder, env=inherited(), check=True)
        pid_file = run / "twistd.pid"
        pid = int(pid_file.read_text())
        self.addCleanup(kill, pid)

        self.install("second")
        self.assertEqual(call(node.tcp, "$admin.node.restart"), {"pid": pid})
        log = node.folder / "twistd.log"
        wait_until(lambda: log.read_text().count(f"is running (pid {pid})") == 2, log.read_text)
        self.assertEqual(call(f"unix:{path}", "home.version"), "second")
        self.assertEqual((int(pid_file.read_text()), os.readlink(f"/proc/{pid}/cwd")), (pid, str(run)))
        self.assertIn(f"Uid:\t{nobody.pw_uid}\t{nobody.pw_uid}\t", Path(f"/proc/{pid}/status").read_text())

        os.kill(pid, signal.SIGTERM)
        wait_until(lambda: not pid_file.exists(), log.read_text)

    def test_reload_option_restarts_in_place(self):
        node = self.create()
        node.inside = lambda command: [sys.executable, "-m", "relay", "run", "--reload", command[-1]]
        node.start()
        (child,) = node.child_pids()
        for version in ("second", "third version"):
            (node.folder / "closed").touch()
            self.install(version, OWN_HANDLER)  # It must not get in the way of the next restart.
            node.wait_until((node.folder / "waiting").exists)
            waiting = greet(socket.AF_INET, socket.SOCK_STREAM, ("127.0.0.1", node.stream))
            self.open_gate()
            self.assert_welcomed(waiting)
            self.assertEqual((call(node.tcp, "home.version"), node.child_pids()), (version, [child]))


def kill(pid):
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
