"""The peer process: settings, wiring, startup and shutdown.

`main.run` is the entry point. `Settings` holds the configuration, `Security` loads users and certificates,
`wiring` creates the other components, and `Peer` starts and stops them. The subpackages are layers. From the
bottom up they are `diagnostics`, `delivery`, `rpc`, `cluster`, `backup`, `services` and `web`.

Neither this package nor those that it uses may import `z4sql.client`, `z4sql.app` or `z4sql.contrib`.
"""

import z4sql.grpc_defaults  # noqa: F401
