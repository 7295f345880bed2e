# How many peers: 3 outlive the loss of one, 5 of two. Before a scale-down remove the last one: z4t -id z4-4 remove-peer
# Before a later scale-up delete what it left (kubectl delete pvc data-z4-4): a peer that was removed does not join again.
replicas: 3

image:
  repository: z4
  # The chart's appVersion, unless one is named.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Name of a Secret with access.toml, tls.crt, tls.key and ca.crt, and the token of an administrator in admin-token
# for the backups. docs/how-to/deploy-as-a-service.md has the commands that make it.
# access.toml must contain a peer_token. With a secret, MySQL clients must use TLS unless they connect from loopback.
secret: ""

# Require clients of the service port to present a certificate from a separate CA. The secret must then also contain
# client-ca.crt, and client.crt and client.key for the backups (`z4 certs --client DIR` creates all three).
clientCertificates: false

# Instead of a secret, for trying out: whoever reaches the ports may do everything.
insecure: false

# Of each peer. A snapshot for another peer takes the room of the state once more.
storage:
  size: 20Gi
  class: ""

# SQL takes up to about 1 GB beside what queries sort and group.
resources:
  requests: {cpu: "1", memory: 2Gi}
  limits: {memory: 4Gi}

# All of them are in docs/reference/settings.md: Z4_DEBUG_LOGGING_ENABLED: "true"
settings: {}

# The whole state as a file for each day of the week. No schedule: no backups.
backup:
  schedule: "0 3 * * *"
  storage:
    size: 20Gi
    class: ""

# Name of a backup to put into the volume of the first peer, while no peer runs. Not for an installation: only to render
# templates/restore.yaml, as docs/how-to/deploy-as-a-service.md has it.
restore: ""

# For clusters with the Prometheus operator.
prometheus:
  # Has the peers' metrics read. With a secret that opens port 2112, which asks for no token, to the cluster's network.
  monitor: false
  # The rules of alerts.yaml.
  alerts: false

nodeSelector: {}
tolerations: []
