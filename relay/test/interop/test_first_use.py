"""Follows the README and the quick start as a new user does: verbatim and in order, with the pages in Chromium.

They use fixed ports, so everything runs in a network namespace. It differs from a user's machine in these ways:

- ``bin/test`` is not run, because it would run the test suite from within a test. For the same reason, trial runs
  only one of the unit tests' packages.
- pip gets no index. relay's dependencies are already in both virtual environments, and relay is not compiled.
- ``bin/run demo`` is stopped once it is ready. The demo's own tests cover its failover.
"""

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import sysconfig
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.faults.network import Network
from relay.test.support.installing import UNCOMPILED_BUILD, link_dependencies, project, scratch_directory
from relay.test.support.paths import DOCS, ROOT
from relay.test.support.polling import wait_until
from relay.test.support.requirements import require
from relay.test.support.servers import npm
from relay.test.support.servers.browsers import Tab
from relay.test.support.servers.node_process import Terminal

TIMEOUT_S = 300
QUICK_START = DOCS / "getting-started" / "quickstart.md"
INSTALLATION = DOCS / "getting-started" / "installation.md"
STEP = re.compile(r"^```\w+\n(?P<sample>(?s:.*?))^```|^ {4}(?P<command>\S.*)", re.MULTILINE)
"""A fenced sample, or one line of an indented block of commands."""
SUBSCRIBE_WITH_TOKEN = """
const [token, done] = arguments;
const login = { authid: "ann", authmethods: ["ticket"], onchallenge: () => token };
const url = "ws://127.0.0.1:8080/ws";
const connection = new autobahn.Connection({ url, realm: "realm1", max_retries: 0, ...login });
window.received = [];
connection.onclose = (reason, details) => done(`${reason}: ${details.message}`);
connection.onopen = async (session) => {
  await session.subscribe("lobby", ([value]) => window.received.push(value));
  done("subscribed");
};
connection.open();
"""


def copy_repository(clone):
    for name in subprocess.check_output([require("git"), "ls-files"], cwd=ROOT, text=True).splitlines():
        (clone / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, clone / name, follow_symlinks=False)


def provide_dependencies(environment):
    """Put what pip would download into the directory in which a virtual environment is about to be created."""
    site_packages = Path(sysconfig.get_path("purelib", "venv", {"base": environment}))
    site_packages.mkdir(parents=True)
    link_dependencies(project(ROOT)["dependencies"], site_packages)

    # Python's venv and pip write to these, so they must not be links into the tests' own environment.
    for link in site_packages.glob("*"):
        if link.name.startswith(("setuptools", "pkg_resources", "_distutils", "distutils")):
            link.unlink()
    twisted = (site_packages / "twisted").resolve()
    (site_packages / "twisted").unlink()
    shutil.copytree(twisted, site_packages / "twisted")

    (environment / "bin").mkdir()
    for name in ("twistd", "trial"):
        script = environment / "bin" / name
        script.write_text(f"#!{script.with_name('python')}\nfrom twisted.scripts.{name} import run\nrun()\n")
        script.chmod(0o755)


def console_link_on(terminal):
    return wait_until(lambda: re.search(r"(http://\S+/console#\S+)\s", terminal.text), lambda: terminal.text)[1]


