# All settings of the chart, with their defaults. They have the names that they have in the chart bitnami/etcd. A setting that
# is not listed here is refused.

# Number of members: 1, 3 or 5. New members catch up before they vote, and members beyond this number leave the cluster. It can
# shrink only while the pods that stay are ready. With 0, all pods stop and keep their data: return to the same number as before.
replicaCount: 3

image:
  # Host name of the registry to which you have pushed the image. With localhost, the nodes must have loaded its file.
  registry: localhost
  # Name of the image.
  repository: etcd
  # Empty: the release to which the chart belongs.
  tag: ""
  # Always, IfNotPresent or Never.
  pullPolicy: IfNotPresent
  # Names of secrets with the credentials of the registry.
  pullSecrets: []

# Passwords and certificates. Tools that do not install the chart, but only render it, such as Argo CD, would change generated
# secrets each time. With these tools, set the existing secrets or certManager.
auth:
  rbac:
    # Clients log in. New clusters get the user root before they serve clients.
    create: true
    # Password of root in a new cluster. Empty: a random one, which is kept in a secret. Ignored once that secret exists.
    rootPassword: ""
    # Name of an existing secret with the password.
    existingSecret: ""
    # The key of the password in that secret.
    existingSecretPasswordKey: etcd-root-password

  # TLS for clients.
  client:
    # Clients connect with https.
    secureTransport: true
    # Name of an existing secret with a certificate for the names in NOTES.txt. Empty: the chart makes a CA and a
    # certificate, and keeps them on upgrades. A new certificate in the secret is used without a restart.
    existingSecret: ""
    # Clients need a certificate, too. The user is then its common name, unless the client logs in. This requires
    # existingSecret or certManager, because the chart makes no certificates for clients.
    enableAuthentication: false
    # The keys in that secret. The defaults are those of cert-manager and of `kubectl create secret tls`.
    certFilename: tls.crt
    certKeyFilename: tls.key
    caFilename: ca.crt

  # TLS between members, which check each other's certificates. This cannot change while the cluster exists. Without it, new
  # members log in as root to join, so the secret must have the current password.
  peer:
    secureTransport: true
    existingSecret: ""
    certFilename: tls.crt
    certKeyFilename: tls.key
    caFilename: ca.crt

  certManager:
    # cert-manager makes and renews the certificates instead of the chart. Its issuer must have a CA of its own, as
    # an issuer of the type CA has.
    enabled: false
    # The issuer, for example {kind: ClusterIssuer, name: internal}.
    issuerRef: {}

persistence:
  # Keep data in volumes. If false, a pod that ends loses its data, and its member joins again as a new one.
  enabled: true
  # Empty: the default class. Syncs of this storage decide how fast writes are.
  storageClass: ""
  # Size of each member's volume. Kubernetes does not change it in an upgrade: change the claims themselves.
  size: 8Gi

# CPU and memory, as in a pod. Without a memory limit, the server adapts to the memory of its node.
# The request then covers a full cache of 256 MiB, and a million keys.
resources:
  requests:
    cpu: 250m
    memory: 768Mi

# More settings of the server, as a list of environment variables. Each flag --some-name is ETCD_SOME_NAME. Example:
#   - name: ETCD_AUTO_COMPACTION_RETENTION
#     value: 1h
extraEnvVars: []

# The content of --limits-file: limits of actors, gates, owners and prefixes. A change restarts the pods one after another.
# Values that are set with `actdctl limit` need no restart, and override these. Example:
#   gates:
#     proposals: {slots: 2000}
#   prefixes:
#     /events/: {bytes: 1GiB}
limits: {}

# If all volumes are empty and ETCD_BACKUP_URL has a backup, the pods wait for a restore. To begin without this
# data, name the series of the backup that their log shows.
abandonedBackup: ""

# Where pods run. soft: preferably on different nodes. hard: only on different nodes. Zones are always soft.
podAntiAffinityPreset: soft
# Replaces the preset.
affinity: {}
# Replaces the rule for zones.
topologySpreadConstraints: []
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}

# The user of all pods. Null removes a line, for platforms that choose users themselves.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 1001
  runAsGroup: 1001
  fsGroup: 1001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

# Time for a pod to stop. A member that leaves the cluster needs it to hand over and finish requests.
terminationGracePeriodSeconds: 120

pdb:
  # Kubernetes may stop only one member at a time for maintenance, such as draining a node.
  create: true
  maxUnavailable: 1

# The service for clients. Each member also has a name of its own.
service:
  # ClusterIP, NodePort or LoadBalancer.
  type: ClusterIP
  annotations: {}
  ports:
    client: 2379

serviceAccount:
  # Pods read the size of their StatefulSet with this account, to find the other members, and to see which members must
  # leave the cluster. An account that is not created here gets the same permission.
  create: true
  # Empty: the name of the release.
  name: ""
  annotations: {}

# For the Prometheus operator and Grafana.
metrics:
  serviceMonitor:
    # Let Prometheus scrape all members.
    enabled: false
    # Labels by which Prometheus finds this object.
    labels: {}
    interval: 15s
  prometheusRule:
    # Create the recording rules and alerts. One release is enough for all clusters.
    enabled: false
    labels: {}
    # Address at which your team reads the files of actd's repository. Each alert then links its entry in the runbook there.
    repositoryUrl: ""
  dashboards:
    # Create ConfigMaps with the dashboards, for Grafana's sidecar. One release is enough for all clusters.
    enabled: false
    labels:
      grafana_dashboard: "1"

# The domain of the Kubernetes cluster.
clusterDomain: cluster.local
# Replaces the chart's name in the names of all objects.
nameOverride: ""
# Replaces the names of all objects. With the name of a release of bitnami/etcd that was uninstalled, members continue with
# its volumes. Then auth.client.secureTransport and auth.peer.secureTransport must be as they were.
fullnameOverride: ""
