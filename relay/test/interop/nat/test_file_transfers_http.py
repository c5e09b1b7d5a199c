"""Tests for file transfers over HTTP, with the official tus client and in a real browser."""

from __future__ import annotations

import asyncio
import base64
import http.client
import json
import subprocess
from typing import Any

from relay.client.files.sending import send
from relay.test.support.fixtures.tunnel import WAIT_S, asyncio_test, token
from relay.test.support.paths import JS
from relay.test.support.requirements import require
from relay.test.support.scenarios.file_transfers import CONTENT, Transfers, sha
from relay.test.support.servers import browsers, npm
from relay.wire.files import CHUNK_BYTES

TUS = {"Tus-Resumable": "1.0.0"}
PATCH = {**TUS, "Content-Type": "application/offset+octet-stream", "Upload-Offset": "0"}


def token_of(user: str) -> str:
    """Return a token that may send files to the tests' recipients."""
    return token(user, permissions={"push": ["w1", "w2", "{user}"]})


class HttpTests(Transfers):
    def request(self, method: str, path: str, user: str = "", body: bytes = b"", **headers: str) -> Any:
        """Make a request, and return the response with its body in ``content``."""
        connection = http.client.HTTPConnection("127.0.0.1", self.node.web, WAIT_S)
        self.addCleanup(connection.close)
        bearer = {"Authorization": f"Bearer {token_of(user)}"} if user else {}
        connection.request(method, path, body, {**bearer, **headers})
        answer: Any = connection.getresponse()
        answer.content = answer.read()
        return answer

    def create_upload(self, size: int, name: bytes = b"a.txt", to: bytes = b"w2", user: str = "ann") -> Any:
        metadata = f"filename {base64.b64encode(name).decode()},to {base64.b64encode(to).decode()}"
        return self.request(
            "POST", "/files", user, b"", **TUS, **{"Upload-Length": str(size), "Upload-Metadata": metadata}
        )

    @asyncio_test
    async def test_tus_js_client(self) -> None:
        await self.upload_with_tus_js_client()

    @asyncio_test
    async def test_tus_js_client_with_deferred_length(self) -> None:
        await self.upload_with_tus_js_client("deferred")

    async def upload_with_tus_js_client(self, *options: str) -> None:
        """Interrupt and resume an upload, and then fetch the file with a client."""
        require("npm")
        modules = await asyncio.to_thread(npm.packages, {"tus-js-client": "4.3.1"})
        script = JS / "tus_upload.mjs"
        argv = ["node", str(script), str(modules), f"{self.node.page}files", token_of("ann"), str(self.file()), "w1"]
        report = json.loads(await asyncio.to_thread(subprocess.check_output, [*argv, *options]))
        self.assertEqual(report["confirmed"], [1_500_000, 3_000_000, len(CONTENT)])
        receiver = await self.receiver("w1")
        [stored] = await receiver.waiting()
        self.assertEqual((report["url"], stored.sender), (f"{self.node.page}files/{stored.id}", "ann"))
        await receiver.fetch(stored)
        self.assert_received("größe.bin")

    def test_uploads_that_are_refused(self) -> None:
        answers = [
            self.create_upload(5, user=""),
            self.create_upload(5, to=b"other"),
            self.create_upload(5, b"\xff"),
            self.create_upload(2**39),
            self.request("POST", "/files", "ann", b"", **TUS),
            self.request("POST", "/files", "ann"),
        ]
        self.assertEqual([response.status for response in answers], [401, 403, 400, 413, 400, 412])
        path = "/" + self.create_upload(5).getheader("Location")
        answers = [
            self.request("PATCH", path, "ann", b"12", **PATCH),
            self.request("PATCH", path, "ann", b"12", **PATCH),
            self.request("PATCH", path, "eve", b"12", **PATCH),
            self.request("PATCH", path, "ann", b"12", **TUS),
            self.request("GET", path, "w2"),
            self.request("HEAD", path, "ann", b"", **TUS),
            self.request("PATCH", path, "ann", b"too much", **{**PATCH, "Upload-Offset": "2"}),
            self.request("DELETE", path, "eve", b"", **TUS),
            self.request("DELETE", path, "ann", b"", **TUS),
            self.request("HEAD", path, "ann", b"", **TUS),
        ]
        self.assertEqual([response.status for response in answers], [204, 409, 404, 415, 404, 200, 400, 404, 204, 404])
        self.assertEqual(answers[5].getheader("Upload-Offset"), "2")
        self.assertEqual(self.request("OPTIONS", "/files", Origin="https://other.example").status, 403)

    def test_an_offset_that_is_told_is_kept(self) -> None:
        """An offset that HEAD reports is durable, even while the PATCH request is still open."""
        path = "/" + self.create_upload(5).getheader("Location")
        stalled = http.client.HTTPConnection("127.0.0.1", self.node.web, WAIT_S)
        self.addCleanup(stalled.close)
        more = {"Authorization": f"Bearer {token_of('ann')}", "Content-Length": "5"}
        stalled.request("PATCH", path, b"12", {**PATCH, **more})
        self.node.wait_until(lambda: self.request("HEAD", path, "ann", b"", **TUS).getheader("Upload-Offset") == "2")
        self.assertEqual(json.loads((self.node.folder / f"data{path}.json").read_bytes())["offset"], 2)

    @asyncio_test
    async def test_downloads_check_access_and_support_ranges(self) -> None:
        stored = await send(await self.client("ann"), self.file("a b.html"), "w2", store="always")
        assert stored is not None
        path = stored.path.partition("?")[0]
        size = len(CONTENT)
        answers = [self.request("HEAD", path, user) for user in ("ann", "w2", "eve", "")]
        self.assertEqual([response.status for response in answers], [200, 200, 404, 401])
        self.assertEqual(self.request("GET", f"{path}?key={'0' * 32}").status, 404)
        whole = self.request("GET", stored.path)
        self.assertEqual((sha(whole.content), whole.getheader("ETag")), (sha(CONTENT), f'"{stored.root}"'))
        self.assertEqual(whole.getheader("Content-Disposition"), "attachment; filename*=UTF-8''a%20b.html")
        ranges = {"5-9": (5, 10), "3000000-": (3_000_000, size), "-3": (size - 3, size), "7-99999999": (7, size)}
        for byte_range, (first, stop) in ranges.items():
            answer = self.request("GET", stored.path, Range=f"bytes={byte_range}")
            self.assertEqual((answer.status, sha(answer.content)), (206, sha(CONTENT[first:stop])))
            self.assertEqual(answer.getheader("Content-Range"), f"bytes {first}-{stop - 1}/{size}")
        conditions = [
            {"Range": f"bytes={size}-"},
            {"Range": "bytes=0-1", "If-Range": '"other"'},
            {"Range": "bytes=0-1,5-6"},
            {"If-None-Match": f'"{stored.root}"'},
        ]
        statuses = [self.request("HEAD", stored.path, "", b"", **headers).status for headers in conditions]
        self.assertEqual(statuses, [416, 200, 200, 304])


