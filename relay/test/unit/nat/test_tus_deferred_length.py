"""Tests for tus uploads whose length is not known when they start."""

import hashlib
import json
import random
import shutil
from pathlib import Path
from types import SimpleNamespace

from twisted.internet.defer import Deferred, execute, succeed

from relay import errors
from relay.config.file_store import FileStore
from relay.nat.files.shared_store import SharedFileRepository
from relay.nat.files.store import IDLE_S, FileRepository
from relay.test.support.fixtures.credentials import token
from relay.test.support.fixtures.http import HttpConversation
from relay.test.support.fixtures.uploads import UploadCase
from relay.wire.files import CHUNK_BYTES

CONTENT = random.Random(1).randbytes(2 * CHUNK_BYTES + 1000)
STREAM = "Content-Type: application/offset+octet-stream"


class DeferredLengthCase(UploadCase):
    def setUp(self):
        super().setUp()
        self.directory = Path(self.mktemp())
        self.now = 1000.0
        self.start()

    def start(self, in_thread=execute, **quotas):
        """Serve the directory with a new repository, as after a crash."""
        config = FileStore(**{"free_bytes_min": 0, **quotas})
        self.serve(FileRepository(config, self.directory, in_thread, lambda: self.now, lambda record: None))

    def serve(self, repository):
        self.store = self.service.repository = repository
        repository.load()
        self.routes = self.service.routes()

    def send(self, line, *headers, body=b"", user="ann"):
        """Send a request on a new connection, and return the connection."""
        if not any(header.startswith(("Content-Length", "Transfer-Encoding")) for header in headers):
            headers += (f"Content-Length: {len(body)}",)
        common = ("Host: localhost", "Tus-Resumable: 1.0.0", f"Authorization: Bearer {token(user)}")
        talk = HttpConversation(*self.routes, wheel=self.core.hub.wheel)
        talk.transport.feed("\r\n".join((f"{line} HTTP/1.1", *common, *headers, "", "")).encode())
        self.authorizer.answer(True)
        talk.transport.feed(body, 65_536)
        return talk

    def ask(self, line, *headers, **more):
        (answer,) = self.send(line, *headers, **more).ask(b"", line.split()[0])
        return answer

    def create(self, user="ann"):
        return "/" + self.ask("POST /files", "Upload-Defer-Length: 1", user=user).headers[b"location"].decode()

    def append(self, path, offset, body, length=None, user="ann"):
        """Send a PATCH request, and return its status."""
        headers = () if length is None else (f"Upload-Length: {length}",)
        return self.ask(f"PATCH {path}", STREAM, f"Upload-Offset: {offset}", *headers, body=body, user=user).status

    def progress(self, path):
        """Return the offset and length that HEAD reports. The length is None while it is deferred."""
        headers = self.ask(f"HEAD {path}").headers
        length = headers.get(b"upload-length")
        self.assertEqual(headers.get(b"upload-defer-length"), None if length else b"1")
        return int(headers[b"upload-offset"]), length and int(length)

    def assert_stored(self, path, content):
        answer = self.ask(f"GET {path}")
        chunks = [content[start : start + CHUNK_BYTES] for start in range(0, len(content), CHUNK_BYTES)]
        root = hashlib.sha256(b"".join(hashlib.sha256(chunk).digest() for chunk in chunks)).hexdigest()
        self.assertEqual((answer.body == content, answer.headers[b"etag"].decode()), (True, f'"{root}"'))


