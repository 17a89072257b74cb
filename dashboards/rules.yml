# Recording rules and alerts for a cluster that Prometheus scrapes as one job. The alerts whose names begin with `etcd` have
# the names of etcd's own, so that silences and routes stay valid. Each description says what to do.
groups:
  - name: actd-recording
    rules:
      - record: job_method:grpc_server_handled:rate5m
        expr: sum by (job, grpc_method) (rate(grpc_server_handled_total[5m]))
      - record: instance:etcd_disk_wal_fsync_duration_seconds:p99_5m
        expr: histogram_quantile(0.99, sum by (le, job, instance) (rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])))
      - record: instance_actor:actd_actor_busy:ratio_rate5m
        expr: max without (thread) (rate(actd_actor_busy_seconds_total[5m]))
      - record: instance_actor:actd_actor_mailbox:usage
        expr: actd_actor_mailbox_messages / actd_actor_mailbox_capacity_messages

  - name: etcd
    rules:
      # Calls that a budget has refused do not count: an operator has asked for that. actdBudgetReached reports them.
      - alert: etcdHighNumberOfFailedGRPCRequests
        expr: >
          (
            sum by (job, instance, grpc_method) (rate(grpc_server_handled_total{grpc_code=~"Unknown|FailedPrecondition|ResourceExhausted|Internal|Unavailable|DataLoss|DeadlineExceeded"}[5m]))
            - (sum by (job, instance, grpc_method) (rate(actd_budget_refusals_total[5m])) or 0 * sum by (job, instance, grpc_method) (rate(grpc_server_handled_total[5m])))
          )
          / sum by (job, instance, grpc_method) (rate(grpc_server_handled_total[5m])) > 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#etcdhighnumberoffailedgrpcrequests
          summary: "{{ $value | humanizePercentage }} of the {{ $labels.grpc_method }} calls to {{ $labels.instance }} fail"
          description: The code of the errors is in grpc_server_handled_total. The server's log has the reason.
      # It does not fire while waits for a rate limit explain at least half of the slow calls.
      - alert: etcdGRPCRequestsSlow
        expr: >
          histogram_quantile(0.99, sum by (le, job, instance, grpc_method) (rate(grpc_server_handling_seconds_bucket{grpc_type="unary",grpc_method!~"Defragment|Hash|HashKV"}[5m]))) > 0.15
          unless on (job, instance) 2 * sum by (job, instance) (rate(actd_budget_delays_total[5m]))
            >= sum by (job, instance) (rate(grpc_server_handling_seconds_bucket{grpc_type="unary",le="+Inf"}[5m]))
            - sum by (job, instance) (rate(grpc_server_handling_seconds_bucket{grpc_type="unary",le="0.1"}[5m]))
        for: 10m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#etcdgrpcrequestsslow
          summary: "1 % of the {{ $labels.grpc_method }} calls to {{ $labels.instance }} take longer than {{ $value | humanizeDuration }}"
          description: Run `actdctl doctor`. Needs --metrics=extensive.
      - alert: etcdMemberCommunicationSlow
        expr: histogram_quantile(0.99, sum by (le, job, instance, To) (rate(etcd_network_peer_round_trip_time_seconds_bucket[5m]))) > 0.15
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#etcdmembercommunicationslow
          summary: "{{ $labels.instance }} needs {{ $value | humanizeDuration }} to member {{ $labels.To }} and back"
          description: Check the network between the two machines. Members should be within a few milliseconds of each other.
      - alert: etcdHighNumberOfFailedProposals
        expr: rate(etcd_server_proposals_failed_total[15m]) > 5
        for: 15m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#etcdhighnumberoffailedproposals
          summary: "{{ $value | printf \"%.0f\" }} proposals a second fail on {{ $labels.instance }}"
          description: The cluster often has no leader, or it is overloaded. Look for changes of the leader first.
      - alert: etcdHighCommitDurations
        expr: histogram_quantile(0.99, sum by (le, job, instance) (rate(etcd_disk_backend_commit_duration_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#etcdhighcommitdurations
          summary: "Commits to the store of {{ $labels.instance }} take {{ $value | humanizeDuration }}"
          description: The disk is too slow for the amount of data that is written. Use a faster one, or write less.
      - alert: etcdExcessiveDatabaseGrowth
        expr: predict_linear(etcd_mvcc_db_total_size_in_bytes[4h], 14400) > (etcd_server_quota_backend_bytes > 0)
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#etcdexcessivedatabasegrowth
          summary: "{{ $labels.instance }} reaches its quota within four hours"
          description: Find out who writes so much (the Grafana dashboard overview shows requests by method), or turn on auto-compaction.
      - alert: etcdDatabaseHighFragmentationRatio
        expr: etcd_mvcc_db_total_size_in_use_in_bytes / etcd_mvcc_db_total_size_in_bytes < 0.5 and etcd_mvcc_db_total_size_in_use_in_bytes > 100e6
        for: 1h
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#etcddatabasehighfragmentationratio
          summary: "Only {{ $value | humanizePercentage }} of the data on {{ $labels.instance }} is in use"
          description: A compaction has not finished its clean-up. If this lasts, look for blocked commits on the Grafana dashboard raft-and-wal.

  - name: actd
    rules:
      # It does not repeat the alert of a member that reports slow work itself.
      - alert: actdMailboxFull
        expr: instance_actor:actd_actor_mailbox:usage > 0.8 unless on (job, instance) actd_problem{problem=~"slow_requests|disk_slow", severity="warning"}
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdmailboxfull
          summary: "The mailbox of {{ $labels.actor }} on {{ $labels.instance }} is {{ $value | humanizePercentage }} full"
          description: This actor cannot keep up. The Grafana dashboard actors shows whether it works or waits.
      - alert: actdDifferentData
        expr: max by (job) (actd_members_with_different_data) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actddifferentdata
          summary: "Members of {{ $labels.job }} have different data at the same revision"
          description: The server log names the members. Compare their hashes with etcdctl endpoint hashkv --cluster, and replace the wrong ones. The majority can be wrong, too.
      - alert: actdLeasesExpireLate
        expr: histogram_quantile(0.99, sum by (le, job, instance) (rate(actd_lease_expiry_delay_seconds_bucket[5m]))) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdleasesexpirelate
          summary: "Leases on {{ $labels.instance }} end {{ $value | humanizeDuration }} after they have expired"
          description: Locks of dead clients are held so much longer. Run `actdctl doctor`.

  # The problems that members find themselves, with the texts of `actdctl doctor`.
  # The rest is generated: cargo update-pages

  - name: problems
    rules:
      - alert: actdClusterSplit
        expr: actd_problem{problem="cluster_split"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actdclustersplit
          summary: "{{ $labels.instance }}: Two clusters with different data have the same ID"
          description: "Clients get different data, depending on which member they use. Each side keeps serving as long as it has a quorum. Decide which side to keep. Stop all members of the other side, move their data directories away, and start them with --initial-cluster-state=auto. See config/manual/disasters.md for details."
      - alert: actdEntriesLost
        expr: actd_problem{problem="entries_lost"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actdentrieslost
          summary: "{{ $labels.instance }}: The cluster has lost committed log entries that a member still has"
          description: "The other members are missing acknowledged writes. This member keeps its data, but serves no writes and no linearizable reads. Back up its data directory. To continue with the other members' data, remove this member and add it again with an empty directory. To continue with this member's data, stop all the others, start it once with --force-new-cluster, and add them back with empty directories."
      - alert: actdTooFewPods
        expr: actd_problem{problem="too_few_pods"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actdtoofewpods
          summary: "{{ $labels.instance }}: The StatefulSet was scaled down too far for a quorum"
          description: "All writes and linearizable reads fail. Scale it back up to this size. When all pods are ready, you can scale it down again."
      - alert: etcdInsufficientMembers
        expr: sum by (job) (up{job=~".*(actd|etcd).*"}) < floor(count by (job) (up{job=~".*(actd|etcd).*"}) / 2) + 1
        for: 3m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#etcdinsufficientmembers
          summary: "{{ $labels.job }}: No quorum"
          description: "All writes and linearizable reads fail. Start the missing members. If they are permanently lost, run `actdctl recover`."
      - alert: etcdNoLeader
        expr: etcd_server_has_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#etcdnoleader
          summary: "{{ $labels.instance }}: There is no leader"
          description: "All writes and linearizable reads through this member fail. Check that the members can reach each other on their peer ports, and that their disks and CPUs are not overloaded."
      - alert: actdDifferentRevisions
        expr: actd_problem{problem="different_revisions"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actddifferentrevisions
          summary: "{{ $labels.instance }}: Members have different revisions after the same log entry"
          description: "Their data differs, so clients get different results from different members. Compare the members' keys; the majority may be the side that is wrong. Save a snapshot from a member with the correct data, and restore it on all members."
      - alert: actdWrongAddress
        expr: actd_problem{problem="wrong_address"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actdwrongaddress
          summary: "{{ $labels.instance }}: Another process answers at the peer URL of a member"
          description: "If one of the two runs on a copy of the other's data directory, acknowledged writes can be lost. If the member has moved, run `actdctl member update` with its new URL. If it is a copy, stop it. Then remove the member, and add it again with an empty data directory."
      - alert: actdCorruptAlarm
        expr: actd_problem{problem="corrupt"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actdcorruptalarm
          summary: "{{ $labels.instance }}: Data differs between members (CORRUPT alarm)"
          description: "All writes to keys and leases fail. Find the corrupt member with `actdctl endpoint hashkv --cluster` and replace it. Then run `actdctl alarm disarm`."
      - alert: actdStoreFull
        expr: actd_problem{problem="store_full"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actdstorefull
          summary: "{{ $labels.instance }}: The store is full (NOSPACE alarm)"
          description: "Puts fail. Reads and deletions work. Run `actdctl du` to see what uses the space. Delete keys and run `actdctl compaction now`, or raise --quota-backend-bytes. Then run `actdctl alarm disarm`."
      - alert: actdSpaceAlarmLeft
        expr: actd_problem{problem="space_alarm_left"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actdspacealarmleft
          summary: "{{ $labels.instance }}: The store has space again, but the NOSPACE alarm is still active"
          description: "Puts fail. Reads and deletions work. Run `actdctl alarm disarm`."
      - alert: actdDiskFull
        expr: actd_problem{problem="disk_full"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actddiskfull
          summary: "{{ $labels.instance }}: The disk is almost full"
          description: "This member refuses writes. As long as the other members have a quorum, it also receives no new data and sends its clients to them. Free space on this disk, or enlarge it. The member then resumes automatically. If its own data fills the disk, delete as many keys as there is room for, run `actdctl compaction now`, and repeat. If other voters have space, this member does not receive these changes. In that case, stop it, empty its data directory, and start it with --initial-cluster-state=auto."
      - alert: actdDisksFull
        expr: actd_problem{problem="disks_full"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actddisksfull
          summary: "{{ $labels.instance }}: Too many members have almost full disks"
          description: "Puts fail on all members. Reads and small deletions work as long as these disks have room for the WAL. Start any missing members, free space on these disks, enlarge them, or delete keys and run `actdctl compaction now`. Writes then resume automatically."
      - alert: actdActorStuck
        expr: actd_actor_doing_seconds{actor!="reader"} > 10
        for: 30s
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actdactorstuck
          summary: "{{ $labels.instance }}: The disk is not responding"
          description: "This member cannot store writes, so the cluster tolerates one fewer failure. If the other members have a quorum, it serves its clients for a while and then sends them to those members. Check the disk and the kernel log. If the other members are healthy, stop this one."
      - alert: actdStoreDamaged
        expr: actd_problem{problem="store_damaged"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actdstoredamaged
          summary: "{{ $labels.instance }}: A store file is damaged"
          description: "Reads of some keys fail on this member. It writes no base backups and leaves the continuous backup to other members. Check the disk. If the other members have a quorum, move the data directory away, and start this member with --initial-cluster-state=auto. Otherwise restore a backup. Without one, `actdctl export --skip-damaged` saves what is left."
      - alert: actdNoRoomForSnapshot
        expr: actd_problem{problem="no_room_for_snapshot"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actdnoroomforsnapshot
          summary: "{{ $labels.instance }}: This member has no room for a snapshot from the leader"
          description: "It cannot catch up, so its responses are stale or time out. The other members are not affected. Free space on its disk, or enlarge it. If its own data fills the disk and all other voters are healthy, stop it, empty its data directory, and start it with --initial-cluster-state=auto."
      - alert: actdWritesPaused
        expr: actd_problem{problem="writes_paused", severity="critical"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actdwritespaused
          summary: "{{ $labels.instance }}: An operator has paused an actor that all writes need"
          description: "Pausing `wal` is like a stalled disk, which the other members can compensate for. With any other actor, writes wait until they time out. Resume it with `actdctl limit actor NAME state=running --member=MEMBER`."
      - alert: actdCertificateExpired
        expr: actd_problem{problem="certificate_expired"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actdcertificateexpired
          summary: "{{ $labels.instance }}: A TLS certificate has expired"
          description: "Clients or members that verify it cannot connect. Replace the file. New connections use the new certificate without a restart."
      - alert: actdCannotAccept
        expr: actd_problem{problem="cannot_accept"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actdcannotaccept
          summary: "{{ $labels.instance }}: A member cannot accept connections"
          description: "New client and peer connections hang or fail. Existing connections still work. If too many files are open, raise the limit for the process (LimitNOFILE) or the system (fs.file-max). Otherwise check the machine's memory."
      - alert: actdOverloaded
        expr: count_over_time(max without (cause) (actd_problem{problem="overloaded"})[5m:15s]) >= 4
        for: 15s
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actdoverloaded
          summary: "{{ $labels.instance }}: Load shedding is rejecting calls"
          description: "The member cannot answer all calls in time, so it rejects some with a `too many requests` error. The other calls are served. `actdctl doctor` shows what the calls are waiting for. The client whose calls are rejected is not necessarily the cause."
      - alert: actdRequestsFail
        expr: count_over_time(max without (cause) (actd_problem{problem="requests_fail"})[5m:15s]) >= 4
        for: 15s
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actdrequestsfail
          summary: "{{ $labels.instance }}: Requests fail"
          description: "Clients of this member get errors, or wait for more than 5 s. Fix the other problems first. If there are none, look at the member's log and at `actdctl top`, and move its clients to other members."
      - alert: actdSteppedAside
        expr: actd_problem{problem="stepped_aside"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdsteppedaside
          summary: "{{ $labels.instance }}: A member is sending its clients to other members"
          description: "Clients that have other endpoints fail over to them. Clients that have only this endpoint cannot connect. Check its disk, and whether it gets enough CPU time. It accepts clients again when it has caught up. To let them in before that, run `actdctl limit actor guard step_aside=false --member=MEMBER`."
      - alert: actdLinkBroken
        expr: count_over_time(max without (cause) (actd_problem{problem="link_broken"})[15m:15s]) >= 16
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdlinkbroken
          summary: "{{ $labels.instance }}: Members are running but cannot reach each other"
          description: "A member serves only while it is connected to the leader. One more fault can stop all writes. Check the routes and the firewalls between the peer ports of these members."
      - alert: actdPeersRefused
        expr: actd_problem{problem="peers_refused"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdpeersrefused
          summary: "{{ $labels.instance }}: The peer port refuses a certificate, and a member is not connected"
          description: "A member with this certificate cannot connect to this one. Replace the peer certificate of that member. It must be signed by --peer-trusted-ca-file, allow clientAuth, and include the address from which the member connects."
      - alert: actdMemberCrashes
        expr: count_over_time(max without (cause) (actd_problem{problem="member_crashes"})[15m:15s]) >= 16
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdmembercrashes
          summary: "{{ $labels.instance }}: A member crashes repeatedly"
          description: "Each time, its clients must reconnect, and the cluster is one member short. Read the last lines of its log before each start. If they show no error, it was killed: check its memory limit, its liveness probe and the kernel log."
      - alert: etcdHighFsyncDurations
        expr: count_over_time(max by (job, instance) (actd_problem{problem="disk_slow", severity="warning"})[5m:15s]) >= 4 or instance:etcd_disk_wal_fsync_duration_seconds:p99_5m > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#etcdhighfsyncdurations
          summary: "{{ $labels.instance }}: The disk is slow"
          description: "Writes wait for it unless a quorum of other members is faster. If one of those fails, all writes become slow. Use a local SSD, and keep other programs off this disk. --wal-dir moves the write-ahead log (WAL) to another disk."
      - alert: actdSlowRequests
        expr: count_over_time(max without (cause) (actd_problem{problem="slow_requests", severity="warning"})[15m:15s]) >= 12
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdslowrequests
          summary: "{{ $labels.instance }}: Requests are slow"
          description: "Requests wait more than 25 ms in one stage. At 100 ms or more, this becomes a warning. `actdctl doctor` shows where they wait, what that component was busy with, and for which clients."
      - alert: etcdMembersDown
        expr: count by (job) (up{job=~".*(actd|etcd).*"} == 0) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#etcdmembersdown
          summary: "{{ $labels.job }}: Not all members are connected"
          description: "Clients are not affected as long as more than half of the members are connected. Start the missing members, or check the network between the peer ports. If a member is lost, start it with an empty data directory and --initial-cluster-state=auto. If its address changes, remove the old member first."
      - alert: actdUrlUnreachable
        expr: actd_problem{problem="url_unreachable"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdurlunreachable
          summary: "{{ $labels.instance }}: A member is up, but its peer URL does not respond"
          description: "Clients are barely affected, because the member connects to the others. But if it runs on a copy of a data directory and the original also starts, acknowledged writes can be lost. Check the firewall in front of its peer port, and that --listen-peer-urls has the same port and scheme (http or https). If the member has moved, run `actdctl member update` with its new URL. If it is a copy, stop it."
      - alert: actdVoterMissing
        expr: actd_problem{problem="voter_missing"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdvotermissing
          summary: "{{ $labels.instance }}: The cluster has fewer voters than it should have"
          description: "Clients are not affected, but the cluster tolerates fewer failures. Start a new member with --standby. It becomes a voter as soon as it has caught up."
      - alert: actdMemberBehind
        expr: count_over_time(max without (cause) (actd_problem{problem="member_behind"})[15m:15s]) >= 16
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdmemberbehind
          summary: "{{ $labels.instance }}: A member is behind the others"
          description: "Serializable reads and watches on this member lag behind. If another member fails, writes may wait for it. Compare its disk, CPU and network with those of the other members."
      - alert: actdMemberDiskFull
        expr: actd_problem{problem="member_disk_full"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdmemberdiskfull
          summary: "{{ $labels.instance }}: Another member's disk is almost full"
          description: "That member refuses writes. The other members are not affected. Free space on that member's disk, or enlarge it."
      - alert: etcdDatabaseQuotaLowSpace
        expr: actd_problem{problem="store_fills"} == 1 or etcd_mvcc_db_total_size_in_bytes / (etcd_server_quota_backend_bytes > 0) > 0.95
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#etcddatabasequotalowspace
          summary: "{{ $labels.instance }}: The store is almost full"
          description: "Clients are not affected yet. When the quota is reached, puts fail. Run `actdctl du` to see what uses the space. Delete keys and run `actdctl compaction now`, or raise --quota-backend-bytes."
      - alert: actdMemoryShort
        expr: actd_problem{problem="memory_short"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdmemoryshort
          summary: "{{ $labels.instance }}: The memory limit is too low for the data"
          description: "Clients are barely affected so far, but a large deletion, a lease expiry or a snapshot could get this member OOM-killed, and again after every restart. Raise the memory limit of all members, one at a time. If a compaction would help, run `actdctl compaction now`. Otherwise you can delete keys in small ranges, and then compact."
      - alert: actdDiskFills
        expr: actd_problem{problem="disk_fills"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actddiskfills
          summary: "{{ $labels.instance }}: The disk is low on space"
          description: "Clients are not affected yet. When the disk is almost full, this member refuses writes. Free space on this disk, or enlarge it."
      - alert: actdSpaceNotFreed
        expr: actd_problem{problem="space_not_freed"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdspacenotfreed
          summary: "{{ $labels.instance }}: Disk space used by deleted data cannot be reclaimed"
          description: "Clients are not affected yet, but the store uses more disk space than its data needs. If the disk is full, free some space on it. Otherwise check the disk. The member retries automatically."
      - alert: actdBackupLate
        expr: actd_problem{problem="backup_late"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdbackuplate
          summary: "{{ $labels.instance }}: The continuous backup is behind"
          description: "Clients are not affected, but if all members were lost now, the latest writes would be lost, too. Unless the member itself has a problem, check that the backup location (--backup-url) is reachable, has space, and accepts the credentials. The backup then catches up automatically."
      - alert: actdBackupShared
        expr: actd_problem{problem="backup_shared"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdbackupshared
          summary: "{{ $labels.instance }}: Another cluster writes to the same backup"
          description: "Clients are not affected, and the two clusters' data is kept separate. However, you must choose one of them when you restore. Stop the other cluster, or give it a different --backup-url. `actdctl backup list` shows its series, and `actdctl backup delete` deletes it."
      - alert: actdBackupNotVisible
        expr: actd_problem{problem="backup_not_visible"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdbackupnotvisible
          summary: "{{ $labels.instance }}: This member cannot see the latest changes in the backup"
          description: "Clients are not affected, but a restore on this machine would fail or return stale data. Point --backup-url to the same location on all machines: a bucket or a shared file system. Until then, restore on the machine of the member that uploads the backup."
      - alert: actdBackupSettingsDiffer
        expr: actd_problem{problem="backup_settings_differ"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdbackupsettingsdiffer
          summary: "{{ $labels.instance }}: Members have different settings for the continuous backup"
          description: "Clients are not affected, but when another member takes over, the backup stops, or continues in a different location or with a different key. Start all members with the same --backup-url and the same key in --backup-key-file."
      - alert: actdRequestsRefused
        expr: actd_problem{problem="requests_refused"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdrequestsrefused
          summary: "{{ $labels.instance }}: Client requests are refused"
          description: "These clients get errors. The server log and the client's error give the reason."
      - alert: actdLimitTooLow
        expr: actd_problem{problem="limit_too_low"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdlimittoolow
          summary: "{{ $labels.instance }}: A limit has delayed work for over a minute"
          description: "This work is delayed. If it arrives faster than the limit allows, the backlog keeps growing. If this is not intended, raise the limit with `actdctl limit actor`. `actdctl actors --all` shows how much of it is in use."
      - alert: actdWatchLag
        expr: count_over_time(max without (cause) (actd_problem{problem="watchers_behind"})[15m:15s]) >= 16
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdwatchlag
          summary: "{{ $labels.instance }}: Watchers are behind"
          description: "Their clients get events late. If a compaction removes these events first, the watch is canceled. Other clients are not affected. If a client reads too slowly, check that client and its network. Otherwise its watcher is catching up, and `actdctl actors` shows whether a limit is slowing it down."
      - alert: etcdHighNumberOfLeaderChanges
        expr: max by (job) (actd_problem{problem="leader_unstable"}) == 1 or max by (job) (increase(etcd_server_leader_changes_seen_total[15m])) >= 4
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#etcdhighnumberofleaderchanges
          summary: "{{ $labels.job }}: The leader changes often"
          description: "At each change, writes wait for up to two seconds. Check the disks, CPUs and network of the members that lost leadership."
      - alert: actdCertificateExpires
        expr: actd_problem{problem="certificate_expires"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdcertificateexpires
          summary: "{{ $labels.instance }}: A TLS certificate expires within 30 days"
          description: "Clients are not affected yet. Once it expires, clients or members that verify it cannot connect. Replace the file. New connections use the new certificate without a restart."
      - alert: actdNextStartFails
        expr: actd_problem{problem="next_start_fails"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdnextstartfails
          summary: "{{ $labels.instance }}: The next start would fail"
          description: "Clients are not affected yet, but after a restart this member would fail to start, would be cut off from the others, or would have no data. Restore the correct files, with their owner and permissions, before you restart it. A peer certificate must allow clientAuth, unless --peer-client-cert-file names one that does. For the limits file, send SIGHUP to log what is wrong. If the data is gone, save a snapshot now; then replace the member."
      - alert: actdActorPaused
        expr: actd_problem{problem=~"actor_paused|writes_paused", severity="warning"} == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdactorpaused
          summary: "{{ $labels.instance }}: An operator has paused an actor"
          description: "This actor does no work until it is resumed. Resume it with `actdctl limit actor NAME state=running --member=MEMBER`."
      - alert: actdDifferentReleases
        expr: actd_problem{problem="different_releases"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actddifferentreleases
          summary: "{{ $labels.instance }}: Members run different releases of actd"
          description: "Clients are not affected, but do not run mixed releases for long. Upgrade the remaining members."
      - alert: actdSettingsStayDifferent
        expr: actd_problem{problem="settings_stay_different"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdsettingsstaydifferent
          summary: "{{ $labels.instance }}: Members have had different settings for over ten minutes"
          description: "A request can succeed on one member and fail on another. The lowest quota stops puts on all members, and different timeouts cause unnecessary elections. Start all members with the same values."
      - alert: actdPrefixFull
        expr: actd_problem{problem="prefix_full"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdprefixfull
          summary: "{{ $labels.instance }}: A prefix has reached its budget"
          description: "Puts below this prefix fail. Other keys are not affected. Use `actdctl limit` to see or raise its quota, or delete keys and run `actdctl compaction now`."
      - alert: actdBudgetReached
        expr: actd_problem{problem="budget_reached"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdbudgetreached
          summary: "{{ $labels.instance }}: A budget is rejecting requests"
          description: "Requests above this rate wait or fail, as configured by an operator. The cluster is not overloaded. If this is not intended, reduce the client's request rate, or raise its rate limit with `actdctl limit`."
      - alert: actdAccessDenied
        expr: actd_problem{problem="access_denied"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdaccessdenied
          summary: "{{ $labels.instance }}: Clients are denied access"
          description: "These clients get errors. Other clients are not affected. Check their passwords, roles and certificates. If only some members refuse their tokens, give all members the same key in --auth-token."
