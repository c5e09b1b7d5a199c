"""Finds the settings that are meant to control access, but cannot take effect.

Each finding names the setting, the consequence and the remedy. It is an error if the guard certainly cannot work, and
so leaves open what it should protect (``FailsOpen``). It is a warning if it is a guess, or if clients are only refused.

    report          runs the checks below
    sections        walks the sections of a configuration
    authenticators  credentials that no login reaches
    roles           roles that nobody has
    patterns        patterns that do not match what they appear to
    rules           hooks, rules and exceptions that never apply
    listeners       networks, origins, certificates and API keys
"""
