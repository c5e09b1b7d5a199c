"""Runs mosquitto_pub and mosquitto_sub against a node with each MQTT version and QoS. Prints "ok" or the failure.

python -m relay.test.interop.peers.mqtt_mosquitto PORT
"""

from __future__ import annotations

import subprocess
import sys
from typing import Final

VERSIONS: Final = ("mqttv31", "mqttv311", "mqttv5")
TIMEOUT_S: Final = "20"


def round_trip(port: str, version: str, qos: str) -> list[str]:
    """Publish two messages, and return what a subscriber prints."""
    common = ("-h", "127.0.0.1", "-p", port, "-V", version, "-q", qos)
    # Without stdbuf, it would buffer its output.
    command = ["stdbuf", "-oL", "mosquitto_sub", *common, "-t", "home/+/temp", "-C", "2", "-W", TIMEOUT_S, "-v", "-d"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as listening:
        assert listening.stdout is not None
        line = " "
        while line and "SUBACK" not in line:
            line = listening.stdout.readline()
        for text in ("21", "22"):
            subprocess.run(["mosquitto_pub", *common, "-t", "home/hall/temp", "-m", text], check=True)
        return [line for line in listening.stdout.read().splitlines() if line.startswith("home/")]


def main() -> None:
    port = sys.argv[1]
    for version in VERSIONS:
        for qos in "012":
            lines = round_trip(port, version, qos)
            assert lines == ["home/hall/temp 21", "home/hall/temp 22"], (version, qos, lines)
            print(f"right: {version}, QoS {qos}")
    command = ["mosquitto_sub", "-h", "127.0.0.1", "-p", port, "-t", "$SYS/broker/uptime", "-C", "1", "-W", TIMEOUT_S]
    uptime = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert uptime.endswith(" seconds\n"), uptime
    print("ok")


if __name__ == "__main__":
    main()
