"""The peer process: settings, wiring, startup and shutdown.

`Settings` holds the configuration, `Security` loads users and certificates, and `Peer` creates every other
component and runs it.

It may import every package except `z4sql.testing` and `z4sql.cli`.
"""
