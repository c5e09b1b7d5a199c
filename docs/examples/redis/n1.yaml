# Node 1 of 2. The two files differ only because both nodes run on one machine.
# See docs/integrations/redis.md, and docs/reference/configuration.md for all settings.
#
#   relay run --config=docs/examples/redis/n1.yaml

node_name: n1
data: ./relay-data/redis-n1         # holds no messages, so you can delete it while the node is stopped

listeners:
  - {name: web, address: "tcp:8081:interface=127.0.0.1", protocols: [http, websocket]}
  - {name: stream, address: "tcp:8001:interface=127.0.0.1"}

store: {kind: redis}
redis:
  address: unix:relay-data/redis/redis.sock     # the server that the start script runs; yours may be tcp:HOST:6379

channels:
  - {pattern: lobby, history: {kind: durable, messages_max: 1000, age_s_max: 1d}}
  - {pattern: "room.**", history: {kind: durable, messages_max: 1000, age_s_max: 1d}}