class TerminalCase(SynchronousTestCase):
    """Types commands in ``directory``, on a host whose ports are all free."""

    def setUp(self):
        require("chromium", "curl", "npm", "namespaces")
        self.autobahn = npm.packages(npm.AUTOBAHN) / "autobahn-browser" / "autobahn.min.js"
        self.readme = (ROOT / "README.md").read_text("utf-8")
        self.home = scratch_directory()
        self.directory = self.home
        self.environment = {"HOME": str(self.home), "PATH": os.environ["PATH"]}

        network = self.enterContext(contextlib.closing(Network()))
        network.add(1)
        self.outside = self.enterContext(network.entered(1))
        self.tab = Tab()
        self.addCleanup(self.tab.close)

    def follow(self, text):
        """Take the steps and the quoted instructions from ``text``."""
        self.text = text
        self.steps = [step["sample"] or step["command"] for step in STEP.finditer(text)]

    def next_step(self):
        return self.steps.pop(0)

    def quoted(self, pattern):
        """Return the first group of ``pattern`` in the text, for an instruction that is part of a sentence."""
        found = re.search(pattern, self.text)
        self.assertIsNotNone(found, f"the text no longer has {pattern}")
        return found[1]

    def use_installed_relay(self):
        self.environment["PATH"] = os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]])

    def shell(self, command, output=subprocess.PIPE):
        """Run a command that must succeed, and return its standard output."""
        options = {"cwd": self.directory, "env": self.environment, "timeout": TIMEOUT_S, "text": True}
        result = subprocess.run(["bash", "-ec", command], stdout=output, stderr=output, **options)
        self.assertEqual(result.returncode, 0, f"{command}\n{result.stdout}{result.stderr}")
        return result.stdout

    def save(self, pattern):
        """Save the next sample under the name that ``pattern`` finds in the text."""
        file = self.directory / self.quoted(pattern)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(self.next_step())

    def npm_install(self, command):
        # npm needs the machine's network, settings and cache.
        settings = os.environ | {"npm_config_prefer_offline": "true", "npm_config_audit": "false"}
        install = [*self.outside, "bash", "-ec", command]
        subprocess.run(install, cwd=self.directory, env=settings, check=True, capture_output=True, timeout=TIMEOUT_S)

    def open_terminal(self):
        terminal = Terminal()
        self.addCleanup(os.close, terminal.end)
        return terminal

    @contextlib.contextmanager
    def foreground(self, command, ready, directory=None):
        """Run a command on a terminal until it prints ``ready``, yield the terminal, and then press Ctrl-C."""
        terminal = self.open_terminal()
        streams = {"stdin": subprocess.DEVNULL, "stdout": terminal.end, "stderr": terminal.end}
        options = {"cwd": directory or self.directory, "env": self.environment, "start_new_session": True}
        # A test runner in the background ignores SIGINT, which its children would inherit.
        process = subprocess.Popen(["env", "--default-signal=INT", "bash", "-c", command], **streams, **options)
        try:
            wait_until(lambda: ready in terminal.text or process.poll() is not None, command, timeout_s=TIMEOUT_S)
            self.assertIsNone(process.poll(), terminal.text)
            yield terminal
            os.killpg(process.pid, signal.SIGINT)
            self.assertEqual(process.wait(TIMEOUT_S), 0, terminal.text)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    @contextlib.contextmanager
    def daemon(self, start, stop):
        """Start a node with twistd from a terminal, yield the link to the console that it prints, and stop it."""
        terminal = self.open_terminal()
        self.shell(start, output=terminal.end)
        try:
            yield console_link_on(terminal)
        finally:
            self.shell(stop)
            wait_until(lambda: not (self.directory / "twistd.pid").exists(), "the daemon to stop")

    def assert_shows(self, css, text):
        wait_until(lambda: text in "".join(self.tab.texts(css)), lambda: self.tab.texts("body"))

    def assert_console_lists_session(self, link, text):
        self.tab.driver.switch_to.new_window("tab")
        self.tab.driver.get(link)
        wait_until(lambda: self.tab.texts("nav a[href*=sessions]"), "the console to sign in")
        self.tab.one("nav a[href*=sessions]").click()
        self.assert_shows("tbody tr", text)


