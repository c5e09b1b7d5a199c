"""Tests for mirroring a directory into ``$config``, on one node."""

import errno
import json
import os
from pathlib import Path

import msgspec
from twisted.internet.defer import CancelledError, Deferred, fail
from twisted.logger import capturedLogs, formatEvent

from relay.config import Config, Log
from relay.config.loader.own_paths import private_paths
from relay.errors import BadBody, BadName, ConfigError, Conflict, Denied, Full, NotFound
from relay.keys.kv.commands import Put, Txn
from relay.node.config_sources import capacity, directory, mirror
from relay.node.config_sources.app_config import StoredConfig, encode_entry
from relay.node.config_sources.documents import SourceError
from relay.test.support.fixtures.in_process import InProcessCase

ROUNDS_S = 4
"""Enough time for a change to be noticed, to settle and to be copied."""


class SourceCase(InProcessCase):
    writable = False

    def setUp(self):
        self.directory = Path(self.mktemp()).absolute()
        self.directory.mkdir()
        self.write("prices.yaml", "tea: 2")
        self.start_with(config_sources=[self.source()])

    def source(self, **settings):
        return {"directory": str(self.directory), "prefix": "shop", "writable": self.writable, **settings}

    def start_with(self, **settings):
        self.start(**settings)
        self.client = self.connect()
        self.wait_for("shop.prices", {"tea": 2})

    def write(self, path, content):
        file = self.directory / path
        file.parent.mkdir(exist_ok=True)
        file.write_bytes(content if isinstance(content, bytes) else content.encode())

    def value(self, name, client=None):
        try:
            return self.wait((client or self.client).config.get(name)).value
        except NotFound:
            return None

    def wait_for(self, name, value):
        self.wait_until(lambda: self.value(name) == value)

    def put(self, name, value, **arguments):
        return self.wait(self.client.config.put(name, value, **arguments))

    def pass_rounds(self):
        """Wait until a later change has been mirrored, so that earlier ones have been dealt with."""
        for value in ("1", None):
            if value is None:
                (self.directory / "zz.txt").unlink()
            else:
                self.write("zz.txt", value)
            self.wait_for("shop.zz", value)

    def problems(self):
        return [problem.message for problem in self.service.parts.problems() if problem.kind == "config-source"]

    def wait_for_problem(self):
        self.wait_until(self.problems)
        (problem,) = self.problems()
        return problem

    def files(self):
        return {file.name: file.read_text() for file in self.directory.iterdir() if file.is_file()}


