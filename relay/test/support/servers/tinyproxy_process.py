"""Runs Tinyproxy, a forward proxy, on a loopback port."""

from relay.test.support.faults.private_hosts import PrivateHosts
from relay.test.support.requirements import require
from relay.test.support.servers.server_process import ServerProcess, is_listening
from relay.util.ports import free_port

CONFIG = """
Port {port}
Listen 127.0.0.1
LogLevel Connect
"""


class TinyproxyProcess(ServerProcess):
    """A proxy for the user ann that allows tunnels only to ``connect_ports``. It alone knows the name shop.test."""

    password = "marmot-walrus"

    def __init__(self, *connect_ports, needs_login=True):
        self._program = require("tinyproxy")
        super().__init__("tinyproxy")
        self.port = free_port()
        login = f"ann:{self.password}@" if needs_login else ""
        self.url = f"http://{login}127.0.0.1:{self.port}"
        config = CONFIG.format(port=self.port) + "".join(f"ConnectPort {port}\n" for port in connect_ports)
        if needs_login:
            config += f"BasicAuth ann {self.password}\n"
        (self.folder / "tinyproxy.conf").write_text(config)

    def start(self):
        """Start the proxy, and wait until it accepts connections."""
        hosts = PrivateHosts(self.folder)
        hosts.point({"shop.test": "127.0.0.1"})
        self.spawn(hosts.inside([self._program, "-d", "-c", "tinyproxy.conf"]))
        self.wait_until(lambda: is_listening(self.port))
        return self