BEGIN = """
const [{ connect }, files] = await Promise.all([import("/relay.js"), import("/relay-files.js")]);
Object.assign(window, files, { got: {}, asked: [], relay: await connect({ user: "page" }) });
window.receiver = await receiveFiles(relay, {
  accept: (incoming) => asked.push(incoming), onFile: (file) => { got[file.name] = file; }, direct: false,
});
"""


class BrowserTests(Transfers):
    async def run_in_page(self, code: str) -> Any:
        """Run ``code`` as the body of an async function, and return its result or error message."""
        script = f"(async () => {{ {code} }})().then(arguments[0], (error) => arguments[0](`${{error}}`))"
        return await asyncio.to_thread(self.tab.driver.execute_async_script, script)

    async def reload_page(self) -> None:
        await asyncio.to_thread(self.tab.driver.get, f"{self.node.page}healthz")
        self.assertIsNone(await self.run_in_page(BEGIN))

    @asyncio_test
    async def test_both_ways(self) -> None:
        """Sends to the page across a reload, back to Python, and through the file store."""
        require("chromium")
        self.tab = await asyncio.to_thread(browsers.Tab)
        self.addCleanup(self.tab.close)
        self.tab.driver.set_script_timeout(2 * WAIT_S)
        await self.reload_page()
        ann = await self.client("ann")
        seen = list[int]()

        def stop_early(progress: Any) -> None:
            if progress.done > CHUNK_BYTES:
                raise InterruptedError

        with self.assertRaises(InterruptedError):
            await send(ann, self.file(), "page", direct=False, on_progress=stop_early)
        await self.reload_page()
        await send(ann, self.file(), "page", direct=False, on_progress=lambda progress: seen.append(progress.done))
        self.assertGreaterEqual(seen[0], CHUNK_BYTES)
        offer = {"user": "ann", "name": "a.bin", "size": len(CONTENT), "resumed": True}
        self.assertEqual(await self.run_in_page("return asked"), [offer])

        await self.receiver("w3")
        self.assertIsNone(await self.run_in_page('await sendFile(relay, got["a.bin"], "w3", { direct: false })'))
        self.assert_received()
        store_script = """
        await sendFile(relay, got["a.bin"], "page", { store: "always", name: "kept.bin" });
        await receiver.fetch((await receiver.waiting())[0]);
        await sendFile(relay, got["kept.bin"], "w3", { direct: false });
        return receiver.waiting();
        """
        self.assertEqual(await self.run_in_page(store_script), [])
        self.assert_received("kept.bin")
        bad = 'await sendFile(relay, got["a.bin"], "page", { name: "../a", direct: false })'
        self.assertIn("invalid file name", await self.run_in_page(bad))
