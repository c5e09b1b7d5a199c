"""Tests the requests that tus clients in browsers send."""

import base64

from hypothesis import example, given
from hypothesis import strategies as st

from relay.test.support.fixtures.credentials import token
from relay.test.support.fixtures.uploads import UploadCase
from relay.wire.files import check_file_name, safe_file_name


class TusTests(UploadCase):
    def ask(self, line, *headers, body=b""):
        lines = (f"{line} HTTP/1.1", "Host: localhost", f"Content-Length: {len(body)}", *headers, "", "")
        self.talk.transport.feed("\r\n".join(lines).encode() + body)
        self.authorizer.answer(True)
        (answer,) = self.talk.ask(b"", line.split()[0])
        return answer

    def test_upload_in_one_request(self):
        tus = ("Tus-Resumable: 1.0.0", f"Authorization: Bearer {token('ann')}")
        metadata = f"filename {base64.b64encode(b'talk-10:00.webm').decode()},to Ym9i,filetype eA=="
        created = self.ask(
            "POST /files",
            *tus,
            "Upload-Length: 5",
            f"Upload-Metadata: {metadata}",
            "Content-Type: application/offset+octet-stream",
            body=b"hello",
        )
        self.assertEqual((created.status, created.headers[b"upload-offset"]), (201, b"5"))
        (stored,) = self.store.files.values()
        record = stored.record
        self.assertEqual(record.name, "talk-10-00.webm")
        self.assertEqual(self.ask(f"HEAD /files/{record.id}", *tus).headers[b"upload-metadata"], metadata.encode())
        self.assertEqual(self.ask(f"GET /files/{record.id}?utm_source=mail&key={record.key}&_=1").body, b"hello")
        self.assertEqual(self.ask(f"GET /files/{record.id}?key=wrong&_=1").status, 404)

    @given(st.text(max_size=300))
    @example("con" + " " * 300 + "x")
    def test_every_name_is_made_safe(self, name):
        safe = safe_file_name(name)
        check_file_name(safe)
        self.assertEqual(safe_file_name(safe), safe)

    def test_names_stay_recognizable(self):
        names = ("", "C:\\photos\\a\u200f.jpg", "é" * 200 + ".pdf", "nul.txt", "report 2.pdf")
        safe = ["file", "a.jpg", "é" * 98 + ".pdf", "_nul.txt", "report 2.pdf"]
        self.assertEqual([safe_file_name(name) for name in names], safe)