class ProtocolTests(DeferredLengthCase):
    def test_extension_is_advertised(self):
        self.assertIn(b"creation-defer-length", self.ask("OPTIONS /files").headers[b"tus-extension"].split(b","))

    def test_length_may_be_declared_at_any_offset(self):
        for offset in (0, 10, CHUNK_BYTES, CHUNK_BYTES + 10, len(CONTENT)):
            path = self.create()
            self.append(path, 0, CONTENT[:offset])
            self.assertEqual(self.append(path, offset, CONTENT[offset:], len(CONTENT)), 204)
            self.assert_stored(path, CONTENT)

    def test_upload_may_be_empty(self):
        path = self.create()
        self.append(path, 0, b"", 0)
        self.assert_stored(path, b"")

    def test_creation_may_carry_data(self):
        created = self.ask("POST /files", "Upload-Defer-Length: 1", STREAM, body=b"hello")
        self.assertEqual(self.progress("/" + created.headers[b"location"].decode()), (5, None))

    def test_upload_is_incomplete_until_its_length_is_declared(self):
        path = self.create()
        self.append(path, 0, b"hello")
        self.assertEqual((self.progress(path), self.ask(f"GET {path}").status), ((5, None), 404))

    def test_sender_learns_that_the_file_is_incomplete(self):
        self.assertIn(b"is incomplete", self.ask(f"GET {self.create()}").body)

    def test_others_do_not_learn_of_an_incomplete_file(self):
        self.assertIn(b"no stored file", self.ask(f"GET {self.create()}", user="bob").body)

    def test_client_cannot_finish_upload_without_length(self):
        self.append(self.create(), 0, b"hello")
        (stored,) = self.store.files.values()
        self.failureResultOf(Deferred.fromCoroutine(self.store.finish_upload(stored)), errors.Conflict)

    def test_declared_length_cannot_change(self):
        path = self.create()
        self.append(path, 0, b"he", 5)
        self.assertEqual((self.append(path, 2, b"l", 6), self.append(path, 2, b"l", 5)), (400, 204))
        self.assertEqual(self.progress(path), (3, 5))

    def test_length_cannot_be_less_than_offset(self):
        path = self.create()
        self.append(path, 0, b"hello")
        self.assertEqual((self.append(path, 5, b"", 4), self.progress(path)), (400, (5, None)))

    def test_data_cannot_exceed_declared_length(self):
        self.assertEqual(self.append(self.create(), 0, b"hello", 4), 400)

    def test_request_with_wrong_offset_declares_nothing(self):
        path = self.create()
        self.assertEqual((self.append(path, 3, b"lo", 5), self.progress(path)), (409, (0, None)))

    def test_other_user_cannot_declare_length(self):
        self.assertEqual(self.append(self.create(), 0, b"", 0, user="eve"), 404)

    def test_creation_without_any_length_names_both_headers(self):
        for headers in ((), ("Upload-Defer-Length: 0",)):
            answer = self.ask("POST /files", *headers)
            self.assertEqual((answer.status, b"Upload-Defer-Length: 1" in answer.body), (400, True))

    def test_abandoned_upload_expires(self):
        self.append(self.create(), 0, b"hello")
        self.now += self.store.config.unfinished_s
        self.successResultOf(Deferred.fromCoroutine(self.store.sweep()))
        self.assertEqual(list(self.directory.iterdir()), [])


class QuotaTests(DeferredLengthCase):
    def test_uploads_share_senders_quota(self):
        self.start(user_bytes_max=100)
        first, second = self.create(), self.create()
        statuses = [self.append(first, 0, bytes(60)), self.append(second, 0, bytes(40)), self.append(first, 60, b"x")]
        self.assertEqual(statuses, [204, 204, 413])

    def test_uploads_share_nodes_quota(self):
        self.start(bytes_max=100)
        self.append(self.create(), 0, bytes(60))
        self.assertEqual(self.append(self.create("bob"), 0, bytes(41), user="bob"), 413)

    def test_body_of_unknown_size_stops_at_quota(self):
        self.start(user_bytes_max=1000)
        path = self.create()
        talk = self.send(f"PATCH {path}", STREAM, "Upload-Offset: 0", "Transfer-Encoding: chunked")
        answers = [talk.ask(b"64\r\n%b\r\n" % bytes(100)) for _ in range(11)]
        self.assertEqual((answers[:10], answers[10][0].status), ([[]] * 10, 413))
        self.assertEqual(self.progress(path), (1000, None))

    def test_declared_length_must_fit_quota(self):
        self.start(user_bytes_max=100)
        path = self.create()
        self.assertEqual((self.append(path, 0, b"", 101), self.append(path, 0, b"", 100)), (413, 204))

    def test_declared_length_releases_unused_room(self):
        self.start(user_bytes_max=100)
        path = self.create()
        self.send(f"PATCH {path}", STREAM, "Upload-Offset: 0", "Content-Length: 100", body=b"x")
        self.append(path, 1, b"", 1)
        self.assertEqual(self.ask("POST /files", "Upload-Length: 99").status, 201)

    def test_disk_keeps_its_free_space(self):
        self.start(free_bytes_min=1000)
        self.patch(shutil, "disk_usage", lambda _: SimpleNamespace(free=1100))
        path = self.create()
        self.assertEqual((self.append(path, 0, bytes(101)), self.append(path, 0, bytes(100))), (413, 204))

    def test_uploads_that_wait_for_disk_cannot_take_same_room(self):
        waiting = []

        def in_thread(function):
            waiting.append(Deferred().addCallback(lambda _: function()))
            return waiting[-1]

        self.create()
        self.create()
        self.start(in_thread, user_bytes_max=100)
        first, second = (Deferred.fromCoroutine(self.store.reserve(stored, 60)) for stored in self.store.files.values())
        self.failureResultOf(second, errors.LimitExceeded)
        waiting.pop().callback(None)
        self.successResultOf(first)


