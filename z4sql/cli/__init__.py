"""The command-line programs: ``z4`` runs servers and services, and ``z4t`` manages a running cluster.

The modules `z4` and `z4t` are the entry points. `base` provides `Parser`, `CommandError`, connections and
output formatting. `tasks`, `cluster`, `dev` and `users` implement the commands. Each module of ``z4t``
commands registers them in its ``add`` function.

This is the top layer, so it may import the client, the server and the packages below them, and no other
package imports it. Commands import gRPC, the client and the server only when they run, which keeps ``--help``
fast.
"""

import z4sql.grpc_defaults  # noqa: F401
