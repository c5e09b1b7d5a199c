"""Runs nodes, commands and the client in a Python for Windows, under Wine."""

import atexit
import contextlib
import functools
import json
import shutil
import signal
import socket
import tempfile
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import yaml
from twisted.trial.unittest import SynchronousTestCase

from relay.bench.certificates import make_certificate
from relay.test.support.paths import ROOT
from relay.test.support.polling import wait_until
from relay.test.support.servers.wine import TIMEOUT_S, TerminalProcess, WindowsProcess, windows_path, windows_python
from relay.testing._process import responds_ok
from relay.util.platforms import SELECT_SOCKETS_MAX
from relay.util.ports import free_port

PROGRAMS = "relay.test.support.fixtures.windows_programs"
KCP_KEY = "a key for tests"
RUN = ("-m", "relay", "run")
TWISTD = ("-c", "from twisted.scripts.twistd import run; run()", "relay")
TWISTED_CLIENT = """
import sys
from twisted.internet import task
from relay.client import tx

async def main(reactor):
    client = await tx.connect(reactor, sys.argv[1], user="ann")
    print((await client.call("orders.status", 17)).value[:8])
    await client.close()

task.react(main)
"""


def create_directory():
    """Return a directory that lasts as long as the test process. Its name is not in Windows' default code page."""
    directory = Path(tempfile.mkdtemp(prefix="relay Łódź "))
    atexit.register(shutil.rmtree, directory)
    return directory


def run_python(directory, *arguments):
    """Run a program to its end, and return its exit status and output."""
    process = windows_python().start(*arguments, cwd=directory)
    return process.wait(), process.output


def run_programs(directory, **arguments):
    """Run the functions of ``windows_programs`` that the keywords name, and return what each has yielded."""
    status, output = run_python(directory, "-m", PROGRAMS, json.dumps(arguments))
    assert status == 0 and output.count("\n") == 1, output
    return json.loads(output)


class WindowsNode:
    """A node with the README's configuration, on free ports, and with further ``settings``."""

    def __init__(self, directory, listeners=(), **settings):
        self.directory = directory
        self.port = free_port()
        self.url = f"tcp://127.0.0.1:{self.port}"
        web = {
            "address": f"tcp:{self.port}:interface=127.0.0.1",
            "protocols": ["relay", "http", "websocket"],
        }
        self.config = {**yaml.safe_load((ROOT / "relay.yaml").read_bytes()), "listeners": [web, *listeners], **settings}

    def start(self, command=RUN):
        (self.directory / "node.json").write_text(json.dumps(self.config), "utf-8")
        self.process = windows_python().start(*command, "--config=node.json", cwd=self.directory)
        return self

    def wait_until_running(self):
        process = self.process
        wait_until(lambda: "is running" in process.output or process.popen.poll() is not None, timeout_s=TIMEOUT_S)
        assert process.popen.poll() is None, (process.wait(), process.output)

    def request(self, path, body=None, port=None):
        with closing(HTTPConnection("127.0.0.1", port or self.port, TIMEOUT_S)) as connection:
            connection.request("GET" if body is None else "POST", path, body)
            response = connection.getresponse()
            return response.status, response.read()


