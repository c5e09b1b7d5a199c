"""The KCP transport."""
