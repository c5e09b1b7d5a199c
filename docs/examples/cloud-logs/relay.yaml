# In this directory: start forward_logs.py, then relay run

log:
  otlp:
    url: http://127.0.0.1:4318/v1/logs
    timeout_s: 60     # The SDKs try ten times before they report a failure.
