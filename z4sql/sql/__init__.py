"""The SQL process, which serves a replica of its peer's tasks through `z4sql.mysql`.

The subpackages are layers. From the bottom up they are `catalog`, `planner`, `scan`, `executor` and
`engines`. `process` connects them to the MySQL front end, `accounts` checks logins, and `json_queries` serves
the queries that the peer receives over HTTP. `supervisor` and `port` run in the peer, and import no layer.
"""
