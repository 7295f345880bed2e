"""Commands that inspect and administer a cluster: members, shards, keys and backups.

It may import `z4sql.cli.base`.
"""
