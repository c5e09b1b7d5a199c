# A relay node: relay run --config=relay.yaml
# Validate this file with "relay config check relay.yaml". See all settings with "relay config show relay.yaml".

data: ./relay-data                 # the data directory

listeners:                          # local only; for remote clients use tcp:8000 with tls
  - name: web                       # the demo app, HTTP and WebSocket
    address: tcp:8080:interface=127.0.0.1
    protocols: [http, websocket]
    # Pages from other origins, such as your front end's development server, must be listed:
    # websocket: {origins: ["http://localhost:5173"]}
  - name: stream                    # TCP clients
    address: tcp:8000:interface=127.0.0.1
    protocols: [relay]

auth:                               # every client needs a token: relay token create ann
  order: [jwt]
  jwt:
    - name: own
      algorithms: [HS256]
      secret: q52tTsq_n5SpK5PKxACmUfdi1wgHi3JkyNJjI1UfVIk
      permissions:                  # for tokens that specify none
        publish: [lobby, "room.**", "user.{user}.**"]
        subscribe: [lobby, "room.**", "user.{user}.**"]
        presence: [lobby, "room.**"]
        push: ["**"]
        call: ["**"]
        register: ["hello.{user}"]

api:
  keys:                             # hashes of HTTP API keys; create another with: relay key api NAME
    - name: backend                 # may only publish, push, enqueue and call
      role: publish
      hash: sha256$110f7d2be47eda5516238f52f409627cf16421b69c1ce9789df97ad108510961
    - name: operator                # may do everything, also in the console
      role: admin
      hash: sha256$ae236d395b63625012b38d59daa24bc9f6cca7b67457772f4fbfbdbcae978b3d
      session_listeners: [stream]   # where the relay command may use it as --token

channels:
  - {pattern: lobby, history: {}}   # keep recent messages for later subscribers
