"""Services outside relay as providers of procedures.

    call ─▶ ``provider`` ─▶ ``instances``: which one ─▶ ``http_calls`` or ``grpc_calls`` ─▶ the service
                                ▲ the registry, and checks of health
"""
