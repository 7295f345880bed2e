# A cluster on this machine, to develop against:  z4 up examples/cluster.yaml
# Ctrl-C ends it. Only `peers` has to be there, with a name for each.

# data: cluster-data       # where the peers keep what they have; without it nothing is kept

settings:                  # of every peer: the settings of `z4 server`, see docs/reference/settings.md
  cluster_name: development
  fault_injection: true    # `z4t fault` may inject faults

peers:                     # by name; each may have settings of its own
  peer1:
    service_port: 6355
    peer_port: 6356
    sql_port: 3306
    metrics_port: 2112
  peer2:                   # its ports are 6455, 6456, 3307 and 2113, and so on
  peer3:
  analyst:
    tags: [reader]         # a copy to query at ease: it never votes, and holds nobody up
