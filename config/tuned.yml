# One member for steady work: other machines may connect, history is compacted, limits are chosen and not inherited.
# Start it with: actd --config-file=config/tuned.yml
#
# Replace 192.0.2.10 (an address kept for examples) by the address of your machine.

name: node-1
data-dir: /var/lib/actd

# A disk of its own for the log keeps the time of a write down: every write waits for this disk and for nothing else.
wal-dir: /var/lib/actd-wal

# Everything on the client address, and metrics where only this machine reaches them.
listen-client-urls: http://192.0.2.10:2379,http://localhost:2379
advertise-client-urls: http://192.0.2.10:2379
listen-metrics-urls: http://localhost:2381

listen-peer-urls: http://192.0.2.10:2380
initial-advertise-peer-urls: http://192.0.2.10:2380
initial-cluster: node-1=http://192.0.2.10:2380
initial-cluster-state: new
initial-cluster-token: node-1

# Milliseconds. The election timeout is at least five heartbeats; values above the round trip between members are enough.
# Without these two, the members measure their delays, and replace a silent leader after 400 to 1000 ms.
# heartbeat-interval: 100
# election-timeout: 1000

# 4 GiB. A store that reaches its quota refuses writes until space is freed, so leave room to react.
quota-backend-bytes: 4294967296

# Keep one hour of history. A string: without quotes YAML would read a plain number as something else.
auto-compaction-mode: periodic
auto-compaction-retention: "1h"

# A snapshot every so many entries lets older log files go; slow followers catch up from the entries kept behind it.
snapshot-count: 10000
snapshot-catchup-entries: 5000

# Limits against one client hurting all others.
max-request-bytes: 1572864
max-txn-ops: 128
max-concurrent-streams: 10000

# Nanoseconds: ping a connection after ten minutes of silence, wait twenty seconds for the answer.
grpc-keepalive-interval: 600000000000
grpc-keepalive-timeout: 20000000000

# A line for each request that takes longer than half a second.
warning-unary-request-duration: 500000000

# Latencies of each method on /metrics.
metrics: extensive

log-level: info
log-format: json
log-outputs: [stderr]

# Limits of single parts. Change them here and send SIGHUP: they take effect without a restart. They are for this member only, and values that are set with `actdctl limit` override them. See manual/limits.md.
gates:
  proposals: {slots: 4000, bytes: 8MiB} # writes in progress, and their work
actors:
  snapshotter: {bytes_per_second: 100MB} # leaves a part of a 1 Gbit/s link to other traffic

# What single users, certificates or addresses may send, and how much data prefixes may have.
owners:
  backup-job: {weight: 50, requests_per_second: 200} # the usual weight is 100
prefixes:
  /events/: {bytes: 1GiB}
