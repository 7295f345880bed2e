"""The change feed from a peer to its SQL process."""
