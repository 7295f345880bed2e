"""Commands that inspect and administer a cluster: members, shards, keys and backups.

Of the other `z4sql.cli` subpackages, this package may import only `z4sql.cli.base`.
"""