class ReadingTests(SourceCase):
    def test_each_suffix_selects_its_format(self):
        documents = {
            "a.json": ('{"n": 1}', {"n": 1}),
            "b.YML": ("n: 1", {"n": 1}),
            "c.toml": ("n = 1", {"n": 1}),
            "d.xml": ("<n>1</n>", {"n": "1"}),
            "e.txt": ("n: 1", "n: 1"),
        }
        for path, (text, _) in documents.items():
            self.write(path, text)
        for path, (_, value) in documents.items():
            self.wait_for(f"shop.{path[0]}", value)

    def test_subdirectory_becomes_a_segment(self):
        self.write("eu/tax.json", "19")
        self.wait_for("shop.eu.tax", 19)

    def test_file_with_a_mark_and_crlf_is_read(self):
        self.write("menu.json", '{\r\n"tea": "thé"}'.encode("utf-8-sig"))
        self.wait_for("shop.menu", {"tea": "thé"})

    def test_file_in_another_encoding_is_a_problem(self):
        with capturedLogs() as events:
            self.write("menu.txt", "tea".encode("utf-16-le"))
            self.assertIn("menu.txt", self.wait_for_problem())
        self.assertIn("save the file as UTF-8", " ".join(map(formatEvent, events)))

    def test_watcher_receives_a_change(self):
        watch = aiter(self.client.config.watch("shop.prices"))
        self.wait(anext(watch))
        self.write("prices.yaml", "tea: 3")
        self.assertEqual(self.wait(anext(watch)).value, {"tea": 3})

    def test_unchanged_document_keeps_its_revision(self):
        revision = self.wait(self.client.config.get("shop.prices")).revision
        self.pass_rounds()
        self.assertEqual(self.wait(self.client.config.get("shop.prices")).revision, revision)

    def test_file_that_is_being_saved_is_not_read(self):
        revision = self.wait(self.client.config.get("shop.prices")).revision
        read_all = directory._read_all
        truncated = [[directory.Document("prices.yaml")], []]
        self.patch(directory, "_read_all", lambda root: truncated.pop() if truncated else read_all(root))
        self.pass_rounds()
        self.assertEqual(self.wait(self.client.config.get("shop.prices")).revision, revision)

    def test_other_realms_do_not_get_the_entries(self):
        self.assertIsNone(self.value("shop.prices", self.connect(realm="other")))

    def test_records_are_not_listed_as_a_realm(self):
        listed = self.wait(self.client.call("$admin.kv.documents", {}))
        self.assertEqual(listed.value["realms"], ["default"])

    def test_hidden_and_unknown_files_are_ignored(self):
        for path in (".secret.json", ".git/config.json", "prices.yaml~", "README.md"):
            self.write(path, "1")
        self.pass_rounds()
        names = [
            pair.key for pair in self.service.parts.key_store().range("relay.config.default/", "", None, 9, 999)[0]
        ]
        self.assertEqual((names, self.problems()), (["relay.config.default/shop.prices"], []))

    def test_kubernetes_layout_is_followed(self):
        self.write("..2026/tax.json", "19")
        (self.directory / "..data").symlink_to("..2026")
        (self.directory / "tax.json").symlink_to("..data/tax.json")
        self.wait_for("shop.tax", 19)

    def test_link_to_a_file_outside_is_not_followed(self):
        outside = self.directory.with_name("secret.json")
        outside.write_text("1")
        (self.directory / "leak.json").symlink_to(outside)
        self.assertIn("leak.json", self.wait_for_problem())
        self.assertIsNone(self.value("shop.leak"))

    def test_hard_link_to_an_own_file_is_not_mirrored(self):
        (self.directory / "leak.txt").hardlink_to(Path(self.service.config.data, "node.id"))
        self.assertIn("leak.txt", self.wait_for_problem())
        self.assertIsNone(self.value("shop.leak"))

    def test_links_to_directories_outside_or_above_are_not_followed(self):
        self.directory.with_name("secret.json").write_text("1")
        (self.directory / "up").symlink_to(self.directory.parent)
        (self.directory / "again").symlink_to(self.directory)
        self.pass_rounds()
        self.assertEqual((self.value("shop.up.secret"), self.value("shop.again.prices")), (None, None))
        self.assertEqual(self.problems(), [])

    def test_pipe_is_not_opened(self):
        os.mkfifo(self.directory / "pipe.json")
        self.assertIn("pipe.json", self.wait_for_problem())


class DeletionTests(SourceCase):
    def test_entry_goes_with_its_document(self):
        self.stop()
        self.start_with(config_sources=[self.source(allow_empty=True)])
        (self.directory / "prices.yaml").unlink()
        self.wait_for("shop.prices", None)
        self.assertEqual(self.service.parts.key_store().range("relay.config.", "", None, 9, 999)[0], [])

    def test_entry_of_a_client_stays(self):
        self.put("shop.own", 1)
        self.pass_rounds()
        self.assertEqual((self.value("shop.own"), sorted(self.files())), (1, ["prices.yaml"]))

    def test_entry_of_a_client_outlives_an_equal_document(self):
        self.put("shop.own", "1", format="json")
        self.write("own.json", "1")
        self.pass_rounds()
        (self.directory / "own.json").unlink()
        self.pass_rounds()
        self.assertEqual(self.value("shop.own"), 1)

    def test_entry_of_a_client_is_not_replaced(self):
        self.put("shop.own", 1)
        self.write("own.json", "2")
        self.assertIn("own.json", self.wait_for_problem())
        self.assertEqual(self.value("shop.own"), 1)

    def test_document_takes_the_place_of_a_deleted_entry(self):
        self.put("shop.own", 1)
        self.write("own.json", "2")
        self.wait_for_problem()
        self.wait(self.client.config.delete("shop.own"))
        self.wait_for("shop.own", 2)
        self.wait_until(lambda: not self.problems())


