"""Reserves addresses for the servers that tests and benchmarks start."""

from __future__ import annotations

from z4sql.testing.ports import free_ports


def free_address() -> str:
    """Return the address of a newly reserved port, as ``127.0.0.1:PORT``."""
    (port,) = free_ports(1)
    return f"127.0.0.1:{port}"
