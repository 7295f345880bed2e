"""The state transitions, which every replica applies identically.

`dispatch` passes each command to a function that takes the `state.Tables` and the command, and returns the
encoded result. A task passes through `creation`, `leasing`, `settlement` and `retirement`. A command carries
the values that it expects, such as a due time, a lease token or an etag, and has no effect if they differ.

To reject a whole command, a transition raises `QuotaExceeded` or `TaskHeld` before it changes anything.
"""
