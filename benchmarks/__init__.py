"""Benchmarks. They start processes while gRPC is running, so they disable its fork handlers."""

import z4sql.grpc_defaults  # noqa: F401