class RestartTests(DeferredLengthCase):
    def test_upload_continues_before_and_after_declaring_length(self):
        path = self.create()
        self.append(path, 0, CONTENT[: CHUNK_BYTES + 5])
        self.start()
        self.assertEqual(self.progress(path), (CHUNK_BYTES + 5, None))
        self.append(path, CHUNK_BYTES + 5, CONTENT[CHUNK_BYTES + 5 : -7], len(CONTENT))
        self.start()
        self.assertEqual(self.progress(path), (len(CONTENT) - 7, len(CONTENT)))
        self.append(path, len(CONTENT) - 7, CONTENT[-7:])
        self.assert_stored(path, CONTENT)

    def test_unconfirmed_bytes_still_count_against_quota(self):
        self.send(f"PATCH {self.create()}", STREAM, "Upload-Offset: 0", "Content-Length: 80", body=bytes(70))
        self.start(user_bytes_max=100)
        self.assertEqual(self.ask("POST /files", "Upload-Length: 31").status, 413)

    def test_unconfirmed_bytes_do_not_enter_file(self):
        path = self.create()
        self.send(f"PATCH {path}", STREAM, "Upload-Offset: 0", "Content-Length: 80", body=bytes(70))
        self.start()
        self.append(path, 0, b"hello", 5)
        self.assert_stored(path, b"hello")

    def test_interrupted_request_keeps_its_bytes_when_file_is_closed(self):
        path = self.create()
        self.send(f"PATCH {path}", STREAM, "Upload-Offset: 0", "Content-Length: 80", body=bytes(70))
        self.now += IDLE_S
        self.successResultOf(Deferred.fromCoroutine(self.store.sweep()))
        self.assertEqual(self.progress(path), (70, None))

    def test_upload_stored_without_length_state_continues(self):
        path = "/" + self.ask("POST /files", "Upload-Length: 5", STREAM, body=b"he").headers[b"location"].decode()
        (file,) = self.directory.glob("*.json")
        metadata = json.loads(file.read_bytes())
        del metadata["length_state"]
        file.write_text(json.dumps(metadata))
        self.start()
        self.append(path, 2, b"llo")
        self.assert_stored(path, b"hello")

    def test_upload_stored_in_a_wrapper_continues(self):
        path = self.create()
        self.append(path, 0, b"he")
        (file,) = self.directory.glob("*.json")
        file.write_text(json.dumps({"deferred": json.loads(file.read_bytes())}))
        self.start()
        self.append(path, 2, b"llo", 5)
        self.assert_stored(path, b"hello")


class SharedDirectoryTests(DeferredLengthCase):
    def process(self):
        """Return the repository of a process that hears nothing from the others."""
        requests = SimpleNamespace(register=lambda *_: None, peers=list, call_each=lambda *_: succeed([]))
        arguments = (FileStore(free_bytes_min=0), self.directory, execute, lambda: self.now, lambda record: None)
        repository = SharedFileRepository(*arguments, requests)
        repository.load()
        return repository

    def switch_to(self, repository):
        self.service.repository = repository
        self.routes = self.service.routes()

    def test_processes_take_turns(self):
        path = self.create()
        first, second = self.process(), self.process()
        for repository, offset, body, length in (
            (first, 0, b"he", None),
            (second, 2, b"l", None),
            (first, 3, b"l", None),
            (second, 4, b"", 5),
            (first, 4, b"o", None),
        ):
            self.switch_to(repository)
            self.assertEqual(self.append(path, offset, body, length), 204)
        self.successResultOf(Deferred.fromCoroutine(second.sweep()))
        self.switch_to(second)
        self.assertEqual(self.progress(path), (5, 5))
        self.assert_stored(path, b"hello")
