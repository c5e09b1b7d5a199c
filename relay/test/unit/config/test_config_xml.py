"""Tests for configuration files in XML."""

from __future__ import annotations

from pathlib import Path
from xml.sax.saxutils import escape, quoteattr

import yaml
from twisted.trial.unittest import SynchronousTestCase

from relay.compat.due import importer as due
from relay.config import Config
from relay.config.imports.source_file import convert_file
from relay.config.loader.load import read
from relay.errors import ConfigError
from relay.test.support.paths import EXAMPLES
from relay.test.support.requirements import require


def as_xml(name, value):
    if isinstance(value, list):
        return "".join(as_xml(name, item) for item in value or [""])
    content = (
        "".join(map(as_xml, value, value.values(), strict=False)) if isinstance(value, dict) else escape(str(value))
    )
    return f"<entry key={quoteattr(name)}>{content}</entry>"


class XmlTests(SynchronousTestCase):
    def file(self, text, suffix=".xml"):
        path = Path(self.mktemp() + suffix)
        path.write_text(text)
        return str(path)

    def assert_same(self, xml, equivalent):
        self.assertEqual(read(self.file(xml), {}), read(self.file(equivalent, ".yaml"), {}))

    def test_elements_and_attributes_are_settings(self):
        self.assert_same(
            """<?xml version="1.0" encoding="UTF-8"?>
            <relay xmlns="urn:example" workers="2">
              <!-- one listener is still a list -->
              <listeners name="007" address="127.0.0.1:3553">
                <protocols>due</protocols> <protocols>websocket</protocols>
                <due heartbeat_time="true" seq_bytes="4"><routes route="-7" name="a&amp;b"/></due>
              </listeners>
              <timing><drain_s> 2m </drain_s></timing>
              <mesh><secret env="SECRET"/></mesh>
              <log><levels><relay.core>debug</relay.core><entry key="a b">warn</entry></levels></log>
            </relay>""",
            """
            workers: 2
            listeners:
              - name: "007"
                address: 127.0.0.1:3553
                protocols: [due, websocket]
                due: {heartbeat_time: true, seq_bytes: 4, routes: [{route: -7, name: a&b}]}
            timing: {drain_s: 120}
            mesh: {secret: {env: SECRET}}
            log: {levels: {relay.core: debug, a b: warn}}
            """,
        )

    def test_example_of_the_manual_can_be_written_in_xml(self):
        require("checkout")
        text = (EXAMPLES / "relay.yaml").read_text()
        self.assert_same(as_xml("relay", yaml.safe_load(text)), text)

    def test_empty_element_has_the_type_of_its_setting(self):
        self.assert_same(
            '<relay><listeners/><tunnels/><log><file/><levels/></log><mesh xsi:nil="true"/></relay>',
            '{listeners: [], tunnels: {}, log: {file: "", levels: {}}, mesh: null}',
        )

    def test_empty_file_has_the_defaults(self):
        for text in ("", "<relay/>"):
            self.assertEqual(read(self.file(text), {}), Config())

    def test_errors_name_the_line(self):
        for text, error in (
            ("<relay>\n<limits>\n</relay>", ":3: mismatched tag"),
            ("<relay workers='1'>\n<workers>2</workers></relay>", ":2: workers is given twice, first in line 1"),
            ("<relay>\n<log>debug<level>info</level></log></relay>", ":2: <log> has both text and settings"),
            ("<relay>\n<log>\n<levle>info</levle></log></relay>", ":3: log.*levle.*level"),
            ("<relay>\n<limits>\n<frame_bytes_max>x</frame_bytes_max></limits></relay>", ":3: limits.frame_bytes_max"),
            ('<!DOCTYPE relay [<!ENTITY a "b">]><relay/>', ":1: a DOCTYPE is not allowed"),
            ("<a>" * 5000 + "</a>" * 5000, "nested too deeply"),
        ):
            with self.assertRaisesRegex(ConfigError, error):
                read(self.file(text), {})

    def test_files_of_other_programs_can_be_imported(self):
        xml = """<etc><packet seqBytes="4"/><network><ws><server addr=":1"><origins>https://a</origins>
                 </server></ws></network></etc>"""
        toml = "[packet]\nseqBytes = 4\n[network.ws.server]\naddr = ':1'\norigins = ['https://a']"
        self.assertEqual(
            *(convert_file(path, due.convert_settings) for path in (self.file(xml), self.file(toml, ".toml")))
        )
