# A relay node: twistd -n relay --config=relay.yaml
# "relay config check relay.yaml" tells what is wrong here, "relay config show relay.yaml" what is in effect.

data: ./relay-data                 # what the node keeps

listeners:                          # on this machine only; for others: tcp:8000, with tls
  - name: web                       # the page, HTTP and WebSocket
    address: tcp:8080:interface=127.0.0.1
    protocols: [http, websocket]
  - name: stream                    # programs
    address: tcp:8000:interface=127.0.0.1
    protocols: [relay]

auth:                               # nobody comes in without a token: relay token --user ann
  order: [jwt]
  jwt:
    - name: own
      algorithms: [HS256]
      secret: 33PT6WZh2y8X_b77lz2rzjTSz9PLW2YUkHK-_gv7dOE
      permissions:                  # of tokens that bring none
        publish: [lobby, "room.**", "user.{user}.**"]
        subscribe: [lobby, "room.**", "user.{user}.**"]
        presence: [lobby, "room.**"]
        push: ["**"]
        call: ["**"]
        register: ["hello.{user}"]

channels:
  - {pattern: lobby, history: {}}   # the newest messages are kept for who comes later
