"""Runs the image that ``bin/image`` has built, as the manual says to, and checks that it serves.

The arguments are the ``buildah`` command with its options. The script runs in an empty network namespace, outside any
virtual environment, so it imports only the standard library.
"""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
USER_ID = 10001
WAIT_S = 120
WEB = "http://127.0.0.1:8080"
ADMIN = "http://127.0.0.1:9080"
CLOSED_PROXY = "http://127.0.0.1:3128"
"""Docker passes the host's proxy variables to a container. The health check must not depend on them."""


def output(*command):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def check(condition, claim):
    if not condition:
        sys.exit(f"FAILED: {claim}")
    print(f"ok: {claim}", flush=True)


def request(url, key="", body=None):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    headers = {"Authorization": f"Bearer {key}"} if key else {}
    with opener.open(urllib.request.Request(url, body, headers), timeout=WAIT_S) as response:
        return response.read().decode()


def innermost_child(pid):
    """Return the process that buildah has started, through several of its own."""
    children = " ".join(file.read_text() for file in Path(f"/proc/{pid}/task").glob("*/children")).split()
    return innermost_child(int(children[0])) if children else pid


def parent_of(pid):
    return int(re.search(r"^PPid:(.*)", Path(f"/proc/{pid}/status").read_text(), re.MULTILINE)[1])


class Container:
    """A container of the image. Its commands run with the image's user, directory, variables and volume."""

    def __init__(self, buildah, variables):
        self._config = json.loads(output(*buildah, "inspect", "--type", "image", "relay"))["Docker"]["config"]
        self.name = output(*buildah, "from", "--pull-never", "relay")
        self._run = [*buildah, "run", *(f"--env={variable}" for variable in variables), self.name, "--"]

    def relay(self, *arguments):
        return output(*self._run, *self._config["Entrypoint"], *arguments)

    def is_healthy(self):
        _, *command = self._config["Healthcheck"]["Test"]
        return subprocess.run([*self._run, *command], capture_output=True).returncode == 0

    @contextlib.contextmanager
    def serving(self):
        """Run the image's default command, and yield its process ID. Afterwards, stop it as Docker does."""
        command = [*self._run, *self._config["Entrypoint"], *self._config["Cmd"]]
        with subprocess.Popen(command, stdin=subprocess.DEVNULL) as process:
            try:
                deadline = time.monotonic() + WAIT_S
                while process.poll() is None and time.monotonic() < deadline and not self.is_healthy():
                    time.sleep(1)
                check(self.is_healthy(), "the health check passes, although proxy variables are set")
                node = innermost_child(process.pid)
                yield node
                init = parent_of(node)
                check(Path(f"/proc/{init}/comm").read_text() == "tini\n", "the node runs under an init")
                os.kill(init, signal.SIGTERM)
                check(process.wait(WAIT_S) == 0, "the node exits with 0 after SIGTERM")
            finally:
                if process.poll() is None:
                    os.kill(innermost_child(process.pid), signal.SIGKILL)


def make_secrets():
    """Return the container's variables, and the API keys by name."""
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory, "secrets.env")
        printed = output(sys.executable, ROOT / "deploy" / "make_secrets.py", file)
        return file.read_text().split(), dict(re.findall(r"(\w+) +(relay_\S+)", printed))


def check_container(container, keys):
    check(not container.is_healthy(), "the health check fails while no node runs")

    with container.serving() as node:
        status = Path(f"/proc/{node}/status").read_text()
        ids = " ".join(re.findall(r"^[UG]id:(.*)", status, re.MULTILINE)).split()
        check(set(ids) == {str(USER_ID)}, f"the node runs as user and group {USER_ID}")
        check("<html" in request(f"{ADMIN}/console"), "the console is served")
        token = container.relay("token", "create", "ann", "--config=/etc/relay/relay.yaml")
        container.relay("publish", "room.1", "from a client", "--token", token)
        request(f"{WEB}/api/v1/publish/room.1", keys["backend"], b"from a back end")

    with container.serving():
        history = request(f"{ADMIN}/api/v1/channel.history", keys["operator"], b'{"channel": "room.1"}')
        check("from a client" in history and "from a back end" in history, "publications survive a restart")


def main(buildah):
    output("ip", "link", "set", "lo", "up")
    variables, keys = make_secrets()
    container = Container(buildah, [*variables, f"http_proxy={CLOSED_PROXY}", f"HTTP_PROXY={CLOSED_PROXY}"])
    try:
        check_container(container, keys)
    finally:
        output(*buildah, "rm", container.name)


if __name__ == "__main__":
    main(sys.argv[1:])
