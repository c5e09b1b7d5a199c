"""Gives a bad day to the samples of the guides about HTTP hooks, files, React and tunnels, and to the video call."""

import asyncio
import json
import os
import re
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from relay.backend import Backend
from relay.client.files.sending import send
from relay.errors import Unauthenticated
from relay.test.support.doc_samples import SECRET, Setup, node_for, with_ports
from relay.test.support.doubts import DoubtCase, Program, node_down, sample_with
from relay.test.support.paths import EXAMPLES
from relay.test.support.polling import TIMEOUT_S, until, wait_until
from relay.test.support.requirements import require
from relay.test.support.servers import browsers, npm
from relay.test.support.servers.node_process import inherited

APPROVE_BRIEFLY = (200, {"expires_in_s": 0.2})
APPROVE = (200, {})
FAIL = (500, {})
REFUSE = (403, {"message": "members only"})


class ScriptedView(BaseHTTPRequestHandler):
    """Answers each request with the next of its server's ``responses``, and repeats the last."""

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        responses = self.server.responses
        status, value = responses.pop(0) if len(responses) > 1 else responses[0]
        body = json.dumps(value).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *arguments):
        pass


class HookCase(DoubtCase):
    def start_node_with_view(self, *responses):
        self.view = view = ThreadingHTTPServer(("127.0.0.1", 0), ScriptedView)
        view.responses = list(responses)
        threading.Thread(target=view.serve_forever, args=[0.01], daemon=True).start()
        self.addCleanup(view.server_close)
        self.addCleanup(view.shutdown)
        config = sample_with("guides/http-hooks.md", "event: subscribe").code
        return self.start_node(Setup(config.replace("8001", str(view.server_port))))


class ExpiringApprovalTests(HookCase):
    def start_page(self, node):
        return self.start_program(sample_with("guides/http-hooks.md", "relay.subscribe").code, node, language="js")

    async def test_member_goes_on_receiving_although_the_view_was_down(self):
        node = self.start_node_with_view(APPROVE_BRIEFLY, FAIL, APPROVE)
        page = self.start_page(node)
        await until(lambda: self.view.responses == [APPROVE], "the second request")

        bob = await self.connect(node, user="bob")

        async def is_heard():
            await bob.publish("room.7", "still here")
            return "still here" in page.log

        await until(is_heard, lambda: page.log, interval_s=0.05)

    def test_former_member_is_told(self):
        page = self.start_page(self.start_node_with_view(APPROVE_BRIEFLY, REFUSE))
        page.expect("left the room: members only")


class UnheardEndTests(HookCase):
    PROGRAM = """
        import { connect } from "/relay.js";

        const ignore = () => {};
        const cases = {
          nobody() {},
          onEnd: () => ({ onEnd: ignore }),
          listener: (relay) => relay.addEventListener("trouble", ignore),
          once: (relay) => relay.addEventListener("trouble", ignore, { once: true }),
          removed(relay) {
            relay.addEventListener("trouble", ignore);
            relay.removeEventListener("trouble", ignore);
          },
          aborted(relay) {
            const controller = new AbortController();
            relay.addEventListener("trouble", ignore, { signal: controller.signal });
            controller.abort();
          },
          spent(relay) {
            relay.addEventListener("trouble", ignore, { once: true });
            relay._complain({}, new Error("an earlier problem"));
          },
        };
        await Promise.all(Object.entries(cases).map(async ([name, prepare]) => {
          const relay = await connect({ user: "ann" });
          await relay.subscribe(`room.${name}`, ignore, prepare(relay));
          while (relay.subscriptions.size) await new Promise((resolve) => setTimeout(resolve, 10));
        }));
        console.warn("all have ended");
    """

    def test_console_warns_only_if_nobody_listens(self):
        program = self.start_program(self.PROGRAM, self.start_node_with_view(APPROVE_BRIEFLY), language="js")
        program.expect("all have ended")
        warned = re.findall(r"relay: the subscription to room\.(\w+) has ended.*expired", program.log)
        self.assertEqual(sorted(warned), ["aborted", "nobody", "removed", "spent"], program.log)


class StoredFileTests(DoubtCase):
    def setUp(self):
        setup = sample_with("guides/files.md", "echo hello").setup
        self.node = self.start_node(setup, {"timing": {"resume_window_s": 0}})

    async def store(self, name, sender="ann"):
        path = self.node.folder / name
        path.write_text("hello")
        async with await self.connect(self.node, user=sender) as client:
            await send(client, path, "bob", store="always")

    async def test_page_gets_the_files_that_were_stored_for_it(self):
        """This is one story, because starting the browser takes most of the time."""
        code = sample_with("guides/files.md", "receiveFiles").code.replace("10_000", "500")
        network = self.network_to(self.node)
        await self.store("declined.txt", sender="eve")
        await self.store("before.txt")
        confirm = "window.confirm = (question) => !question.includes('eve') || console.log('asked about eve');"
        page = self.open_page(f"{confirm}\n{code}", network)
        page.expect("before.txt 5")

        await self.store("meanwhile.txt")
        page.expect("meanwhile.txt 5")

        with network.silent():
            await self.store("unreachable.txt")
        page.expect("unreachable.txt 5")
        self.assertEqual(page.log.count("asked about eve"), 1)

    def start_python_receiver(self, options="ClientOptions()"):
        code = sample_with("guides/files.md", "def send_and_receive").code
        code = code.replace("sleep(10)", "sleep(0.05)").replace('user="bob"', f'user="bob", options={options}')
        before = 'import asyncio, pathlib\nfrom relay.client import ClientOptions\npathlib.Path("video.mp4").touch()\n'
        return self.start_program(f"{before}{code}asyncio.run(send_and_receive())", self.node)

    async def test_strangers_file_does_not_stop_the_python_receiver(self):
        await self.store("a-declined.txt", sender="eve")
        await self.store("wanted.txt")
        self.start_python_receiver().expect("inbox/wanted.txt")

    async def test_python_receiver_gets_a_file_that_is_stored_after_an_outage(self):
        await self.store("before.txt")
        bob = self.start_python_receiver("ClientOptions(backoff_s_max=0.2)")
        bob.expect("inbox/before.txt")
        with node_down(self.node):
            pass
        await self.store("after.txt")
        bob.expect("inbox/after.txt")


