"""Adapters that run other frameworks' tasks on z4.

Each subpackage imports only its framework, `z4sql.client` and `z4sql.proto`, and is part of ``z4sql-client``.
"""
