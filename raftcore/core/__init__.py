"""The Raft algorithm for one replica, as a pure state machine.

`RaftCore` receives messages, proposals and the current time, and returns a `Ready` that lists what to write,
send and apply. `RaftState` holds the data that all roles share, and `election`, `follower` and `leader`
implement the roles in the order of the Raft thesis. Start with the docstring of `raftcore.core.raft`.

This package has no clock, I/O or source of randomness, so the simulator can run it deterministically. It
imports no other package of this project.
"""
