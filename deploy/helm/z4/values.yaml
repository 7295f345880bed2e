# Number of peers. Three peers tolerate one failure, and five tolerate two. Before you scale down, remove the last
# peer: `z4t -id z4-4 remove-peer`. Before you scale up again, delete its volume (`kubectl delete pvc data-z4-4`),
# because a removed peer cannot rejoin with its old data.
replicas: 3

image:
  repository: z4
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Name of a Secret that contains access.toml, tls.crt, tls.key, ca.crt, and admin-token (an administrator's token,
# used for backups). See docs/how-to/deploy-as-a-service.md for the commands that create it.
# access.toml must contain a peer_token. With a secret, MySQL clients must use TLS unless they connect from loopback.
secret: ""

# Require clients of the service port to present a certificate from a separate CA. The secret must then also contain
# client-ca.crt, and client.crt and client.key for the backups (`z4 certs --client DIR` creates all three).
clientCertificates: false

# Run without a secret, for evaluation only. Every client that can reach the ports has full access.
insecure: false

# Volume of each peer. A snapshot temporarily needs as much free space as the state occupies.
storage:
  size: 20Gi
  class: ""

# A peer sizes its caches for half of the memory limit, up to 1.6 GB. A limit of 700M is enough for a light load. To
# choose the sizes yourself, add Z4_MEMORY_BUDGET and Z4_SQL_QUERY_MEMORY to `settings`. See docs/how-to/size-a-peer.md.
resources:
  requests: {cpu: "1", memory: 2Gi}
  limits: {memory: 4Gi}

# Additional environment variables, such as Z4_DEBUG_LOGGING_ENABLED: "true". See docs/reference/settings.md.
settings: {}

# The archive that `z4 archive` writes. If a location is set, the peers serve it as the SQL table archived_tasks and
# the console searches it. See docs/how-to/search-archived-tasks.md.
archive:
  # A URL such as s3://company/tasks, or a directory below /var/archive if existingClaim is set.
  location: ""
  # Name of a Secret whose keys become environment variables, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  credentialsSecret: ""
  # Name of a PersistentVolumeClaim that every peer mounts read-only at /var/archive.
  existingClaim: ""

# Full backups, with one file for each day of the week. An empty schedule disables them.
backup:
  schedule: "0 3 * * *"
  storage:
    size: 20Gi
    class: ""

# File name of a backup to restore into the first peer's volume while all peers are stopped. Set it only to render
# templates/restore.yaml, never for an installation. See docs/how-to/deploy-as-a-service.md.
restore: ""

# For clusters with the Prometheus operator.
prometheus:
  # Create a PodMonitor. With a secret, this exposes port 2112, which needs no token, to the cluster network.
  monitor: false
  # Create a PrometheusRule from alerts.yaml.
  alerts: false

nodeSelector: {}
tolerations: []
