"""Gives a sample of the manual a bad day: a silent link, a node that is down, or a program that restarts.

CONTRIBUTING.md lists the doubts. A test takes its code from the page, so that it fails if the page goes wrong::

    class InboxTests(DoubtCase):
        async def test_silent_link(self):
            sample = sample_with("guides/direct-messages.md", "def receive")
            node = self.start_node(sample.setup)
            network = self.network_to(node)
            bob = self.start_program(sample.code, node, network)
            with network.silent():
                ...
            bob.expect("ann said call me")

``start_program`` runs Python and Node.js, ``open_page`` runs a module in Chromium, and ``definitions`` returns the
functions of a Python sample for the test to call. For the second doubt, use ``with node_down(node)`` or
``Program.restart``. Networks run in a thread of their own, so a test may block, whether or not it is a coroutine.
"""

import asyncio
import contextlib
import functools
import inspect
import re
import signal
import sys

from twisted.trial.unittest import SynchronousTestCase

from relay.client import ClientOptions, connect
from relay.client.background import background_loop
from relay.test.support.doc_samples import DOCS, node_for, samples, with_ports
from relay.test.support.faults.lossy_tcp_proxy import BadNetwork
from relay.test.support.paths import PACKAGE
from relay.test.support.polling import wait_until
from relay.test.support.requirements import require
from relay.test.support.servers import browsers
from relay.test.support.servers.node_process import inherited, merged
from relay.test.support.servers.server_process import ServerProcess

SHORT_SESSIONS = {"timing": {"heartbeat_s": 1, "resume_window_s": 0}}
"""Settings with which a node ends a silent session after 2.5 seconds, instead of a minute and a half."""
QUICK_RECONNECTS = ClientOptions(backoff_s_max=0.2)
SHORT_TIMERS = "const { setTimeout } = window; window.setTimeout = (action) => setTimeout(action, 20);"
"""A script that makes a page's timers fire soon, whatever their delay."""
AUTOBAHN_RETRIES = 15
"""How often Autobahn tries to reconnect by default."""
_COUNT_ATTEMPTS = """
window.attempts = 0;
window.WebSocket = new Proxy(WebSocket, {
  construct(target, parameters) {
    window.attempts += 1;
    return new target(...parameters);
  },
});
"""


def sample_with(page, text):
    """Return the only fenced block of ``page``, such as ``guides/rpc.md``, that contains ``text``."""
    require("checkout")
    matching = [sample for sample in samples(DOCS / page) if text in sample.code]
    if len(matching) != 1:
        raise LookupError(f"{page} has {len(matching)} samples that contain {text!r}, instead of one")
    return matching[0]


def definitions(sample, **names):
    """Run a Python sample in this process, and return its global names. ``names`` then replace the sample's own."""
    namespace = {"__name__": "sample"}
    exec(compile(sample.code, sample.place, "exec"), namespace)
    namespace.update(names)
    return namespace


@contextlib.contextmanager
def node_down(node, number=signal.SIGKILL):
    """End ``node`` with a signal, and start it again after the block, with the same ports and data."""
    node.end(number)
    yield
    node.start()


def outlast_autobahns_retries(tab):
    """Wait until a page with ``SHORT_TIMERS`` has tried to reconnect more often than Autobahn does by default."""
    tab.driver.execute_script(_COUNT_ATTEMPTS)
    wait_until(lambda: tab.driver.execute_script("return window.attempts") > AUTOBAHN_RETRIES, "more attempts")


class _SilenceableProxy(BadNetwork):
    """A proxy that can hold back everything, including the end of a connection."""

    is_silent = False

    async def go_silent(self):
        self.is_silent = True
        for link in self.links:
            self._hold(link)

    async def recover(self):
        self.is_silent = False
        for link in list(self.links):
            link.reset()

    def create_link(self, near, far):
        link = super().create_link(near, far)
        if self.is_silent:
            self._hold(link)
        return link

    def _hold(self, link):
        link.to_near.allow(0)
        link.to_far.allow(0)


class Network:
    """The way from some clients to ``node``. It has the node's attributes ``web``, ``stream``, ``page`` and so on."""

    def __init__(self, node):
        self._loop = background_loop()
        self._proxies = [_SilenceableProxy(("127.0.0.1", port)) for port in (node.web, node.stream)]
        for proxy in self._proxies:
            self._loop.wait(proxy.start())
        self.web, self.stream = (proxy.port for proxy in self._proxies)
        self.page = f"http://127.0.0.1:{self.web}/"
        self.websocket = f"ws://127.0.0.1:{self.web}/ws"
        self.tcp = f"tcp://127.0.0.1:{self.stream}"

    @contextlib.contextmanager
    def silent(self):
        """Carry nothing during the block, and close nothing. Afterwards, reset the connections and lose their data.

        A client that returns in time resumes its session. To prevent that, start the node with ``SHORT_SESSIONS``
        or only its ``resume_window_s``.
        """
        for proxy in self._proxies:
            self._loop.wait(proxy.go_silent())
        yield
        for proxy in self._proxies:
            self._loop.wait(proxy.recover())

    def close(self):
        for proxy in self._proxies:
            self._loop.wait(proxy.stop())


