"""A Jepsen-style harness for raftcore.kv: server processes, recording clients and a fault injector."""
