"""Forwards procedure calls to external HTTP and gRPC services.

::

    call ─▶ provider ─▶ balancer: picks an instance ─▶ http_client or grpc_client ─▶ the service
                           ▲ the registry and health checks
"""