class Program(ServerProcess):
    """A sample that runs as a process, in a directory of its own. ``log`` has its output, across restarts."""

    def __init__(self, command, environment):
        super().__init__("sample")
        self._command = command
        self._environment = environment

    def start(self):
        self.spawn(self._command, self._environment)

    def restart(self):
        """Kill the program without letting it clean up, and start it again."""
        self.kill()
        self.start()

    def expect(self, text, times=1):
        """Wait until the program has printed ``text`` so many times."""
        self.wait_until(lambda: self.log.count(text) >= times)


class Page:
    """A sample that runs as a module in the browser ``tab``."""

    def __init__(self, tab, url, code):
        self.tab = tab
        self._url = url
        self._code = code

    @property
    def log(self):
        """What the sample has passed to ``console.log`` since the page was loaded, and any uncaught error."""
        return self.tab.driver.execute_script("return [...window.lines, window.failure ?? ''].join('\\n')")

    def restart(self):
        """Load the page, and run the sample in it."""
        self.tab.driver.get(self._url)
        self.tab.driver.execute_script(browsers.IMPORT_MODULE, self._code)

    def expect(self, text, times=1):
        """Wait until the sample has logged ``text`` so many times."""
        wait_until(lambda: self.log.count(text) >= times, lambda: f"{text!r} in:\n{self.log}", interval_s=0.05)


class DoubtCase(SynchronousTestCase):
    """Starts nodes, networks and samples, and ends them after the test. A test that is a coroutine runs on asyncio."""

    def __init_subclass__(cls):
        for name, test in list(vars(cls).items()):
            if name.startswith("test") and inspect.iscoroutinefunction(test):
                setattr(cls, name, _on_asyncio(test))

    def start_node(self, setup, *settings):
        """Start a node with a sample's ``setup``. Each of ``settings`` is merged over the page's configuration."""
        node = node_for(setup)
        self.addCleanup(node.close)
        node.config = functools.reduce(merged, settings, node.config)
        return node.start()

    def network_to(self, node):
        network = Network(node)
        self.addCleanup(network.close)
        return network

    async def connect(self, target, **settings):
        """Connect a Python client to a node, or through a network. The test must be a coroutine."""
        client = await connect(target.tcp, **{"options": QUICK_RECONNECTS} | settings)
        self._async_cleanups.push_async_callback(client.close)
        return client

    def start_task(self, coroutine):
        """Run ``coroutine`` in the background until the test ends, and return its task."""
        task = asyncio.create_task(coroutine)
        self._async_cleanups.push_async_callback(_cancel, task)
        return task

    def start_program(self, code, node, network=None, language="python"):
        """Run ``code`` with Python, or with Node.js if ``language`` is ``js``. It uses ``network``, if there is one."""
        target = network or node
        code = with_ports(code, target)
        command = [sys.executable, "-u", "-c", code] if language == "python" else _node_js_command(code)
        program = Program(command, inherited() | node.environment | {"RELAY_URL": target.tcp})
        self.addCleanup(program.close)
        if language == "js":
            _copy_browser_client(program.folder, target)
        program.start()
        return program

    def open_page(self, code, target):
        """Run ``code`` in Chromium, in a page that is loaded from a node or through a network."""
        tab = browsers.Tab()
        self.addCleanup(tab.close)
        # The node's page forbids inline scripts.
        tab.driver.execute_cdp_cmd("Page.setBypassCSP", {"enabled": True})
        page = Page(tab, target.page, with_ports(code, target))
        page.restart()
        return page


def _on_asyncio(test):
    async def run_and_clean_up(case):
        async with contextlib.AsyncExitStack() as case._async_cleanups:
            await test(case)

    @functools.wraps(test)
    def run(case):
        asyncio.run(run_and_clean_up(case))

    return run


async def _cancel(task):
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


def _node_js_command(code):
    require("node")
    module = re.sub(r'from "(?:https?://[^/"]+)?(/relay[\w-]*\.js)"', r'from ".\1"', code)
    return ["node", "--input-type=module", "--eval", module]


def _copy_browser_client(folder, target):
    """Copy the JavaScript client, and make it take ``target`` for the node that served it."""
    (folder / "package.json").write_text('{"type": "module"}')
    for module in (PACKAGE / "client" / "browser").glob("relay*.js"):
        source = module.read_text("utf-8").replace("import.meta.url", f'"{target.page}{module.name}"')
        (folder / module.name).write_text(source, "utf-8")
