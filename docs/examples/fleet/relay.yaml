# The passwords are in README.md, and the API key in blink.py. Replace them before other machines can reach this node.

listeners:
  - name: web
    address: tcp:8080:interface=127.0.0.1
    protocols: [http, websocket, wamp]
    http:
      files: ./web
      directories: [{path: /registry, directory: ./registry}]    # stands in for your own HTTP service
  - name: stream
    address: tcp:8000:interface=127.0.0.1
    protocols: [mqtt, relay]
    mqtt: {device_procedures: ["fleet.*.blink"]}

auth:
  order: [static, jwt]
  static:
    - name: ann
      password_scrypt: "scrypt$32768$8$3$/6vVCYTukrbemseOaKwidg==$OfJXyYn2zKKCPhsbMInmXtlA+aJkttJgcFyrymuCy/I="
      permissions:
        subscribe: ["fleet.*.telemetry", fleet.summary]
        call: [fleet.commands.send]
    - name: pump-1
      password_scrypt: "sha256$69e12edce4a0d00b1f671f4c3e46e996c4891ad8a387f36d773fc1484550122a"
      permissions: &device
        publish: ["fleet.{user}.telemetry"]
        subscribe: ["fleet.{user}.commands"]
        register: ["fleet.{user}.blink"]
    - name: pump-2
      password_scrypt: "sha256$8f6966caab6c3f1e3e99a8f55ee2cda9d858b9e5cfd74a9cb1afc12b79e8a3c9"
      permissions: *device

api:
  keys:
    - name: backend
      role: publish
      names: ["fleet.*.blink"]
      hash: sha256$02438d537ecd8a996830eb16b2e921a434f89b47df2344ed35ed2f09a3aa1360

channels:
  - pattern: "fleet.*.telemetry"
    retained: true
    history: {kind: durable, messages_max: 1000, age_s_max: 1d}
  - {pattern: "fleet.*.commands", retained: true}
  - {pattern: fleet.summary, retained: true}

queues:
  - {pattern: commands, backoff_s_max: 10}

handlers:
  plugins: ["fleet:Fleet"]

plugin_settings:
  fleet:
    registry_url: http://127.0.0.1:8080/registry
