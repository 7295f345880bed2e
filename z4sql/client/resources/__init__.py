"""The parts of the client that manage keys, namespaces, quotas and schedules."""
