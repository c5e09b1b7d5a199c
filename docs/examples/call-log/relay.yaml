# In this directory: relay run, then relay call home.add '{"a": 2, "b": 3}' --codec json

handlers:
  plugins: ["call_log:CallLog"]
log:
  levels: {calls: info}
