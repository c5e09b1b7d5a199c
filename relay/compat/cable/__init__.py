"""Cable's HTTP and gRPC APIs."""