class FailureTests(SourceCase):
    def test_malformed_document_keeps_its_value(self):
        self.write("prices.yaml", "tea: [")
        self.assertIn("'prices.yaml'", self.wait_for_problem())
        self.assertEqual(self.value("shop.prices"), {"tea": 2})

    def test_malformed_document_does_not_stop_the_others(self):
        self.write("prices.yaml", "tea: [")
        self.write("tax.json", "19")
        self.wait_for("shop.tax", 19)

    def test_stray_cancellation_does_not_end_the_mirroring(self):
        patch = self.patch(directory.DirectorySource, "read", lambda source: fail(CancelledError()))
        self.wait_for_problem()
        patch.restore()
        self.write("tax.json", "19")
        self.wait_for("shop.tax", 19)
        self.assertEqual(len(self.flushLoggedErrors(CancelledError)), 1)

    def test_problem_ends_with_the_repair(self):
        self.write("prices.yaml", "tea: [")
        self.wait_for_problem()
        self.write("prices.yaml", "tea: 2")
        self.wait_until(lambda: not self.problems())

    def test_log_gives_the_line_but_not_its_secret(self):
        self.write("prices.yaml", "tea: 2\npassword: hunter2: x")
        with capturedLogs() as events:
            self.wait_for_problem()
        lines = map(formatEvent, events)
        (line,) = [line for line in lines if "is not mirrored" in line]
        self.assertIn("line 2", line)
        self.assertNotIn("hunter2", line)

    def test_two_documents_with_one_name_keep_the_value(self):
        self.write("prices.json", "1")
        self.wait_for_problem()
        self.assertEqual(self.value("shop.prices"), {"tea": 2})

    def test_document_that_is_too_large_keeps_its_value(self):
        for size in (65_000, 70_000, 300_000):
            self.write("prices.yaml", "é" * size)
            self.pass_rounds()
            self.assertIn("prices.yaml", self.wait_for_problem())
            self.assertEqual(self.value("shop.prices"), {"tea": 2})

    def test_missing_directory_keeps_the_values(self):
        self.directory.rename(self.directory.with_name("away"))
        self.assertIn("No such file or directory", self.wait_for_problem())
        self.pass_time(ROUNDS_S)
        self.assertEqual(self.value("shop.prices"), {"tea": 2})

    def test_directory_that_returns_is_mirrored_again(self):
        away = self.directory.rename(self.directory.with_name("away"))
        self.wait_for_problem()
        (away / "prices.yaml").write_text("tea: 3")
        away.rename(self.directory)
        self.wait_for("shop.prices", {"tea": 3})
        self.assertEqual(self.problems(), [])

    def test_too_many_documents_keep_the_values(self):
        self.patch(directory, "DOCUMENTS_MAX", 1)
        self.write("tax.json", "19")
        self.assertIn("split it", self.wait_for_problem())
        self.assertEqual(self.value("shop.prices"), {"tea": 2})


class UnreadableSubdirectoryTests(SourceCase):
    """The refusal is simulated, because permissions do not apply to root."""

    writable = True

    def setUp(self):
        super().setUp()
        self.write("eu/tax.json", "19")
        self.wait_for("shop.eu.tax", 19)
        self.refusal = self.refuse("listdir", self.directory / "eu")
        self.wait_for_problem()

    def refuse(self, function_name, refused_path):
        original = getattr(os, function_name)

        def refusing(path, **options):
            if Path(path) == refused_path:
                raise PermissionError(errno.EACCES, "Permission denied")
            return original(path, **options)

        return self.patch(os, function_name, refusing)

    def test_other_documents_are_mirrored_and_its_own_keep_their_values(self):
        self.write("prices.yaml", "tea: 3")
        self.wait_for("shop.prices", {"tea": 3})
        self.assertEqual(self.value("shop.eu.tax"), 19)

    def test_problem_names_it_until_it_can_be_read(self):
        self.assertIn("('eu/')", self.wait_for_problem())
        self.refusal.restore()
        self.wait_until(lambda: not self.problems())

    def test_deletion_by_a_client_is_written_afterwards(self):
        self.wait(self.client.config.delete("shop.eu.tax"))
        self.pass_rounds()
        self.refusal.restore()
        self.pass_rounds()
        self.assertEqual((self.value("shop.eu.tax"), os.listdir(self.directory / "eu")), (None, []))

    def test_file_that_cannot_be_looked_for_is_not_missing(self):
        self.refuse("lstat", self.directory / "eu/tax.json")
        self.assertFalse(directory._is_missing(self.directory / "eu/tax.json"))


