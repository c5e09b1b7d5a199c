"""Runs a shipped configuration on this machine. Only its ports, hosts and paths are changed."""

import collections
import re
import shutil
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from relay.config.loader.load import load
from relay.node.process.banner import local_address
from relay.test.support.deployment import RELAY
from relay.test.support.paths import DEPLOY, EXAMPLES, ROOT
from relay.test.support.servers import forking
from relay.test.support.servers.node_process import inherited
from relay.test.support.servers.redis_process import RedisProcess
from relay.test.support.servers.server_process import ServerProcess, is_listening
from relay.testing._process import responds_ok
from relay.util.ports import free_port

PORT = r"(?:80[08]\d|9080|740\d|347[89]|4318)"
LEFTOVERS = shutil.ignore_patterns("node_modules", ".venv", "relay-data", "secrets.env", "__pycache__")


class Site(ExitStack):
    """A copy of the shipped files, and the servers that run from them.

    Attributes:
        operator_key: The admin key that setting up the site has printed, if any.
        password: The password of the user ann, if the site has passwords.
    """

    def __init__(self):
        super().__init__()
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="relay-site-")))
        shutil.copytree(DEPLOY, self.directory / "deploy", ignore=LEFTOVERS)
        shutil.copytree(EXAMPLES, self.directory / "docs/examples", ignore=LEFTOVERS)
        shutil.copy(ROOT / "relay.yaml", self.directory)
        self.nodes = []
        self.redis = None
        self.operator_key = ""
        self.password = ""
        self.ports = collections.defaultdict(free_port)

    def shell(self, command, directory="."):
        """Run a command as the manual has it, and return its output."""
        programs = str(Path(sys.executable).parent)
        command = command.replace("/opt/relay/bin", programs).replace("/etc/relay", f"{self.directory}/etc")
        environment = inherited()
        environment["PATH"] = f"{programs}:{environment['PATH']}"
        output = run(["sh", "-ec", command], self.directory / directory, environment)
        if key := re.search(r"^ +operator +(relay_\S+)", output, re.MULTILINE):
            self.operator_key = key[1]
        return output

    def start_redis(self, *settings):
        self.redis = RedisProcess(*settings)
        self.callback(self.redis.close)
        return self.redis.start()

    def add_node(self, file, variables=None, host=1):
        """Add a node. Nodes with different numbers as their ``host`` have ports and paths of their own."""
        node = Node(self, self.directory / file, variables or {}, host)
        self.callback(node.kill)
        self.nodes.append(node)

    def on_all_nodes(self, action):
        """Call ``action`` for all nodes at once, because those of a cluster wait for each other."""
        with ThreadPoolExecutor() as pool:
            return list(pool.map(action, self.nodes))


class Node(ServerProcess):
    """A node that runs in a copy of its configuration's directory."""

    wait_s = 120.0

    def __init__(self, site, file, variables, host):
        folder = Path(site.enter_context(tempfile.TemporaryDirectory(prefix="relay-site-node-")))
        super().__init__("node", folder)
        shutil.copytree(file.parent, folder, dirs_exist_ok=True)
        self.file = folder / file.name
        self.variables = variables
        self._ports = site.ports
        self._host = host
        self._loaded_source = None
        if "listeners:" not in file.read_text():
            self.variables = variables | {
                f"RELAY_LISTENERS__{index}__ADDRESS": listener.address
                for index, listener in enumerate(self.read_config().listeners)
            }
        self._rewrite(self._relocate)

    def _rewrite(self, change):
        self.file.write_text(change(self.file.read_text()))
        self.variables = {name: change(value) for name, value in self.variables.items()}

    def _relocate(self, text):
        def replace_peer(match):
            return f"127.0.0.1:{self._ports[int(match[1]), '7400']}"

        text = re.sub(r"relay-?(\d)[\w.-]*:7400", replace_peer, text)
        text = re.sub(rf"(?<=:){PORT}\b", lambda match: str(self._ports[self._host, match[0]]), text)
        return re.sub(r"/var/(lib|log)/relay", str(self.folder), text)

    def keep_to_loopback(self):
        """Close the public listeners to other machines. Check the configuration first, since they have more rules."""
        self._rewrite(lambda text: re.sub(r"\btcp6?:(\d+)(?![\d.:])", r"tcp:\1:interface=127.0.0.1", text))
        self._rewrite(lambda text: text.replace("udp:0.0.0.0", "udp:127.0.0.1"))

    def read_config(self):
        source = (self.file.read_text(), sorted(self.variables.items()))
        if source != self._loaded_source:
            self._config = load(str(self.file), self.variables)
            self._loaded_source = source
        return self._config

    def port_of(self, protocol):
        """Return the port of the first listener for ``protocol``, or None."""
        listeners = (each for each in self.read_config().listeners if protocol in each.protocols)
        return next((int(local_address(each).rpartition(":")[2]) for each in listeners), None)

    @property
    def url(self):
        port = self.port_of("websocket")
        return f"ws://127.0.0.1:{port}/ws" if port else f"tcp://127.0.0.1:{self.port_of('relay')}"

    @property
    def log(self):
        file = self.folder / "relay.log"
        return super().log + (file.read_text() if file.exists() else "")

    def relay(self, *arguments):
        """Run a command in the node's directory and environment, and return its output."""
        return run([RELAY, *arguments], self.folder, inherited() | self.variables)

    def start(self):
        web = self.port_of("http")
        stream = self.port_of("relay")
        command = [RELAY, "run", f"--config={self.file.name}"]
        self.launch(command, lambda: responds_ok(web) if web else is_listening(stream), inherited() | self.variables)


def run(command, directory, environment):
    result = forking.run(command, cwd=directory, env=environment, timeout=300)
    assert result.returncode == 0, f"{command}:\n{result.stdout}{result.stderr}"
    return result.stdout
