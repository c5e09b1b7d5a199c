# In this directory: relay run, then open http://127.0.0.1:8080/ and run python bots.py
listeners:
  - name: web
    address: tcp:8080:interface=127.0.0.1
    protocols: [http, websocket]
    http: {files: ./public}
  - name: stream
    address: tcp:8000:interface=127.0.0.1
rooms:
  classes: ["arena:Arena"]
