"""General-purpose helpers: timers, clocks, rate limits, log throttling and HTTP requests."""
