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
          description: "Clients get different data, depending on the member that they use. Each side serves while it has a quorum. Decide which side you keep. Stop all members of the other side, move their data directories away, and start them with --initial-cluster-state=auto. config/manual/disasters.md has the details."
      - alert: actdEntriesLost
        expr: actd_problem{problem="entries_lost"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actdentrieslost
          summary: "{{ $labels.instance }}: The cluster has lost committed log entries that a member still has"
          description: "The other members lack acknowledged writes. This member keeps its data, but serves no writes and no linearizable reads. Copy its data directory. To go on with the data of the others, remove this member and add it again with an empty directory. To go on with its data, stop all others, start it once with --force-new-cluster, and add them with empty directories."
      - alert: actdTooFewPods
        expr: actd_problem{problem="too_few_pods"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actdtoofewpods
          summary: "{{ $labels.instance }}: The StatefulSet was made too small for a quorum"
          description: "All writes and linearizable reads fail. Scale it back to this size. When all pods are ready, it can shrink again."
      - alert: etcdInsufficientMembers
        expr: sum by (job) (up{job=~".*(actd|etcd).*"}) < floor(count by (job) (up{job=~".*(actd|etcd).*"}) / 2) + 1
        for: 3m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#etcdinsufficientmembers
          summary: "{{ $labels.job }}: No quorum"
          description: "All writes and linearizable reads fail. Start the missing members. If they are lost forever, run `actdctl recover`."
      - alert: etcdNoLeader
        expr: etcd_server_has_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#etcdnoleader
          summary: "{{ $labels.instance }}: There is no leader"
          description: "All writes and linearizable reads through this member fail. Check that the members reach each other on their peer ports, and that their disks and CPUs are not overloaded."
      - alert: actdDifferentRevisions
        expr: actd_problem{problem="different_revisions"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actddifferentrevisions
          summary: "{{ $labels.instance }}: Members have different revisions after the same log entry"
          description: "Their data differs, so answers depend on the member that a client asks. Compare the keys of the members; the majority can be the wrong side. Save a snapshot of a member with the right data, and restore it on all members."
      - alert: actdWrongAddress
        expr: actd_problem{problem="wrong_address"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actdwrongaddress
          summary: "{{ $labels.instance }}: Another process answers at the peer URL of a member"
          description: "If one of the two runs on a copy of the data directory of the other, acknowledged writes can be lost. If the member has moved, run `actdctl member update` with its new URL. If it is a copy, stop it. Then remove the member, and add it again with an empty data directory."
      - alert: actdCorruptAlarm
        expr: actd_problem{problem="corrupt"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actdcorruptalarm
          summary: "{{ $labels.instance }}: The data of the members differs (alarm CORRUPT)"
          description: "All changes of keys and leases fail. Find the wrong member with `actdctl endpoint hashkv --cluster` and replace it. Then run `actdctl alarm disarm`."
      - alert: actdStoreFull
        expr: actd_problem{problem="store_full"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actdstorefull
          summary: "{{ $labels.instance }}: The store is full (alarm NOSPACE)"
          description: "Puts fail. Reads and deletions work. See what fills it with `actdctl du`. Delete keys and run `actdctl compaction now`, or raise --quota-backend-bytes. Then run `actdctl alarm disarm`."
      - alert: actdSpaceAlarmLeft
        expr: actd_problem{problem="space_alarm_left"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actdspacealarmleft
          summary: "{{ $labels.instance }}: The store has space again, but the alarm NOSPACE is still active"
          description: "Puts fail. Reads and deletions work. Run `actdctl alarm disarm`."
      - alert: actdDiskFull
        expr: actd_problem{problem="disk_full"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actddiskfull
          summary: "{{ $labels.instance }}: The disk is almost full"
          description: "This member refuses writes. While a quorum of others works, it also gets no new data, and sends its clients there. Free space on this disk, or enlarge it. The member then continues by itself. If its own data fills the disk, delete as many keys as there is room for, run `actdctl compaction now`, and repeat both. If other voters have space, this member does not get these changes: then stop it, empty its data directory, and start it with --initial-cluster-state=auto."
      - alert: actdDisksFull
        expr: actd_problem{problem="disks_full"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actddisksfull
          summary: "{{ $labels.instance }}: The disks of too many members are almost full"
          description: "Puts fail on all members. Reads and small deletions work as long as these disks have room for the WAL. Start members that are missing, free space on these disks, enlarge them, or delete keys and run `actdctl compaction now`. Writes then go on by themselves."
      - alert: actdActorStuck
        expr: actd_actor_doing_seconds{actor!="reader"} > 10
        for: 30s
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actdactorstuck
          summary: "{{ $labels.instance }}: The disk does not respond"
          description: "This member stores nothing, so the cluster has one disk less to spare. If the others have a quorum, its clients are served for a while, and then sent there. Check the disk and the kernel's log. If the other members are healthy, stop this one."
      - alert: actdStoreDamaged
        expr: actd_problem{problem="store_damaged"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actdstoredamaged
          summary: "{{ $labels.instance }}: A file of the store is damaged"
          description: "Reads of some keys fail on this member. It writes no bases of the continuous backup, and leaves the backup to others. Check the disk. If the other members have a quorum, move the data directory away, and start this member with --initial-cluster-state=auto. Otherwise restore a backup. Without one, `actdctl export --skip-damaged` saves what is left."
      - alert: actdNoRoomForSnapshot
        expr: actd_problem{problem="no_room_for_snapshot"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actdnoroomforsnapshot
          summary: "{{ $labels.instance }}: This member has no room for a snapshot from the leader"
          description: "It cannot catch up, so its answers are old or time out. The other members work. Free space on its disk, or enlarge it. If its own data fills the disk and all other voters work, stop it, empty its data directory, and start it with --initial-cluster-state=auto."
      - alert: actdWritesPaused
        expr: actd_problem{problem="writes_paused", severity="critical"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actdwritespaused
          summary: "{{ $labels.instance }}: An operator has paused an actor that all writes need"
          description: "With `wal`, it is like a disk that hangs, which the other members can make up for. Otherwise writes wait, and fail after their timeout. Resume it with `actdctl limit actor NAME state=running --member=MEMBER`."
      - alert: actdCertificateExpired
        expr: actd_problem{problem="certificate_expired"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actdcertificateexpired
          summary: "{{ $labels.instance }}: A TLS certificate has expired"
          description: "Clients or members that check it cannot connect. Replace the file. New connections use the new certificate without a restart."
      - alert: actdCannotAccept
        expr: actd_problem{problem="cannot_accept"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actdcannotaccept
          summary: "{{ $labels.instance }}: A member cannot accept connections"
          description: "New connections of clients and members wait or fail. Open ones still work. If too many files are open, raise the limit of the process (LimitNOFILE) or of the machine (fs.file-max). Otherwise check the machine's memory."
      - alert: actdOverloaded
        expr: count_over_time(max without (cause) (actd_problem{problem="overloaded"})[5m:15s]) >= 4
        for: 15s
        labels: {severity: critical}
        annotations:
          runbook_url: config/manual/runbook.md#actdoverloaded
          summary: "{{ $labels.instance }}: Load shedding rejects calls"
          description: "The member cannot answer all calls in time, so it rejects some with the error too many requests. The other calls are served. `actdctl doctor` says what the calls wait for. The client whose calls are rejected need not be the cause."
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
          summary: "{{ $labels.instance }}: A member sends its clients to the others"
          description: "Clients that know other members use those. Clients that know only this member cannot connect. Repair its disk. It accepts clients again when it has caught up. To let them in before that, run `actdctl limit actor guard step_aside=false --member=MEMBER`."
      - alert: actdLinkBroken
        expr: count_over_time(max without (cause) (actd_problem{problem="link_broken"})[15m:15s]) >= 16
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdlinkbroken
          summary: "{{ $labels.instance }}: Members run, but do not reach each other"
          description: "A member serves only while it has a link to the leader. One more fault can stop all writes. Check the routes and the firewalls between the peer ports of these members."
      - alert: actdPeersRefused
        expr: actd_problem{problem="peers_refused"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdpeersrefused
          summary: "{{ $labels.instance }}: The peer port refuses a certificate, and a member is not connected"
          description: "A member with this certificate cannot connect to this one. Replace the peer certificate of that member. It must be signed by --peer-trusted-ca-file, have the usage clientAuth, and name the address from which the member connects."
      - alert: actdMemberCrashes
        expr: count_over_time(max without (cause) (actd_problem{problem="member_crashes"})[15m:15s]) >= 16
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdmembercrashes
          summary: "{{ $labels.instance }}: A member crashes again and again"
          description: "Each time, its clients must reconnect, and the cluster has one member less. Read the last lines of its log before each start. If they show no error, it was killed: check its memory limit, its liveness probe and the kernel's log."
      - alert: etcdHighFsyncDurations
        expr: count_over_time(max by (job, instance) (actd_problem{problem="disk_slow", severity="warning"})[5m:15s]) >= 4 or instance:etcd_disk_wal_fsync_duration_seconds:p99_5m > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#etcdhighfsyncdurations
          summary: "{{ $labels.instance }}: The disk is slow"
          description: "Writes wait for it unless a quorum of other members is faster. If one of those fails, all writes become slow. Use a local SSD, and keep other programs off this disk. --wal-dir moves the write-ahead log (WAL) to another one."
      - alert: actdSlowRequests
        expr: count_over_time(max without (cause) (actd_problem{problem="slow_requests", severity="warning"})[15m:15s]) >= 12
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdslowrequests
          summary: "{{ $labels.instance }}: Requests are slow"
          description: "Requests wait more than 25 ms in one stage. From 100 ms on, this is a warning. `actdctl doctor` says where they wait, what that part did meanwhile, and for whom."
      - alert: etcdMembersDown
        expr: count by (job) (up{job=~".*(actd|etcd).*"} == 0) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#etcdmembersdown
          summary: "{{ $labels.job }}: Not all members are connected"
          description: "Clients notice nothing while more than half of the members are connected. Start the missing members, or check the network between the peer ports. If a member is lost, start it with an empty data directory and --initial-cluster-state=auto. If its address changes, remove the old member first."
      - alert: actdUrlUnreachable
        expr: actd_problem{problem="url_unreachable"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdurlunreachable
          summary: "{{ $labels.instance }}: A member runs, but nothing answers at its peer URL"
          description: "Clients notice little, because the member connects to the others. But if it runs on a copy of a data directory and the original starts, too, acknowledged writes can be lost. Check the firewall before its peer port, and that --listen-peer-urls has the same port and scheme (http or https). If the member has moved, run `actdctl member update` with its new URL. If it is a copy, stop it."
      - alert: actdVoterMissing
        expr: actd_problem{problem="voter_missing"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdvotermissing
          summary: "{{ $labels.instance }}: The cluster has fewer voters than it should have"
          description: "Clients notice nothing, but the cluster survives fewer failures. Start a new member with --standby. It votes as soon as it has all data."
      - alert: actdMemberBehind
        expr: count_over_time(max without (cause) (actd_problem{problem="member_behind"})[15m:15s]) >= 16
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdmemberbehind
          summary: "{{ $labels.instance }}: A member is behind the others"
          description: "Serializable reads and watches on this member are late. If another member fails, writes may wait for it. Compare its disk, CPU and network with those of the other members."
      - alert: actdMemberDiskFull
        expr: actd_problem{problem="member_disk_full"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdmemberdiskfull
          summary: "{{ $labels.instance }}: The disk of another member is almost full"
          description: "That member refuses writes. The other members work. Free space on the disk of that member, or enlarge it."
      - alert: etcdDatabaseQuotaLowSpace
        expr: actd_problem{problem="store_fills"} == 1 or etcd_mvcc_db_total_size_in_bytes / (etcd_server_quota_backend_bytes > 0) > 0.95
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#etcddatabasequotalowspace
          summary: "{{ $labels.instance }}: The store is almost full"
          description: "Clients notice nothing yet. When the quota is reached, puts fail. See what fills it with `actdctl du`. Delete keys and run `actdctl compaction now`, or raise --quota-backend-bytes."
      - alert: actdMemoryShort
        expr: actd_problem{problem="memory_short"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdmemoryshort
          summary: "{{ $labels.instance }}: The memory limit is too low for the data"
          description: "Clients notice little yet. But a large deletion, a lease expiry or a snapshot could get this member killed, and again at each restart. Raise the memory limit of all members, one after the other. If a compaction would help, run `actdctl compaction now`. Otherwise you can delete keys in small ranges, and then compact."
      - alert: actdDiskFills
        expr: actd_problem{problem="disk_fills"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actddiskfills
          summary: "{{ $labels.instance }}: The disk has little space left"
          description: "Clients notice nothing yet. When it is almost full, this member refuses writes. Free space on this disk, or enlarge it."
      - alert: actdSpaceNotFreed
        expr: actd_problem{problem="space_not_freed"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdspacenotfreed
          summary: "{{ $labels.instance }}: The disk space of deleted data cannot be freed"
          description: "Clients notice nothing yet. But the store needs more disk space than its data. If the disk is full, free some space on it. Otherwise check the disk. The member tries again by itself."
      - alert: actdBackupLate
        expr: actd_problem{problem="backup_late"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdbackuplate
          summary: "{{ $labels.instance }}: The continuous backup is late"
          description: "Clients notice nothing. But if all members were lost now, the newest writes would be lost, too. Unless the member itself has a problem, check that the backup location (--backup-url) is reachable, has space, and accepts the credentials. The backup then catches up by itself."
      - alert: actdBackupShared
        expr: actd_problem{problem="backup_shared"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdbackupshared
          summary: "{{ $labels.instance }}: Another cluster writes to the same backup"
          description: "Clients notice nothing, and the data of both is kept apart. But a restore must ask which of them is meant. Stop the other cluster, or give it another --backup-url. `actdctl backup list` shows its series, and `actdctl backup delete` deletes it."
      - alert: actdBackupNotVisible
        expr: actd_problem{problem="backup_not_visible"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdbackupnotvisible
          summary: "{{ $labels.instance }}: This member does not see the newest changes in the backup"
          description: "Clients notice nothing. But a restore on this machine fails, or gets old data. Let --backup-url lead to the same place on all machines: a bucket, or a shared file system. Until then, restore on the machine of the member that ships."
      - alert: actdBackupSettingsDiffer
        expr: actd_problem{problem="backup_settings_differ"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdbackupsettingsdiffer
          summary: "{{ $labels.instance }}: The members have different settings for the continuous backup"
          description: "Clients notice nothing. But when another member takes over, the backup stops, or continues in another place or with another key. Start all members with the same --backup-url and the same key in --backup-key-file."
      - alert: actdRequestsRefused
        expr: actd_problem{problem="requests_refused"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdrequestsrefused
          summary: "{{ $labels.instance }}: Requests of clients are refused"
          description: "These clients get errors. The server log and the client's error have the reason."
      - alert: actdLimitTooLow
        expr: actd_problem{problem="limit_too_low"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdlimittoolow
          summary: "{{ $labels.instance }}: Work has waited for a limit for over a minute"
          description: "This work is late. If it arrives faster than the limit allows, it gets later and later. If this is not intended, raise the limit with `actdctl limit actor`. `actdctl actors --all` shows its use."
      - alert: actdWatchLag
        expr: count_over_time(max without (cause) (actd_problem{problem="watchers_behind"})[15m:15s]) >= 16
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdwatchlag
          summary: "{{ $labels.instance }}: Watchers are behind"
          description: "Their clients get events late. If a compaction removes these events first, the watch is canceled. Other clients notice nothing. If a client reads too slowly, check this client and its network. Otherwise its watcher is catching up, and `actdctl actors` shows whether a limit slows this down."
      - alert: etcdHighNumberOfLeaderChanges
        expr: max by (job) (actd_problem{problem="leader_unstable"}) == 1 or max by (job) (increase(etcd_server_leader_changes_seen_total[15m])) >= 4
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#etcdhighnumberofleaderchanges
          summary: "{{ $labels.job }}: The leader changes often"
          description: "At each change, writes wait for up to two seconds. Check the disks, the CPUs and the network of the members that lost the leadership."
      - alert: actdCertificateExpires
        expr: actd_problem{problem="certificate_expires"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdcertificateexpires
          summary: "{{ $labels.instance }}: A TLS certificate expires within 30 days"
          description: "Clients notice nothing yet. Afterwards, clients or members that check it cannot connect. Replace the file. New connections use the new certificate without a restart."
      - alert: actdNextStartFails
        expr: actd_problem{problem="next_start_fails"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdnextstartfails
          summary: "{{ $labels.instance }}: The next start would fail"
          description: "Clients notice nothing yet. But after a restart, this member would not run, would be cut off from the others, or would have no data. Put the right files back, with their owner and permissions, before you restart it. A peer certificate needs the usage clientAuth, unless --peer-client-cert-file names one that has it. For limits, SIGHUP logs what is wrong. If the data is gone, save a snapshot now; then replace the member."
      - alert: actdActorPaused
        expr: actd_problem{problem=~"actor_paused|writes_paused", severity="warning"} == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdactorpaused
          summary: "{{ $labels.instance }}: An operator has paused an actor"
          description: "The work of this actor waits. Resume it with `actdctl limit actor NAME state=running --member=MEMBER`."
      - alert: actdDifferentReleases
        expr: actd_problem{problem="different_releases"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actddifferentreleases
          summary: "{{ $labels.instance }}: Members run different releases of actd"
          description: "Clients notice nothing. But do not run a cluster like this for long. Update the other members, too."
      - alert: actdSettingsStayDifferent
        expr: actd_problem{problem="settings_stay_different"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdsettingsstaydifferent
          summary: "{{ $labels.instance }}: Members have had different settings for over ten minutes"
          description: "A request can succeed on one member and fail on another. The lowest quota stops the puts of all, and different timeouts cause needless elections. Start all members with the same values."
      - alert: actdPrefixFull
        expr: actd_problem{problem="prefix_full"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdprefixfull
          summary: "{{ $labels.instance }}: A prefix has reached its budget"
          description: "Puts below this prefix fail. All other keys work. `actdctl limit` shows and changes its quota. Or delete keys and run `actdctl compaction now`."
      - alert: actdBudgetReached
        expr: actd_problem{problem="budget_reached"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdbudgetreached
          summary: "{{ $labels.instance }}: A budget refuses requests"
          description: "Requests above this rate wait or fail, as an operator has decided. This is no overload. If this is not intended, make the client send less, or raise its rate limit with `actdctl limit`."
      - alert: actdAccessDenied
        expr: actd_problem{problem="access_denied"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: config/manual/runbook.md#actdaccessdenied
          summary: "{{ $labels.instance }}: Clients are denied access"
          description: "These clients get errors. Other clients notice nothing. Check their passwords, roles and certificates. If only some members refuse their tokens, give all members the same key in --auth-token."
