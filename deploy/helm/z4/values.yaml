# docs/how-to/deploy-on-kubernetes.md has the procedures that these comments refer to.

# Number of peers. Three peers tolerate one failure, and five tolerate two. Run `z4-admin shrink` before you decrease it.
replicas: 3

image:
  repository: z4
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Name of a Secret that contains access.toml, tls.crt, tls.key, ca.crt, and admin-token (an administrator's token,
# used for backups).
# access.toml must contain a peer_token, which `z4 user add` generates for a new file.
# With a secret, MySQL clients must use TLS unless they connect from loopback.
secret: ""

# Let cert-manager issue and renew the peers' certificate. The secret then needs no tls.crt, tls.key or ca.crt.
certManager:
  # For example, {name: company-ca, kind: ClusterIssuer}. The issuer must provide ca.crt, as a CA issuer does.
  issuerRef: {}
  # Names in addition to those of the services, such as that of an external load balancer.
  dnsNames: []

# Require clients of the service port to present a certificate from a separate CA. The secret must then also contain
# client-ca.crt, and client.crt and client.key for the backups (`z4 certs --client DIR` creates all three).
clientCertificates: false

# Run without a secret, for evaluation only. Every client that can reach the ports has full access.
insecure: false

# Volume of each peer. A snapshot temporarily needs as much free space as the state occupies.
# Run `z4-admin resize` before you increase the size.
storage:
  size: 20Gi
  class: ""

# A peer sizes its caches for half of the memory limit, up to 1.6 GB. For a light load, set both the request and the
# limit to 1G.
# To choose the sizes yourself, add Z4_MEMORY_BUDGET and Z4_SQL_QUERY_MEMORY to `settings`. See docs/how-to/size-a-peer.md.
resources:
  requests: {cpu: "1", memory: 2Gi}
  limits: {memory: 4Gi}

# Additional environment variables, such as Z4_DEBUG_LOGGING_ENABLED: "true". See docs/reference/settings.md.
settings: {}

# The archive that `z4 archive` writes. If a location is set, the peers serve it as the SQL table archived_tasks and
# the console searches it. See docs/how-to/archive-tasks.md.
archive:
  # A URL such as s3://company/tasks, or a directory below /var/archive if existingClaim is set.
  location: ""
  # Name of a Secret whose keys become environment variables, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  credentialsSecret: ""
  # Name of a PersistentVolumeClaim that every peer mounts read-only at /var/archive.
  existingClaim: ""

# Full backups: one at the installation, and then on a schedule. An empty schedule disables them and their alert.
backup:
  schedule: "0 3 * * *"
  # Number of backups to retain. The volume needs space for one more.
  keep: 7
  # Age of the newest verified backup at which Z4BackupTooOld fires. Adjust it if you change the schedule.
  maxAgeHours: 26
  storage:
    size: 20Gi
    class: ""
  # Name of a PersistentVolumeClaim to use instead of creating one. Do not share it with another cluster.
  existingClaim: ""

# The jobs that take, verify and restore backups and that recover a cluster. To verify a backup, a job unpacks it into
# the node's ephemeral storage.
jobs:
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 2Gi}
  podAnnotations: {}

# For clusters with the Prometheus operator.
prometheus:
  # Create a PodMonitor. With a secret, this exposes port 2112, which needs no token, to the cluster network.
  monitor: false
  # Create a PrometheusRule from alerts.yaml, for the Prometheus job NAMESPACE/NAME that the PodMonitor defines.
  alerts: false
  # Labels by which your Prometheus selects both resources, such as {release: kube-prometheus-stack}.
  labels: {}

networkPolicy:
  # Accept connections to the peer port only from this release's peers. The other ports remain open.
  enabled: false
  # Further sources, such as [{ipBlock: {cidr: 10.8.0.0/24}}] for a standby in another region.
  extraPeers: []

# Annotations of the clients' service and of the peers' pods.
service:
  annotations: {}
podAnnotations: {}

# Constraints without a labelSelector select this release's peers. Use DoNotSchedule to enforce the spread.
topologySpreadConstraints:
  - {maxSkew: 1, topologyKey: topology.kubernetes.io/zone, whenUnsatisfiable: ScheduleAnyway}
# Unless you set podAntiAffinity, the peers prefer separate nodes. The jobs use only nodeAffinity.
affinity: {}

# The remaining values apply to both the peers and the jobs.
podLabels: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""

# z4 needs no permissions in Kubernetes. A service account is useful for a cloud identity that can read the archive.
serviceAccount:
  create: false
  # Defaults to the name of the StatefulSet if the chart creates the account.
  name: ""
  annotations: {}

# User and group of the containers and their volumes. Set it to "" if the platform assigns them, as OpenShift does.
userId: 6355
