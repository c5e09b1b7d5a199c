# Node 2 of 3; made by "relay raft init". Settings: docs/reference/configuration.md; clusters: docs/deployment/cluster.md.
#
#   relay run --config=docs/examples/cluster/n2.yaml

data: ./relay-data/n2

listeners:
  - {name: web, address: "tcp:8082:interface=127.0.0.1", protocols: [http, websocket]}
  - {name: stream, address: "tcp:8002:interface=127.0.0.1"}

cluster:
  name: "relay"
  node: 2
  listen: "tcp:7402:interface=127.0.0.1"
  peers:                            # the same in all files
    - {node: 1, address: "tcp:127.0.0.1:7401"}
    - {node: 2, address: "tcp:127.0.0.1:7402"}
    - {node: 3, address: "tcp:127.0.0.1:7403"}