class ReactRoomTests(DoubtCase):
    PAGE = """
        import { execFileSync } from "node:child_process";
        import { JSDOM } from "jsdom";

        execFileSync("node_modules/.bin/tsc", ["--noCheck", "--jsx", "react-jsx", "room.tsx"], { stdio: "inherit" });
        globalThis.window = new JSDOM('<div id="root"></div>').window;
        globalThis.document = window.document;
        const [login, subscription] = process.argv.slice(2);
        globalThis.fetch = async (path) => new Response(path === "/relay-token" ? login : subscription);
        const show = () => console.log(document.body.textContent);
        new window.MutationObserver(show).observe(document.body, { subtree: true, childList: true });
        await import("./room.js");
    """

    async def test_message_in_another_shape_does_not_blank_the_room(self):
        require("npm")
        settings = {
            "auth": {"jwt": [{"algorithms": ["HS256"], "secret": SECRET}]},
            "channels": [{"pattern": "chat.*", "history": {}}],
        }
        node = self.start_node(Setup(), settings)
        backend = Backend(node.page, secret=SECRET)
        bob = await self.connect(node, token=backend.token("bob", permissions={"publish": ["chat.team"]}))
        for value in ({"text": "first"}, {"text": {"en": "hello"}}, None, {"text": "last"}):
            await bob.publish("chat.team", value)

        tokens = [backend.token("ann", permissions={}), backend.subscription_token("ann", "chat.team")]
        page = Program(["node", "page.js", *tokens], inherited())
        self.addCleanup(page.close)
        (page.folder / "package.json").write_text('{"type": "module"}')
        (page.folder / "page.js").write_text(self.PAGE)
        (page.folder / "room.tsx").write_text(with_ports(sample_with("guides/react.md", "createRoot").code, node))
        npm.install(page.folder, npm.REACT_PROJECT)
        page.start()
        page.expect("bob: last")
        self.assertIn("bob: first", page.log)


class MachineTokenTests(DoubtCase):
    async def test_user_of_the_application_is_not_the_machine_of_that_name(self):
        config = sample_with("guides/tunnels.md", "# more for relay.yaml").code
        node = node_for(Setup(config))
        self.addCleanup(node.close)
        (machines_variable,) = node.environment
        (applications_variable,) = re.findall(r"env: (\w+)", sample_with("guides/authentication.md", "HS256]").code)
        node.environment[applications_variable] = os.urandom(32).hex()
        node.start()

        def token_signed_with(variable):
            return Backend(node.page, secret=node.environment[variable]).token("office")

        await self.connect(node, token=token_signed_with(machines_variable))
        with self.assertRaises(Unauthenticated):
            await self.connect(node, token=token_signed_with(applications_variable))


class VideoCallTests(DoubtCase):
    def setUp(self):
        require("checkout")
        listeners = f"listeners: [{{name: web, http: {{files: {EXAMPLES}}}}}]"
        settings = {"auth": {"jwt": [{"algorithms": ["HS256"], "secret": SECRET, "permissions": {"direct": ["**"]}}]}}
        self.node = self.start_node(Setup(listeners), settings)
        self.backend = Backend(self.node.page, secret=SECRET)
        self.tab = browsers.Tab("--use-fake-device-for-media-stream=fps=1", "--use-fake-ui-for-media-stream")
        self.addCleanup(self.tab.close)

    def assert_says(self, text):
        wait_until(lambda: text in self.tab.one("output").text, lambda: self.tab.texts("output"), interval_s=0.05)

    async def test_nobody_is_left_watching_or_waiting(self):
        """A second call ends the first, and the page says when its token is no longer accepted."""
        self.tab.driver.get(f"{self.node.page}video_call.html?user=ann&token={self.backend.token('ann')}")
        self.assert_says("Ready")
        self.tab.driver.execute_script("window.confirm = () => true")
        bob = await self.connect(self.node, token=self.backend.token("bob"))
        carol = await self.connect(self.node, token=self.backend.token("carol"))
        first_call = await bob.direct("ann")
        await carol.direct("ann")
        await asyncio.wait_for(first_call.wait_closed(), TIMEOUT_S)

        await bob.close()
        await carol.close()
        self.assert_says("carol has left")
        self.node.config["auth"]["jwt"][0]["secret"] = os.urandom(32).hex()
        with node_down(self.node):
            pass
        self.assert_says("Offline")
