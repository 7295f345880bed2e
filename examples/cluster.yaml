# A local cluster for development. Start it with: z4 up examples/cluster.yaml
# Press Ctrl-C to stop it. Only `peers` is required.

# data: cluster-data       # The data directory. Without it, all data is deleted on exit.

settings:                  # The `z4 server` settings of all peers. See docs/reference/settings.md
  cluster_name: development
  fault_injection: true    # Enables `z4t fault`.

peers:                     # The peers by name. Each peer can override settings.
  peer1:
    service_port: 6355
    peer_port: 6356
    sql_port: 3306
    metrics_port: 2112
  peer2:                   # Ports are assigned automatically: 6455, 6456, 3307 and 2113.
  peer3:
  analyst:
    tags: [reader]         # A read replica for queries. It never votes and never delays writes.