@functools.cache
def shared_node():
    """Return a running node with every transport, a plugin, tunnels, a key group, pages and documents."""
    directory = create_directory()
    certificate, key = map(windows_path, make_certificate(str(directory)))
    tls = {"certificate": certificate, "key": key}
    (directory / "pages" / "inner").mkdir(parents=True)
    for name in ("page.txt", ".secret", "inner/.secret"):
        (directory / "pages" / name).write_bytes(b"one\r\ntwo\n")
    (directory / "settings").mkdir()
    (directory / "settings" / "prices.yaml").write_bytes(b"tea: 3\r\n")

    ports = {name: free_port() for name in ("tls", "udp", "kcp", "quic", "stun", "pages")}
    tcp = {name: f"tcp:{port}:interface=127.0.0.1" for name, port in ports.items()}
    udp = {name: f"udp:127.0.0.1:{port}" for name, port in ports.items()}
    listeners = [
        {"address": tcp["tls"], "protocols": ["relay", "websocket"], "tls": tls},
        {"address": udp["udp"], "transport": "udp"},
        {"address": udp["kcp"], "transport": "kcp", "kcp": {"key": KCP_KEY}},
        {"address": udp["quic"], "transport": "quic", "tls": tls},
        {"address": udp["stun"], "transport": "stun"},
        {"address": tcp["pages"], "protocols": ["http"], "http": {"files": "pages"}},
    ]
    node = WindowsNode(
        directory,
        listeners,
        handlers={"plugins": [f"{PROGRAMS}:Shop"]},
        tunnels={"interface": "127.0.0.1"},
        schedules=[{"name": "report", "cron": "0 3 * * *", "timezone": "Europe/Warsaw", "queue": "reports"}],
        key_groups=[{"name": "orders"}],
        config_sources=[{"directory": "settings", "prefix": "shop", "writable": True}],
        workers="auto",
    )
    node.ports = ports
    node.certificate = certificate
    atexit.register(node.start().process.kill)
    node.wait_until_running()
    return node


def transport_urls(node):
    urls = [f"{scheme}://127.0.0.1:{node.ports[scheme]}" for scheme in ("tls", "udp", "kcp", "quic")]
    return [node.url, *urls, f"ws://127.0.0.1:{node.port}/ws", f"wss://127.0.0.1:{node.ports['tls']}/ws"]


@functools.cache
def client_results():
    """Run the programs that use the shared node."""
    node = shared_node()
    names = ("call_push_and_consume", "transfer_file", "talk_directly", "expose_tcp", "expose_udp")
    arguments = {name: [node.url] for name in (*names, "use_key_group", "change_document")}
    arguments["enqueue_from_backend"] = [node.url, f"http://127.0.0.1:{node.port}"]
    return run_programs(create_directory(), publish_over=[node.certificate, *transport_urls(node)], **arguments)


class WindowsTestCase(SynchronousTestCase):
    def setUp(self):
        self.directory = create_directory()

    def run_relay(self, *arguments, status=0):
        actual_status, output = run_python(self.directory, "-m", "relay", *arguments)
        self.assertEqual(actual_status, status, output)
        return output

    def start(self, node, command=RUN):
        self.addCleanup(node.start(command).process.kill)
        node.wait_until_running()
        return node


class ClientTests(WindowsTestCase):
    """The client runs on the default event loop of Windows, and talks to a node that is on Windows too."""

    def setUp(self):
        super().setUp()
        self.node = shared_node()

    def test_publications_arrive_over_every_transport(self):
        self.assertEqual(client_results()["publish_over"], transport_urls(self.node))

    def test_calls_pushes_and_jobs_arrive(self):
        self.assertEqual(client_results()["call_push_and_consume"], [3, "a note", "a job"])

    def test_file_arrives_unchanged(self):
        self.assertEqual(client_results()["transfer_file"], [True])

    def test_conversation_finds_a_direct_path(self):
        self.assertEqual(client_results()["talk_directly"], ["ready"])

    def test_tcp_service_is_exposed(self):
        self.assertEqual(client_results()["expose_tcp"], ["HELLO"])

    def test_udp_service_is_exposed(self):
        self.assertEqual(client_results()["expose_udp"], ["HELLO"])

    def test_key_group_has_its_own_keys(self):
        self.assertEqual(client_results()["use_key_group"], ["open", "closed"])

    def test_directory_of_documents_is_read_and_written(self):
        self.assertEqual(client_results()["change_document"], [{"tea": 3}])
        path = self.node.directory / "settings" / "prices.yaml"
        wait_until(lambda: path.read_bytes() == b"tea: 4\n", timeout_s=TIMEOUT_S)

    def test_backend_enqueues_a_job(self):
        self.assertEqual(client_results()["enqueue_from_backend"], ["a job"])

    def test_twisted_client_calls_a_procedure(self):
        self.assertEqual(run_python(self.directory, "-c", TWISTED_CLIENT, self.node.url), (0, "order 17\n"))


