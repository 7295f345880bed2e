"""Benchmarks that compare z4 with other systems on the same machine, in the same run.

Each ``make bench*`` target runs one module of this package. The benchmarks start processes while gRPC is
running, so importing the package disables gRPC's fork handlers.
"""

import z4sql.grpc_defaults  # noqa: F401
