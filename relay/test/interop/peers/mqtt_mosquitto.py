"""Runs mosquitto_pub and mosquitto_sub against a node with each MQTT version and QoS. Prints "ok" or the failure.

python -m relay.test.interop.peers.mqtt_mosquitto PORT
"""

from __future__ import annotations

import subprocess
import sys
from typing import Final

VERSIONS: Final = ("mqttv31", "mqttv311", "mqttv5")
GIVE_UP_S: Final = "20"


def heard(port: str, version: str, qos: str) -> list[str]:
    """What a subscriber prints of two messages."""
    common = ("-h", "127.0.0.1", "-p", port, "-V", version, "-q", qos)
    # Else it keeps its lines for itself until there are many.
    command = ["stdbuf", "-oL", "mosquitto_sub", *common, "-t", "home/+/temp", "-C", "2", "-W", GIVE_UP_S, "-v", "-d"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as listening:
        assert listening.stdout is not None
        line = " "
        while line and "SUBACK" not in line:
            line = listening.stdout.readline()
        for text in ("21", "22"):
            subprocess.run(["mosquitto_pub", *common, "-t", "home/hall/temp", "-m", text], check=True)
        return [each for each in listening.stdout.read().splitlines() if each.startswith("home/")]


def main() -> None:
    """Try all."""
    port = sys.argv[1]
    for version in VERSIONS:
        for qos in "012":
            found = heard(port, version, qos)
            assert found == ["home/hall/temp 21", "home/hall/temp 22"], (version, qos, found)
            print(f"right: {version}, QoS {qos}")
    command = ["mosquitto_sub", "-h", "127.0.0.1", "-p", port, "-t", "$SYS/broker/uptime", "-C", "1", "-W", GIVE_UP_S]
    uptime = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert uptime.endswith(" seconds\n"), uptime
    print("ok")


if __name__ == "__main__":
    main()