class CommandTests(WindowsTestCase):
    def setUp(self):
        super().setUp()
        self.node = shared_node()

    def start_command(self, *arguments, process_class=WindowsProcess):
        process = windows_python().start("-m", "relay", *arguments, cwd=self.directory, process_class=process_class)
        self.addCleanup(process.kill)
        return process

    def wait_for_output(self, process, text):
        wait_until(lambda: text in process.output, lambda: process.output, timeout_s=TIMEOUT_S)

    def test_file_is_accepted_at_the_prompt(self):
        url = f"--url={self.node.url}"
        (self.directory / "inbox").mkdir()
        (self.directory / "note.txt").write_bytes(b"one\r\ntwo\n")
        receiver = self.start_command("receive", "inbox", "--count=1", "--user=cy", url, process_class=TerminalProcess)
        self.wait_for_output(receiver, "waiting for files")

        self.start_command("send", "note.txt", "--to=cy", "--user=ann", url)
        self.wait_for_output(receiver, "[y/N]")
        receiver.type("y\r")

        self.assertEqual(receiver.wait(), 0, receiver.output)
        self.assertEqual((self.directory / "inbox" / "note.txt").read_bytes(), b"one\r\ntwo\n")

    def test_ctrl_c_ends_the_command_that_holds_a_lock(self):
        command = ("python", "-uc", "import time; print('started'); time.sleep(3600)")
        holder = self.start_command("raft", "lock", "nightly", f"--url={self.node.url}", "--", *command)
        self.wait_for_output(holder, "started")

        holder.popen.send_signal(signal.SIGINT)
        self.assertEqual(holder.wait(), 130, holder.output)

    def test_running_node_is_backed_up(self):
        output = self.run_relay("store", "backup", windows_path(self.node.directory / "relay-data"), "backup.db")
        self.assertIn("backup.db: sound", output)

    def test_restart_is_refused(self):
        output = self.run_relay("node", "restart", f"--url={self.node.url}", status=1)
        self.assertIn("on Windows; stop and start it", output)

    def test_command_prints_the_answer_of_an_asyncio_plugin_in_utf8(self):
        output = self.run_relay("call", "orders.status", "17", "--codec=json", "--user=ann", f"--url={self.node.url}")
        self.assertEqual(output, "order 17 is on its way to Zoë in Łódź\n")

    def test_unix_address_is_refused(self):
        output = self.run_relay("publish", "room.1", "hello", "--url=unix:relay.sock", status=3)
        self.assertIn("Unix sockets are not available on Windows", output)


