"""Makes a pump blink, so that a technician can find it: python blink.py NAME"""

import sys

from relay.backend import Backend
from relay.errors import NoProvider

name = sys.argv[1]
backend = Backend("http://127.0.0.1:8080", api_key="relay_cDbb2vEHgBSt0G5baS-D4qq0ASuNAY0fhgzd-M7Os90")
try:
    print(backend.call(f"fleet.{name}.blink", {"seconds": 5}))
except NoProvider:
    print(f"{name} is offline")
