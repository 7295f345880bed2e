"""Tracks the open leases on the leader, and ends them.

`LeaseTable` records which consumer holds each lease, and `SettlementBatcher` proposes acks, nacks and
extensions. `AttemptMonitor` enforces timeouts, and `revocations` decides when revoked leases end.
"""
