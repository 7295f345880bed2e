"""Builds the commands of the Raft log on the leader, which alone may read the clock or choose randomly."""