class EmptiedFileTests(SourceCase):
    def test_yaml_keeps_its_value(self):
        self.write("prices.yaml", "\n")
        self.assertIn("prices.yaml", self.wait_for_problem())
        self.assertEqual(self.value("shop.prices"), {"tea": 2})

    def test_toml_keeps_its_value(self):
        self.write("tax.toml", "rate = 19")
        self.wait_for("shop.tax", {"rate": 19})
        self.write("tax.toml", "")
        self.assertIn("tax.toml", self.wait_for_problem())
        self.assertEqual(self.value("shop.tax"), {"rate": 19})

    def test_next_version_ends_the_problem(self):
        self.write("prices.yaml", "")
        self.wait_for_problem()
        self.write("prices.yaml", "# sold out")
        self.wait_for("shop.prices", None)
        self.wait_until(lambda: not self.problems())

    def test_text_may_become_empty(self):
        for text in ("open", ""):
            self.write("motto.txt", text)
            self.wait_for("shop.motto", text)

    def test_new_file_may_be_empty(self):
        self.write("tax.toml", "")
        self.wait_for("shop.tax", {})
        self.assertEqual(self.problems(), [])


class EmptiedSourceTests(SourceCase):
    writable = True

    def empty_source(self):
        (self.directory / "prices.yaml").unlink()
        self.wait_for_problem()

    def test_entries_keep_their_values(self):
        self.empty_source()
        self.pass_time(ROUNDS_S)
        self.assertEqual(self.value("shop.prices"), {"tea": 2})

    def test_returning_documents_end_the_problem(self):
        self.empty_source()
        self.write("prices.yaml", "tea: 2")
        self.wait_until(lambda: not self.problems())

    def test_another_document_confirms_the_deletion(self):
        self.empty_source()
        self.write("tax.json", "19")
        self.wait_for("shop.prices", None)
        self.wait_until(lambda: not self.problems())

    def test_new_entry_is_not_written_meanwhile(self):
        self.empty_source()
        self.put("shop.tax", 19)
        self.pass_time(ROUNDS_S)
        self.assertEqual((self.files(), self.value("shop.prices")), ({}, {"tea": 2}))

    def test_client_may_delete_the_last_entry_and_add_another(self):
        self.wait(self.client.config.delete("shop.prices"))
        self.wait_until(lambda: not self.files())
        self.put("shop.tax", 19)
        self.wait_until(self.files)
        self.assertEqual(self.problems(), [])

    def test_only_document_may_change_its_format(self):
        self.put("shop.prices", {"tea": 3})
        self.wait_until(lambda: list(self.files()) == ["prices.json"])


