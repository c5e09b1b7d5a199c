"""A pump that reports by MQTT, obeys commands and answers calls: python pump.py NAME PASSWORD [PORT]"""

import itertools
import json
import sys
import time

from paho.mqtt.client import CallbackAPIVersion, Client, MQTTv5, PacketTypes, Properties

name, password = sys.argv[1:3]
port = int(sys.argv[3]) if len(sys.argv) > 3 else 8000
state = {"speed": 0}


def blink(client, userdata, call):
    print("blinking for", json.loads(call.payload)["seconds"], "seconds")
    answer = Properties(PacketTypes.PUBLISH)
    answer.CorrelationData = call.properties.CorrelationData
    client.publish(call.properties.ResponseTopic, json.dumps(state), properties=answer)


client = Client(CallbackAPIVersion.VERSION2, client_id=name, protocol=MQTTv5)
client.username_pw_set(name, password)
client.on_connect = lambda *_: client.subscribe([(f"fleet/{name}/commands", 1), (f"fleet/{name}/blink", 0)])
client.message_callback_add(f"fleet/{name}/blink", blink)
client.on_message = lambda client, userdata, message: state.update(json.loads(message.payload or "{}"))
client.connect_async("127.0.0.1", port)  # This keeps trying while the node is down.
client.loop_start()

for battery in itertools.cycle(range(100, 0, -1)):
    client.publish(f"fleet/{name}/telemetry", json.dumps({**state, "battery": battery}), qos=1)
    time.sleep(1)
