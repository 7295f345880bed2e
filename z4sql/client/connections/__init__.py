"""The connection to a cluster: discovery of its peers, retries and batching, on top of the transports."""
