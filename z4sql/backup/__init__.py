"""The backup file format, and offline restore and recovery.

`BackupInfo` describes a backup file. The ``restore`` module implements ``z4 restore`` and ``z4 recover``,
which work on the directories of a stopped peer.

It may import `z4sql.cluster`, `z4sql.tasks` and the packages below them.
"""
