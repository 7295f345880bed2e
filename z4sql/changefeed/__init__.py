"""The change feed from a peer to its SQL process, and the journal of the changes during a pause."""
