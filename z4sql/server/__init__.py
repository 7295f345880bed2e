"""The peer process: settings, wiring, startup and shutdown.

`main.run` is the entry point. `Settings` holds the configuration, `Security` loads users and certificates,
`wiring` creates the other components, and `Peer` starts and stops them.

This package may import every other package except `z4sql.testing` and `z4sql.cli`.
"""

import z4sql.grpc_defaults  # noqa: F401
