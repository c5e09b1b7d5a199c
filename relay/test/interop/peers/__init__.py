"""Third-party client programs that the interop tests run."""