class YamlVersionTests(SourceCase):
    HOURS = "day: Monday\nopen: no"

    def store_as_yaml_1_1(self, name):
        """Give an entry the value that release 1.1.0 stored for ``HOURS``."""
        entry = msgspec.json.encode(StoredConfig("yaml", self.HOURS, {"day": "Monday", "open": False}))
        self.wait(self.service.parts.key_store().execute(Txn((Put(f"relay.config.default/{name}", entry),))))

    def mirror_as_yaml_1_1(self):
        self.write("hours.yaml", self.HOURS)
        self.wait_until(lambda: self.value("shop.hours"))
        self.store_as_yaml_1_1("shop.hours")

    def test_new_file_is_read_as_1_2(self):
        self.write("hours.yaml", "closes: 17:30")
        self.wait_for("shop.hours", {"closes": "17:30"})

    def test_new_text_of_a_client_is_read_as_1_2(self):
        self.put("country", "{code: NO, zip: 01234, on: true}", format="yaml")
        self.assertEqual(self.value("country"), {"code": "NO", "zip": 1234, "on": True})

    def test_clients_edit_cannot_change_the_meaning_of_a_stored_value(self):
        self.store_as_yaml_1_1("hours")
        with self.assertRaisesRegex(BadBody, "line 2: .* write true or false"):
            self.put("hours", "day: Tuesday\nopen: no", format="yaml")
        self.assertEqual(self.value("hours"), {"day": "Monday", "open": False})

    def test_edit_is_compared_with_an_entry_that_the_node_has_yet_to_apply(self):
        keys = self.service.parts.key_store()
        entry = msgspec.json.encode(StoredConfig("yaml", "open: no", {"open": False}))
        self.patch(keys, "read_barrier", lambda: keys.execute(Txn((Put("relay.config.default/hours", entry),))))
        self.assertRaises(BadBody, self.put, "hours", "open: no", format="yaml")

    def test_unchanged_file_keeps_its_stored_value(self):
        self.mirror_as_yaml_1_1()
        self.pass_rounds()
        self.assertEqual((self.value("shop.hours"), self.problems()), ({"day": "Monday", "open": False}, []))

    def test_edited_file_that_is_still_ambiguous_is_reported(self):
        self.mirror_as_yaml_1_1()
        with capturedLogs() as events:
            self.write("hours.yaml", "day: Tuesday\nopen: no")
            self.assertIn("hours.yaml", self.wait_for_problem())
        self.assertRegex("".join(map(formatEvent, events)), "'hours.yaml' is not mirrored: .* line 2: ")
        self.assertEqual(self.value("shop.hours"), {"day": "Monday", "open": False})

    def test_edited_file_is_mirrored_once_it_is_unambiguous(self):
        self.mirror_as_yaml_1_1()
        self.write("hours.yaml", "day: Tuesday\nopen: false")
        self.wait_for("shop.hours", {"day": "Tuesday", "open": False})

    def test_reload_refuses_an_ambiguous_configuration(self):
        file = self.directory.with_name("relay.yaml")
        settings = {**self._settings, "timing": {**self._settings.get("timing", {}), "drain_s": "TIME"}}
        file.write_text(json.dumps(settings).replace('"TIME"', "1:30"))
        self.service.path = str(file)
        with self.assertRaisesRegex(ConfigError, "relay.yaml:1: .* base 60"):
            self.service.reload()


