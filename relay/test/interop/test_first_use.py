"""Follows the README as a new user does: a clone, ``pip install .``, twistd, curl, Autobahn and the console.

The only differences are free ports, unoptimized C code, and dependencies that are linked instead of downloaded.
"""

import functools
import os
import re
import shutil
import signal
import subprocess
import sys
import venv

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.installing import UNOPTIMIZED_BUILD, link_dependencies, project, scratch_directory
from relay.test.support.paths import ROOT
from relay.test.support.polling import wait_until
from relay.test.support.requirements import require
from relay.test.support.servers import npm
from relay.test.support.servers.browsers import Tab
from relay.test.support.servers.node_process import Terminal
from relay.util.ports import free_port

TIMEOUT_S = 300
SUBSCRIBE = """
const [url, token, done] = arguments;
const login = token ? { authid: "ann", authmethods: ["ticket"], onchallenge: () => token } : {};
const connection = new autobahn.Connection({ url, realm: "realm1", max_retries: 0, ...login });
window.received = [];
connection.onclose = (reason, details) => done(`${reason}: ${details.message}`);
connection.onopen = async (session) => {
  await session.subscribe("lobby", ([value]) => window.received.push(value));
  done("subscribed");
};
connection.open();
"""


@functools.cache
def install_clone():
    """Copy the repository's files and install them. Return the copy, and the directory with the commands."""
    clone = scratch_directory()
    for name in subprocess.check_output([require("git"), "ls-files"], cwd=ROOT, text=True).splitlines():
        (clone / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, clone / name, follow_symlinks=False)

    environment = scratch_directory()
    venv.create(environment, symlinks=True)
    python = environment / "bin" / "python"
    (site_packages,) = environment.glob("lib/*/site-packages")
    link_dependencies([*project(ROOT)["dependencies"], "setuptools"], site_packages)

    # relay installs its plugin into Twisted's directory, so that must be a copy.
    twisted = (site_packages / "twisted").resolve()
    (site_packages / "twisted").unlink()
    shutil.copytree(twisted, site_packages / "twisted")
    twistd = python.with_name("twistd")
    twistd.write_text(f"#!{python}\nfrom twisted.scripts.twistd import run\nrun()\n")
    twistd.chmod(0o755)

    install = ["install", "--quiet", "--no-deps", "--no-build-isolation", "--no-compile", "."]
    subprocess.run(
        [sys.executable, "-m", "pip", "--python", python, *install],
        cwd=clone,
        env=os.environ | UNOPTIMIZED_BUILD,
        check=True,
        timeout=TIMEOUT_S,
    )
    return clone, python.parent


def bearer(credential):
    return f"-H 'Authorization: Bearer {credential}'"


class FirstUseTests(SynchronousTestCase):
    def setUp(self):
        require("chromium", "curl")
        self.directory, commands = install_clone()
        self.environment = {"PATH": f"{commands}{os.pathsep}{os.environ['PATH']}"}
        self.web_port = free_port()
        self.stream_port = free_port()

    def test_clone_works_as_it_is(self):
        console_link = self.start_daemon()
        page = self.open_autobahn_page()

        self.run_readme_example()

        self.assert_page_receives_message(page)
        self.assert_console_shows(console_link, "wamp")

    def test_starter_file_works_with_a_token(self):
        self.directory = scratch_directory()
        backend_key = re.search(r"back end +(\S+)", self.shell("relay init"))[1]
        token = self.shell("relay token create ann").strip()
        console_link = self.start_daemon()
        page = self.open_autobahn_page(token)

        self.run_readme_example(publish_options=bearer(backend_key), read_options=bearer(token))

        self.assert_page_receives_message(page)
        self.assert_console_shows(console_link, "ann")

        enqueue = f"relay queue put jobs export --url tcp://127.0.0.1:{self.stream_port} --token {token}"
        self.assertIn("no permission `enqueue`", self.shell(f"! {enqueue} 2>&1"))

    def shell(self, command, stdout=subprocess.PIPE, stderr=subprocess.PIPE):
        options = {"cwd": self.directory, "env": self.environment, "timeout": TIMEOUT_S}
        result = subprocess.run(command, shell=True, text=True, stdout=stdout, stderr=stderr, **options)
        self.assertEqual(result.returncode, 0, result.stderr)
        return result.stdout

    def start_daemon(self):
        """Start the node from a terminal, and return the link to the console that it prints."""
        terminal = Terminal()
        self.addCleanup(os.close, terminal.end)
        ports = f"--port={self.web_port} --port=stream={self.stream_port}"
        self.shell(f"twistd relay --config=relay.yaml {ports}", stdout=terminal.end, stderr=terminal.end)
        self.addCleanup(self.stop_daemon)
        return wait_until(lambda: re.search(r"(http://\S+/console#\S+)\s", terminal.text), lambda: terminal.text)[1]

    def stop_daemon(self):
        pid_file = self.directory / "twistd.pid"
        os.kill(int(pid_file.read_text()), signal.SIGTERM)
        wait_until(lambda: not pid_file.exists(), "the daemon to stop")

    def open_tab(self, url):
        tab = Tab()
        self.addCleanup(tab.close)
        tab.driver.get(url)
        return tab

    def open_autobahn_page(self, token=""):
        library = (npm.packages(npm.AUTOBAHN) / "autobahn-browser" / "autobahn.min.js").read_text("utf-8")
        tab = self.open_tab(f"http://127.0.0.1:{self.web_port}/")
        tab.driver.execute_script(library)
        outcome = tab.driver.execute_async_script(SUBSCRIBE, f"ws://127.0.0.1:{self.web_port}/ws", token)
        self.assertEqual(outcome, "subscribed")
        return tab

    def run_readme_example(self, publish_options="", read_options=""):
        readme = (ROOT / "README.md").read_text("utf-8").replace(":8080", f":{self.web_port}")
        publish, read_back = re.findall(r"^curl .*", readme, re.MULTILINE)
        self.shell(f"{publish} --fail {publish_options}")
        self.assertIn('{"text":"hello"}', self.shell(f"{read_back} {read_options}"))

    def assert_page_receives_message(self, page):
        received = wait_until(lambda: page.driver.execute_script("return window.received"), "the message")
        self.assertEqual(received, [{"text": "hello"}])

    def assert_console_shows(self, link, text):
        console = self.open_tab(link)
        wait_until(lambda: console.texts("nav a[href*=sessions]"), "the console to sign in")
        console.one("nav a[href*=sessions]").click()
        wait_until(lambda: text in "".join(console.texts("tbody tr")), lambda: console.texts("main"))
