"""Runs nginx, HAProxy or Caddy with a configuration from the manual."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path

from relay.bench.certificates import make_certificate
from relay.cli.production.host_files import render_nginx
from relay.test.support.paths import EXAMPLES
from relay.test.support.requirements import require
from relay.test.support.servers.server_process import ServerProcess, is_listening
from relay.util.ports import free_port

PROXY_EXAMPLES = EXAMPLES / "proxies"
NGINX = "daemon off; pid {folder}/pid; error_log stderr; events {{}} http {{ access_log off; {paths} include {file}; }}"
NGINX_TEMP_PATHS = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")


class FrontProxy(ServerProcess):
    """A reverse proxy in front of a node.

    Args:
        example: The configuration file, absolute or relative to ``PROXY_EXAMPLES``.
        replacements: The text to replace in that file, such as ports. Each key must occur exactly once.
        arguments: The program's arguments, with ``{file}`` in place of the configuration file.
    """

    def __init__(self, program: str, example: str, replacements: dict[str, str], arguments: str) -> None:
        executable = require(program)
        super().__init__("proxy")

        text = (PROXY_EXAMPLES / example).read_text()
        for old, new in replacements.items():
            assert text.count(old) == 1, old
            text = text.replace(old, new)
        file = self.folder / Path(example).name
        file.write_text(text)

        if program == "nginx":
            file = self._write_nginx_main_file(file)
        self._command = [executable, *arguments.format(file=file).split()]

    def _write_nginx_main_file(self, included: Path) -> Path:
        paths = " ".join(f"{name}_temp_path {self.folder}/{name};" for name in NGINX_TEMP_PATHS)
        file = self.folder / "main.conf"
        file.write_text(NGINX.format(folder=self.folder, file=included, paths=paths))
        return file

    def start(self, port: int) -> None:
        """Start the proxy, and wait until it listens on ``port``."""
        environment = {**os.environ, "HOME": str(self.folder), "XDG_DATA_HOME": str(self.folder)}
        self.launch(self._command, lambda: is_listening(port), environment)

    def close(self) -> None:
        self.end()  # SIGKILL would leave nginx's workers running.
        super().close()


def start_nginx(case, text, replacements, port):
    """Run nginx with a file of ``relay production`` until the test ends."""
    with tempfile.NamedTemporaryFile("w", suffix=".conf") as file:
        file.write(text)
        file.flush()
        proxy = FrontProxy("nginx", file.name, replacements, "-c {file}")
    case.addCleanup(proxy.close)
    proxy.start(port)


def without_tls(port):
    """Return the replacements with which the generated file, without a directory of certificates, serves ``port``."""
    return {
        "listen 80;": f"listen 127.0.0.1:{free_port()};",
        "listen 443 ssl http2;": f"listen 127.0.0.1:{port};",
        "ssl_certificate /fullchain.pem;": "",
        "ssl_certificate_key /privkey.pem;": "",
    }


def start_balancer(case, node_ports):
    """Run nginx with the generated file, but without TLS, until the test ends. Return its port."""
    port = free_port()
    text = render_nginx("chat.example.org", "", [f"127.0.0.1:{node_port}" for node_port in node_ports])
    start_nginx(case, text, without_tls(port), port)
    return port


def start_tls_proxy(case, node):
    """Start nginx with the generated file in front of ``node``, and return its TLS port and its certificate."""
    port = free_port()
    certificate, key = make_certificate(str(node.folder))
    replacements = {
        "listen 80;": f"listen 127.0.0.1:{free_port()};",
        "listen 443 ": f"listen 127.0.0.1:{port} ",
        "/fullchain.pem": certificate,
        "/privkey.pem": key,
    }
    start_nginx(case, render_nginx("relay.example.org", "", [f"127.0.0.1:{node.web}"]), replacements, port)
    return port, certificate