class CapacityTests(SourceCase):
    writable = True

    def store_unchecked(self, name, entry):
        """Store an entry as an earlier version, or a node without the source, would."""
        self.wait(self.service.parts.key_store().execute(Txn((Put(f"relay.config.default/{name}", entry),))))

    def store_nested(self, depth):
        text = "[" * depth + "]" * depth
        self.store_unchecked("shop.deep", f'{{"format":"json","text":"{text}","value":{text}}}'.encode())
        return text

    def test_document_too_many_is_refused(self):
        self.patch(capacity, "WRITTEN_DOCUMENTS_MAX", 2)
        self.put("shop.a", 1)
        self.assertIn("only 2 documents", str(self.assertRaises(Full, self.put, "shop.b", 1)))

    def test_byte_too_many_is_refused(self):
        self.patch(capacity, "WRITTEN_BYTES_MAX", len("tea: 2") + 4)
        self.put("shop.a", "éé", format="text")
        self.assertRaises(Full, self.put, "shop.a", "éé!", format="text")

    def test_document_of_a_full_source_can_shrink(self):
        self.patch(capacity, "WRITTEN_BYTES_MAX", 1)
        self.put("shop.prices", "a: 2", format="yaml")
        self.wait_until(lambda: self.files() == {"prices.yaml": "a: 2"})

    def test_full_source_does_not_limit_other_entries(self):
        self.patch(capacity, "WRITTEN_DOCUMENTS_MAX", 1)
        self.put("other", 1)
        self.assertEqual(self.value("other"), 1)

    def test_mirror_does_not_overfill_the_source(self):
        self.patch(capacity, "WRITTEN_DOCUMENTS_MAX", 2)
        for name in ("shop.a", "shop.b"):
            self.store_unchecked(name, encode_entry("1", "json"))
        self.assertIn("1 of its documents", self.wait_for_problem())
        self.write("prices.yaml", "tea: 3")
        self.wait_for("shop.prices", {"tea": 3})
        self.assertEqual(sorted(self.files()), ["a.json", "prices.yaml"])

    def exceed_the_limit(self):
        self.put("shop.a", 1)
        self.wait_until(lambda: "a.json" in self.files())
        self.pass_rounds()
        self.patch(directory, "DOCUMENTS_MAX", 1)
        self.assertIn("split it", self.wait_for_problem())

    def test_deleting_entries_brings_the_source_back(self):
        self.exceed_the_limit()
        self.write("prices.yaml", "tea: 3")
        self.wait(self.client.config.delete("shop.a"))
        self.wait_for("shop.prices", {"tea": 3})
        self.assertEqual((sorted(self.files()), self.problems()), (["prices.yaml"], []))

    def test_source_that_is_too_large_still_gets_a_mirror(self):
        self.exceed_the_limit()
        away = self.directory.rename(self.directory.with_name("away"))
        self.wait_until(lambda: "No such file" in str(self.problems()))
        away.rename(self.directory)
        self.wait(self.client.config.delete("shop.a"))
        self.wait_until(lambda: sorted(self.files()) == ["prices.yaml"])

    def test_edited_file_of_a_source_that_is_too_large_is_not_deleted(self):
        self.exceed_the_limit()
        self.write("a.json", "2")
        for name in ("shop.a", "shop.prices"):
            self.wait(self.client.config.delete(name))
        self.wait_for("shop.a", 2)
        self.assertEqual(self.files(), {"a.json": "2"})

    def test_deep_document_is_refused(self):
        self.assertRaises(BadBody, self.put, "shop.deep", "[" * 980 + "]" * 980, format="json")

    def test_stored_document_over_the_depth_limit_still_opens(self):
        text = self.store_nested(300)
        self.pass_rounds()
        self.assertEqual(self.wait(self.client.config.get("shop.deep")).text, text)
        self.assertEqual((self.files()["deep.json"], self.problems()), (text, []))

    def test_stored_document_that_cannot_be_decoded_can_be_replaced(self):
        self.store_nested(30_000)
        self.assertIn("nested too deeply", str(self.assertRaises(Conflict, self.value, "shop.deep")))
        self.wait_until(lambda: "deep.json" in self.files())
        self.put("shop.deep", 1)
        self.wait_until(lambda: self.files()["deep.json"] == "1")

    def test_unexpected_failure_stays_with_its_document(self):
        def encode_or_fail(text, *arguments, **options):
            return encode_entry(text, *arguments, **options) if text != "0" else 1 / 0

        self.patch(mirror, "encode_entry", encode_or_fail)
        self.write("a.json", "0")
        self.assertIn("'a.json'", self.wait_for_problem())
        self.pass_rounds()
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)


class ReadOnlyTests(SourceCase):
    def test_put_is_refused(self):
        self.assertIn("read-only source", str(self.assertRaises(Denied, self.put, "shop.prices", 1)))
        self.assertEqual(self.value("shop.prices"), {"tea": 2})

    def test_admin_api_says_which_documents_cannot_be_saved(self):
        self.put("other", 1)
        shown = [self.wait(self.node.operate("kv.document", {"name": name})) for name in ("shop.prices", "other")]
        self.assertEqual([document.read_only for document in shown], [True, False])

    def test_delete_is_refused(self):
        self.assertRaises(Denied, self.wait, self.client.config.delete("shop.prices"))

    def test_same_name_in_another_realm_is_free(self):
        other = self.connect(realm="other")
        self.wait(other.config.put("shop.prices", 1))
        self.assertEqual(self.value("shop.prices"), {"tea": 2})

    def test_clients_cannot_reach_the_records(self):
        self.assertRaises(Denied, self.wait, self.client.keys.get("relay.config.!mirrored/default/shop.prices"))
        self.assertIsNone(self.value("default/shop.prices", self.connect(realm="!mirrored")))


