# A node for trying relay on your own machine:
#
#     twistd relay --config=relay.yaml        (or: relay run)
#
# It accepts connections from this machine only, and asks for no login. Before you let anyone else connect, run
# "relay init", which replaces this file with one that requires tokens.
# docs/reference/configuration.md has all settings.

data: ./relay-data

# Without a "listeners" section, the node opens:
#   127.0.0.1:8080    the demo page, the console, the HTTP API, and WebSocket (relay, WAMP, MQTT and Centrifuge)
#   127.0.0.1:8000    TCP (relay, WAMP and MQTT)

api:
  this_machine: publish               # local programs, such as curl, may publish without an API key

channels:
  - {pattern: lobby, history: {}}     # keep recent messages for later subscribers
