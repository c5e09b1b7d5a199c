"""The part of the model that draws whole sites: listeners, realms, roles, login cookies and HTTP bridges.

The rules import nothing from the server. Change them only together with the manual.

| Module | Job |
|---|---|
| ``world`` | The names, secrets and procedures that exist, and what a client can present |
| ``gates``, ``logins``, ``model`` | The manual's rules for connections, logins and requests |
| ``strategies``, ``crossbar`` | Hand-written and imported configurations, and the grants in them |
| ``attempts`` | Logins and HTTP requests that suit a configuration, or narrowly miss it |
| ``edits`` | The changes that a reload makes |
| ``application``, ``clients``, ``nodes``, ``plugin`` | The real counterparts |
| ``leaks`` | The search for secrets in outputs |
| ``comparison``, ``machine`` | How each answer is compared with the model, and the steps |
| ``catalog``, ``operators`` | The rules for admin operations and built-in procedures, and those who run them |
| ``operator_clients``, ``operations`` | Their real counterparts, and the steps that run the whole catalog |
"""