class RestartTests(SourceCase):
    real_step_s = 0.001

    def setUp(self):
        self.data = self.mktemp()
        super().setUp()

    def start(self, **settings):
        super().start(**settings, data=self.data, store={})

    def test_document_deleted_meanwhile_is_noticed(self):
        self.stop()
        (self.directory / "prices.yaml").rename(self.directory / "costs.yaml")
        self.start(config_sources=[self.source()])
        self.client = self.connect()
        self.wait_for("shop.prices", None)

    def test_entries_of_a_removed_source_become_ordinary(self):
        self.stop()
        self.start_with()
        self.put("shop.prices", 1)
        self.wait(self.client.config.delete("shop.prices"))
        self.assertEqual(self.service.parts.key_store().range("relay.config.", "", None, 9, 999)[0], [])


class WritingTests(SourceCase):
    writable = True

    def wait_for_files(self, files):
        self.wait_until(lambda: self.files() == files)

    def test_change_reaches_the_file(self):
        self.put("shop.prices", "tea: 3 # dearer", format="yaml")
        self.wait_for_files({"prices.yaml": "tea: 3 # dearer"})

    def test_file_keeps_its_permissions(self):
        (self.directory / "prices.yaml").chmod(0o600)
        self.put("shop.prices", "tea: 3", format="yaml")
        self.wait_for_files({"prices.yaml": "tea: 3"})
        self.assertEqual((self.directory / "prices.yaml").stat().st_mode & 0o777, 0o600)

    def test_file_keeps_its_permissions_when_its_format_changes(self):
        (self.directory / "prices.yaml").chmod(0o600)
        self.put("shop.prices", '{"tea": 3}', format="json")
        self.wait_for_files({"prices.json": '{"tea": 3}'})
        self.assertEqual((self.directory / "prices.json").stat().st_mode & 0o777, 0o600)

    def test_file_keeps_its_permissions_when_another_process_finishes_the_change_of_format(self):
        write = directory.DirectorySource.write

        def write_from_new_source(source, *arguments):
            successor = directory.DirectorySource(str(self.directory), source._reactor, source._own_files)
            return write(successor, *arguments)

        self.patch(directory.DirectorySource, "write", write_from_new_source)
        self.test_file_keeps_its_permissions_when_its_format_changes()

    def test_umask_does_not_narrow_the_permissions(self):
        self.addCleanup(os.umask, os.umask(0o077))
        (self.directory / "prices.yaml").chmod(0o664)
        self.put("shop.prices", "tea: 3", format="yaml")
        self.wait_for_files({"prices.yaml": "tea: 3"})
        self.assertEqual((self.directory / "prices.yaml").stat().st_mode & 0o777, 0o664)

    def test_longest_name_gets_a_file(self):
        name = "n" * (255 - len("config.shop."))
        self.put(f"shop.{name}", 1)
        self.wait_for_files({"prices.yaml": "tea: 2", f"{name}.json": "1"})

    def test_client_may_empty_a_document(self):
        self.put("shop.prices", "", format="yaml")
        self.wait_for_files({"prices.yaml": ""})
        self.pass_rounds()
        self.assertEqual(self.problems(), [])

    def test_new_format_renames_the_file(self):
        self.put("shop.prices", {"tea": 3})
        self.wait_for_files({"prices.json": '{"tea":3}'})
        self.pass_rounds()
        self.assertEqual(self.value("shop.prices"), {"tea": 3})

    def test_new_entry_gets_a_file(self):
        self.put("shop.eu.tax", 19)
        self.wait_for_files({"prices.yaml": "tea: 2", "eu.tax.json": "19"})

    def test_deleting_the_entry_deletes_the_file(self):
        self.wait(self.client.config.delete("shop.prices"))
        self.wait_for_files({})
        self.write("tax.json", "19")  # Passing rounds removes a file, which must not be the last.
        self.pass_rounds()
        self.assertIsNone(self.value("shop.prices"))

    def test_file_of_a_new_entry_can_be_edited(self):
        self.put("shop.tax", 19)
        self.wait_until(lambda: "tax.json" in self.files())
        self.write("tax.json", "7")
        self.wait_for("shop.tax", 7)

    def test_entry_of_a_client_outlives_its_file(self):
        self.put("shop.tax", 19)
        self.wait_until(lambda: "tax.json" in self.files())
        self.pass_rounds()
        (self.directory / "tax.json").unlink()
        self.pass_rounds()
        self.assertEqual((self.value("shop.tax"), sorted(self.files())), (19, ["prices.yaml"]))

    def test_entries_outside_the_prefix_or_realm_get_no_file(self):
        self.put("shopping.list", 1)
        self.wait(self.connect(realm="other").config.put("shop.tax", 1))
        self.pass_rounds()
        self.assertEqual(sorted(self.files()), ["prices.yaml"])

    def test_names_that_could_leave_the_directory_are_refused(self):
        for name in ("../relay", "/etc/x", "a/b", "a\\b", ".hidden", "c:x", "nul", "a..b", ""):
            self.assertRaises(BadName, self.put, f"shop.{name}", 1)

    def test_such_a_name_is_not_written_if_it_was_stored_elsewhere(self):
        entry = Put("relay.config.default/shop.../escaped", encode_entry("1", "json"))
        self.wait(self.service.parts.key_store().execute(Txn((entry,))))
        self.assertNotIn("escaped", self.wait_for_problem())
        self.assertEqual(list(self.directory.parent.rglob("escaped*")), [])

    def test_own_file_is_not_created(self):
        self.service.parts.own_files.add(private_paths(Config(log=Log(file=str(self.directory / "new.yaml")))))
        self.put("shop.new", "workers: 2", format="yaml")
        self.wait_for_problem()
        self.assertEqual(list(self.files()), ["prices.yaml"])

    def test_such_a_name_does_not_become_a_hidden_file(self):
        entry = Put("relay.config.default/shop..hidden", encode_entry("1", "json"))
        self.wait(self.service.parts.key_store().execute(Txn((entry,))))
        self.pass_rounds()
        self.assertEqual(sorted(self.files()), ["prices.yaml"])

    def test_change_during_an_outage_is_written_afterwards(self):
        away = self.directory.rename(self.directory.with_name("away"))
        self.wait_for_problem()
        self.put("shop.prices", "tea: 3", format="yaml")
        away.rename(self.directory)
        self.wait_for_files({"prices.yaml": "tea: 3"})

    def test_source_wins_if_both_have_changed(self):
        away = self.directory.rename(self.directory.with_name("away"))
        self.wait_for_problem()
        self.put("shop.prices", "tea: 3", format="yaml")
        (away / "prices.yaml").write_text("tea: 4")
        away.rename(self.directory)
        self.wait_for("shop.prices", {"tea": 4})

    def test_changed_entry_outlives_a_deletion_of_its_file(self):
        away = self.directory.rename(self.directory.with_name("away"))
        self.wait_for_problem()
        self.put("shop.prices", 3)
        (away / "prices.yaml").rename(away / "costs.yaml")
        away.rename(self.directory)
        self.wait_for_files({"costs.yaml": "tea: 2", "prices.json": "3"})

    def test_write_that_seemed_to_fail_does_not_undo_a_later_change(self):
        write = directory.DirectorySource.write
        paused = Deferred()

        async def write_and_fail(source, *arguments):
            patch.restore()
            await write(source, *arguments)
            await paused
            raise SourceError("no answer")

        patch = self.patch(directory.DirectorySource, "write", write_and_fail)
        self.put("shop.prices", "tea: 3", format="yaml")
        self.wait_for_files({"prices.yaml": "tea: 3"})
        self.put("shop.prices", "tea: 4", format="yaml")
        paused.callback(None)
        self.wait_for_files({"prices.yaml": "tea: 4"})

    def test_file_that_changes_just_before_the_write_is_kept(self):
        replace = directory._replace

        def edit_first(*arguments):
            self.write("prices.yaml", "tea: 4")
            return replace(*arguments)

        self.patch(directory, "_replace", edit_first)
        self.put("shop.prices", "tea: 3", format="yaml")
        self.wait_for("shop.prices", {"tea": 4})
