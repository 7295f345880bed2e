"""The replicated state of task leases, apart from the lease fields of each task's record.

`grants` finds an open lease by its token, and `revoked` holds the leases that outlive their tasks' attempts.
"""
