# A relay node: relay run --config=relay.yaml
# Validate this file with "relay config check relay.yaml". See all settings with "relay config show relay.yaml".

data: ./relay-data                 # the data directory

listeners:                          # local only; for remote clients use tcp:8000 with tls
  - name: web                       # the demo app, HTTP and WebSocket
    address: tcp:8080:interface=127.0.0.1
    protocols: [http, websocket, wamp]    # wamp is for Autobahn; add mqtt or centrifuge for their clients
    # Pages from other origins, such as your front end's development server, must be listed:
    # websocket: {origins: ["http://localhost:5173"]}
  - name: stream                    # TCP clients
    address: tcp:8000:interface=127.0.0.1
    protocols: [relay, wamp]        # add mqtt for MQTT clients, which send their token as the password

auth:                               # every client needs a token: relay token create ann
  order: [jwt]
  jwt:
    - name: own
      algorithms: [HS256]
      secret: rEdCrgtBYm_tW9lb21KgALgwgG000iY9xgSd_1kk_X8
      permissions:                  # for tokens that specify none
        publish: [lobby, "room.**", "user.{user}.**"]
        subscribe: [lobby, "room.**", "user.{user}.**"]
        presence: [lobby, "room.**"]
        push: ["**"]
        enqueue: []                 # queues that users may add jobs to; the HTTP API's keys may use all
        call: ["**"]
        register: ["hello.{user}"]

api:
  keys:                             # hashes of HTTP API keys; create another with: relay key api NAME
    - name: backend                 # may only publish, push, enqueue, call and log users out
      role: publish
      hash: sha256$bd99ae2e01476789f51ebf84e97b5b783d66707faab545c1abbb9ffb05debe11
      may_log_out: true
    - name: operator                # may do everything, also in the console
      role: admin
      hash: sha256$0bfd2f0e0a01df5518f7f48ed09d4b2685c5914b75152e5b67ac1fabc8c811b2
      session_listeners: [stream]   # where the relay command may use it as --token

channels:
  - {pattern: lobby, history: {}}   # keep recent messages for later subscribers