class ReadmeTests(TerminalCase):
    def setUp(self):
        super().setUp()
        self.follow(self.readme)
        self.directory = self.home / "relay"
        copy_repository(self.directory)
        provide_dependencies(self.directory / ".venv")
        provide_dependencies(self.home / "relay-env")

        # The user has Python, but not the commands of the tests' environment, such as relay and twistd.
        tools = scratch_directory()
        (tools / "python3").symlink_to(os.path.realpath(sys.executable))
        path = [each for each in os.get_exec_path() if not Path(each, "twistd").exists()]
        build_packages = scratch_directory()
        link_dependencies(["setuptools"], build_packages)
        self.environment |= UNCOMPILED_BUILD | {
            "PATH": os.pathsep.join([str(tools), *path]),
            "PYTHONPATH": str(build_packages),
            "PIP_NO_INDEX": "1",
            "PIP_NO_DEPS": "1",
            "PIP_NO_BUILD_ISOLATION": "0",  # pip reads this and the next as the value of the positive option.
            "PIP_NO_COMPILE": "0",
        }

    def test_steps_work_in_order(self):
        run, test, twistd, trial, self.curl_commands = (self.next_step() for _ in range(5))
        self.start_and_publish(run)
        self.assertRegex(test, r"^bin/test +#")
        self.start_daemon(twistd)
        self.run_trial(trial)
        self.start_demo()
        self.save_plugin_and_pages()
        self.call_plugin_from_both_pages()
        self.assertEqual(self.steps, [])
        self.install_and_start_daemon(twistd)

    def sign_in(self, user):
        self.tab.sign_in(self.quoted(r"open <(\S+)> and sign in"), user)

    def start_and_publish(self, command):
        with self.foreground(command, self.quoted(r"When the node prints `(.*?)`")) as terminal:
            self.sign_in("ann")
            published, read = map(json.loads, self.shell(self.curl_commands).splitlines())
            events = [(event["offset"], event["body"]) for event in read["events"]]
            self.assertEqual(events, [(published["offset"], {"text": "hello"})])
            self.assert_shows("#messages", "hello")
            self.assert_console_lists_session(console_link_on(terminal), "ann")

    def start_daemon(self, command):
        with self.daemon(command, stop=self.quoted(r"stop it with: (.*)")) as console_link:
            self.sign_in("bob")
            self.shell(self.curl_commands)
            self.assert_shows("#messages", "hello")
            self.assert_console_lists_session(console_link, "bob")

    def run_trial(self, command):
        self.assertIn("PASSED", self.shell(command.replace("relay.test.unit", "relay.test.unit.util")))

    def start_demo(self):
        with self.foreground(self.quoted(r"To see the whole product, run `(.*?)`"), "/console#"):
            pass

    def save_plugin_and_pages(self):
        self.assertIn(self.steps[0], QUICK_START.read_text("utf-8"), "the quick start must run the same plugin")
        self.save(r"Save it in the clone as `(\S+)`")
        self.save(r"`(\S+)` loads it")
        self.save(r"`(\S+)` calls it with relay's JavaScript client")
        self.save(r"`(\S+)` does the same with \[Autobahn")
        self.npm_install(self.next_step())

    def call_plugin_from_both_pages(self):
        pages = re.findall(r"<(http\S+)> shows `(.*?)`", self.text)
        self.assertEqual(len(pages), 2)
        driver = self.tab.driver
        with self.foreground(self.next_step(), "relay runs"):
            windows = []
            for url, greeting in pages:
                driver.switch_to.new_window("tab")
                windows.append(driver.current_window_handle)
                driver.get(url)
                self.assert_shows("body", greeting)
            for window in windows:
                driver.switch_to.window(window)
                self.assert_shows("body", self.quoted(r"both tabs then show `(.*?)`"))

    def install_and_start_daemon(self, twistd):
        """Install relay into the user's own environment as the manual says, and run the README's command there."""
        install = re.search(r"`(pip install \S+)`[^|]* in a virtual environment", INSTALLATION.read_text("utf-8"))[1]
        commands = [
            "python3 -m venv ~/relay-env",
            ". ~/relay-env/bin/activate",
            install,
            twistd.removeprefix(".venv/bin/"),
        ]
        self.start_daemon("\n".join(commands))


