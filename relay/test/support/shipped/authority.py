"""A certificate authority and a name server for machines in network namespaces.

They are Pebble, which is Let's Encrypt's server for tests, and the DNS server that comes with it.
"""

import contextlib
import json
import socket
import subprocess
from pathlib import Path

from relay.bench.certificates import make_certificate
from relay.test.support.requirements import require
from relay.test.support.servers.server_process import ServerProcess

NAME = "acme.example.org"
ACME_PORT = 14000
MANAGEMENT_PORT = 15000
DNS_MANAGEMENT_PORT = 8055
PEBBLE_ENVIRONMENT = {"PEBBLE_VA_NOSLEEP": "1", "PEBBLE_WFE_NONCEREJECT": "0", "PEBBLE_AUTHZREUSE": "0"}
"""Turns off Pebble's random delays and errors, and makes it validate the name for every certificate."""


class Authority:
    """Issues certificates for the names in its DNS. Like Let's Encrypt, it prefers a name's IPv6 address.

    Attributes:
        address: The address of both servers.
        directory_url: The value for certbot's ``server``.
        certificates: What a machine must trust to reach the authority and the sites that it has certified, as PEM.
    """

    def __init__(self, network, number):
        self._network = network
        self._number = number
        network.add(number)
        network.add_ipv6(number)
        self.address = network.address(number)
        self.directory_url = f"https://{NAME}:{ACME_PORT}/dir"
        with contextlib.ExitStack() as stack:
            self._start_dns(stack.enter_context(contextlib.closing(ServerProcess("dns"))))
            self._start_pebble(stack.enter_context(contextlib.closing(ServerProcess("pebble"))))
            self._servers = stack.pop_all()

    def point(self, name, number):
        """Make ``name`` resolve to both addresses of the machine with this number."""
        for record, address in (("a", self._network.address(number)), ("aaaa", self._network.ipv6_address(number))):
            self._manage_dns(f"clear-{record}", host=name)
            self._manage_dns(f"add-{record}", host=name, addresses=[address])

    def close(self):
        self._servers.close()

    def _start_dns(self, server):
        command = [require("pebble-challtestsrv"), f"-dns01={self.address}:53", f"-management=:{DNS_MANAGEMENT_PORT}"]
        command += ["-http01=", "-https01=", "-tlsalpn01=", "-defaultIPv4=", "-defaultIPv6="]
        self._launch(server, command, (53, DNS_MANAGEMENT_PORT), {})
        self.point(NAME, self._number)

    def _start_pebble(self, server):
        certificate, key = make_certificate(str(server.folder), NAME)
        settings = {
            "listenAddress": f":{ACME_PORT}",
            "managementListenAddress": f":{MANAGEMENT_PORT}",
            "certificate": certificate,
            "privateKey": key,
            "httpPort": 80,
            "tlsPort": 443,
        }
        (server.folder / "pebble.json").write_text(json.dumps({"pebble": settings}))
        command = [require("pebble"), "-config=pebble.json", f"-dnsserver={self.address}:53"]
        self._launch(server, command, (ACME_PORT, MANAGEMENT_PORT), PEBBLE_ENVIRONMENT)
        root = self._curl("--insecure", f"https://{self.address}:{MANAGEMENT_PORT}/roots/0")
        self.certificates = Path(certificate).read_text() + root

    def _launch(self, server, command, ports, environment):
        # Like the machines, the server ends even if this process is killed.
        command = self._network.inside(self._number, ["setpriv", "--pdeathsig=KILL", *command])
        server.launch(command, lambda: self._listens(ports), environment)

    def _listens(self, ports):
        with self._network.entered(self._number):
            try:
                for port in ports:
                    socket.create_connection((self.address, port), timeout=5).close()
            except ConnectionRefusedError:
                return False
        return True

    def _manage_dns(self, action, **arguments):
        self._curl("--data", json.dumps(arguments), f"http://{self.address}:{DNS_MANAGEMENT_PORT}/{action}")

    def _curl(self, *arguments):
        command = [require("curl"), "--silent", "--show-error", "--fail", "--noproxy", "*", "--max-time", "60"]
        return subprocess.check_output(self._network.inside(self._number, [*command, *arguments]), text=True)