class NodeTests(WindowsTestCase):
    def test_publish_and_read_as_in_the_readme(self):
        node = shared_node()
        self.assertEqual(node.request("/api/v1/publish/lobby", b'{"text":"hello"}')[0], 200)
        self.assertIn(b'{"text":"hello"}', node.request("/events?channel=lobby&format=poll&last=1")[1])

    def test_console_is_served(self):
        status, page = shared_node().request("/console")
        self.assertEqual((status, page), (200, (ROOT / "relay/admin/console/index.html").read_bytes()))

    def test_metrics_report_memory(self):
        _, metrics = shared_node().request("/metrics")
        self.assertRegex(metrics.decode(), r"\nprocess_resident_memory_bytes [1-9]")

    def test_page_is_served_unchanged(self):
        node = shared_node()
        self.assertEqual(node.request("/page.txt", port=node.ports["pages"]), (200, b"one\r\ntwo\n"))

    def test_windows_spellings_reach_no_hidden_file(self):
        node = shared_node()
        for path in ("/inner%5C.secret", "/inner%5C..%5C.secret", "/inner%5C..%5C..%5Cnode.json", "/page.txt.", "/nul"):
            self.assertEqual(node.request(path, port=node.ports["pages"])[0], 404, path)

    def test_second_node_is_told_that_the_data_is_in_use(self):
        node = WindowsNode(self.directory, data=windows_path(shared_node().directory / "relay-data")).start()
        self.assertEqual(node.process.wait(), 1)
        self.assertIn("is in use by another process", node.process.output)

    def test_durable_data_survives_a_kill(self):
        channels = [{"pattern": "durable.**", "history": {"kind": "durable"}}]
        node = self.start(WindowsNode(self.directory, channels=channels, files={}))
        self.assertEqual(run_programs(self.directory, store_data=[node.url]), {"store_data": ["stored"]})
        node.process.kill()

        self.start(node)
        results = run_programs(self.directory, read_data=[node.url])
        self.assertEqual(results["read_data"], [["a message"], "a job", "a value", True])
        self.assertNotIn("rolled back", node.process.output)  # The store was not mistaken for a copy.

    def test_offline_messages_can_move_to_disk(self):
        self.assertEqual(run_programs(self.directory, spill_message=[]), {"spill_message": ["spilled"]})

    def test_ctrl_c_stops_twistd_cleanly(self):
        node = self.start(WindowsNode(self.directory), TWISTD)
        node.process.popen.send_signal(signal.SIGINT)  # Wine turns it into Ctrl+C.

        self.assertEqual(node.process.wait(), 0, node.process.output)
        self.assertIn("SIGINT: draining", node.process.output)
        self.assertNotIn("Traceback", node.process.output)

    def test_connections_are_capped_below_the_limit_of_select(self):
        node = shared_node()
        with ExitStack() as stack:
            served = 0
            for _ in range(SELECT_SOCKETS_MAX):
                connection = stack.enter_context(closing(HTTPConnection("127.0.0.1", node.port, TIMEOUT_S)))
                with contextlib.suppress(ConnectionError):
                    connection.request("GET", "/healthz")
                    connection.getresponse().read()
                    served += 1
        self.assertTrue(400 < served < 450, served)
        wait_until(lambda: "a node on Windows serves about 448 at most" in node.process.output)
        wait_until(lambda: responds_ok(node.port))


class ConfigurationTests(WindowsTestCase):
    def test_init_writes_a_valid_file(self):
        self.run_relay("init")
        self.run_relay("config", "check", "relay.yaml")

    def test_public_authorities_are_found(self):
        program = (
            "from relay.util.system_trust import find_system_authorities as find; "
            "found = find({}); print(found.file.endswith('cacert.pem'), bool(found.certificates))"
        )
        status, output = run_python(self.directory, "-c", program)
        self.assertEqual((status, output.split()), (0, ["True", "True"]))

    def test_port_in_use_is_reported(self):
        node = WindowsNode(self.directory)
        with socket.create_server(("127.0.0.1", node.port)):
            self.assertEqual(node.start().process.wait(), 1)
        self.assertIn(f"port {node.port} is in use", node.process.output)

    def test_check_lists_what_windows_lacks(self):
        config = {"workers": 2, "listeners": [{"address": "unix:relay.sock"}]}
        (self.directory / "node.json").write_text(json.dumps(config), "utf-8")

        output = self.run_relay("config", "check", "node.json", status=2)
        self.assertIn("listeners[0].address: Unix sockets are not available on Windows", output)
        self.assertRegex(output, "workers: .* set it to 1")

    def test_start_refuses_workers(self):
        node = WindowsNode(self.directory, workers=2).start()
        self.assertEqual(node.process.wait(), 1)
        self.assertRegex(node.process.output, r"\Arelay: workers: .* set it to 1\n\Z")