class QuickStartTests(TerminalCase):
    """The project, its pages and the plugin. ``test_doc_samples`` runs the quick start's other samples."""

    def test_steps_work_in_order(self):
        self.use_installed_relay()
        self.follow(QUICK_START.read_text("utf-8").partition("## A node for the guides")[0])
        link = re.search(r"http://\S+#token=\S+", self.shell(self.next_step()))[0]
        self.directory /= self.next_step().removeprefix("cd ")
        with self.foreground(self.next_step(), "relay runs") as terminal:
            self.chat(link)
            self.open_own_page()
            self.call_plugin(terminal)
            self.open_autobahn_page()
        self.assertEqual(self.steps, [])

    def chat(self, link):
        self.tab.driver.get(link)
        self.assert_shows("body", "Logged in as ann")
        self.tab.driver.switch_to.new_window("tab")
        self.tab.driver.get(self.shell(self.next_step()).strip())
        self.assert_shows("body", "Logged in as bob")

    def open_own_page(self):
        self.save(r"Save this as `(\S+)`. It subscribes")
        self.tab.driver.get(self.quoted(r"open <(\S+)>, and publish"))
        self.assert_shows("ul", "subscribed")
        self.environment["RELAY_TOKEN"] = self.shell(f"{self.next_step()}; echo $RELAY_TOKEN").strip()
        self.shell(self.next_step())
        self.assert_shows("ul", self.quoted(r"The page shows `(.*?)`"))

    def call_plugin(self, terminal):
        self.save(r"Save this as `(\S+)` beside")
        file = self.directory / "relay.yaml"
        settings = file.read_text().replace('["chat:ChatPlugin"]', self.quoted(r"`handlers.plugins` to `(.*?)`"))
        procedure = self.quoted(r"add `(\S+)` to the permission `call`")
        file.write_text(settings.replace("call: [", f"call: [{procedure}, "))
        wait_until(lambda: terminal.text.count("relay runs") > 1, lambda: terminal.text, timeout_s=TIMEOUT_S)
        wait_until(lambda: self.shell("relay presence lobby --count").strip() != "0", "the page to reconnect")
        self.assertEqual(self.shell(self.next_step()).strip(), self.quoted(r"It answers `(.*?)`"))
        self.assert_shows("ul", self.quoted(r"and the page shows `(.*?)`"))

    def open_autobahn_page(self):
        self.save(r"procedures. Save this as `(\S+)`")
        self.npm_install(self.next_step())
        self.tab.driver.get(self.quoted(r"go to <(\S+)> in the same tab"))
        self.assert_shows("ul", "Autobahn is here")
        self.assert_shows("ul", "Hello, Autobahn!")


class StarterFileTests(TerminalCase):
    def test_readme_commands_work_with_credentials(self):
        self.use_installed_relay()
        backend_key = re.search(r"back end +(\S+)", self.shell("relay init"))[1]
        token = self.shell("relay token create ann").strip()
        publish, read_back = re.findall(r"^curl .*", self.readme, re.MULTILINE)

        with self.daemon("twistd relay --config=relay.yaml", stop="kill $(cat twistd.pid)") as console_link:
            driver = self.tab.driver
            driver.get("http://127.0.0.1:8080/")
            driver.execute_script(self.autobahn.read_text("utf-8"))
            self.assertEqual(driver.execute_async_script(SUBSCRIBE_WITH_TOKEN, token), "subscribed")

            self.shell(f"{publish} --fail -H 'Authorization: Bearer {backend_key}'")
            self.assertIn('{"text":"hello"}', self.shell(f"{read_back} -H 'Authorization: Bearer {token}'"))
            received = wait_until(lambda: driver.execute_script("return window.received"), "the message")
            self.assertEqual(received, [{"text": "hello"}])
            self.assert_console_lists_session(console_link, "ann")

            enqueue = f"relay queue enqueue jobs export --token {token}"
            self.assertIn("no permission `enqueue`", self.shell(f"! {enqueue} 2>&1"))
