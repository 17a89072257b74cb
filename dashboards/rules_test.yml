# Run with: promtool test rules dashboards/rules_test.yml
rule_files:
  - rules.yml
evaluation_interval: 30s
tests:
  - name: a healthy member raises no alert
    interval: 30s
    input_series:
      - {series: 'up{job="actd", instance="a"}', values: "1x60"}
      - {series: 'etcd_server_has_leader{job="actd", instance="a"}', values: "1x60"}
      - {series: 'actd_actor_doing_seconds{job="actd", instance="a", actor="wal"}', values: "0.001x60"}
      - {series: 'actd_actor_doing_seconds{job="actd", instance="a", actor="reader"}', values: "20x60"}
      - {series: 'actd_actor_mailbox_messages{job="actd", instance="a", actor="wal"}', values: "10x60"}
      - {series: 'actd_actor_mailbox_capacity_messages{job="actd", instance="a", actor="wal"}', values: "64x60"}
    promql_expr_test:
      - {expr: "count(ALERTS) or vector(0)", eval_time: 25m, exp_samples: [{labels: "{}", value: 0}]}
  - name: members that are down
    interval: 30s
    input_series:
      - {series: 'up{job="actd", instance="a"}', values: "1x60"}
      - {series: 'up{job="actd", instance="b"}', values: "0x60"}
      - {series: 'up{job="actd", instance="c"}', values: "0x60"}
      - {series: 'etcd_server_has_leader{job="actd", instance="a"}', values: "0x60"}
    alert_rule_test:
      - eval_time: 5m
        alertname: etcdInsufficientMembers
        exp_alerts:
          - exp_labels: {severity: critical, job: actd}
            exp_annotations:
              runbook_url: config/manual/runbook.md#etcdinsufficientmembers
              summary: "actd: No quorum"
              description: "All writes and linearizable reads fail. Start the missing members. If they are permanently lost, run `actdctl recover`."
      - eval_time: 5m
        alertname: etcdNoLeader
        exp_alerts:
          - exp_labels: {severity: critical, job: actd, instance: a}
            exp_annotations:
              runbook_url: config/manual/runbook.md#etcdnoleader
              summary: "a: There is no leader"
              description: "All writes and linearizable reads through this member fail. Check that the members can reach each other on their peer ports, and that their disks and CPUs are not overloaded."
  - name: an actor that hangs while its mailbox fills up
    interval: 30s
    input_series:
      - {series: 'actd_actor_doing_seconds{job="actd", instance="a", actor="wal"}', values: "0+30x60"}
      - {series: 'actd_actor_mailbox_messages{job="actd", instance="a", actor="wal"}', values: "64x60"}
      - {series: 'actd_actor_mailbox_capacity_messages{job="actd", instance="a", actor="wal"}', values: "64x60"}
    alert_rule_test:
      - eval_time: 2m
        alertname: actdActorStuck
        exp_alerts:
          - exp_labels: {severity: critical, job: actd, instance: a, actor: wal}
            exp_annotations:
              runbook_url: config/manual/runbook.md#actdactorstuck
              summary: "a: The disk is not responding"
              description: "This member cannot store writes, so the cluster tolerates one fewer failure. If the other members have a quorum, it serves its clients for a while and then sends them to those members. Check the disk and the kernel log. If the other members are healthy, stop this one."
      - eval_time: 10m
        alertname: actdMailboxFull
        exp_alerts:
          - exp_labels: {severity: warning, job: actd, instance: a, actor: wal}
            exp_annotations:
              runbook_url: config/manual/runbook.md#actdmailboxfull
              summary: The mailbox of wal on a is 100% full
              description: This actor cannot keep up. The Grafana dashboard actors shows whether it works or waits.
  - name: a problem that a member has found
    interval: 30s
    input_series:
      - {series: 'actd_problem{job="actd", instance="a", problem="disk_full", severity="critical"}', values: "1x20"}
    alert_rule_test:
      - eval_time: 2m
        alertname: actdDiskFull
        exp_alerts:
          - exp_labels: {severity: critical, job: actd, instance: a, problem: disk_full}
            exp_annotations:
              runbook_url: config/manual/runbook.md#actddiskfull
              summary: "a: The disk is almost full"
              description: "This member refuses writes. As long as the other members have a quorum, it also receives no new data and sends its clients to them. Free space on this disk, or enlarge it. The member then resumes automatically. If its own data fills the disk, delete as many keys as there is room for, run `actdctl compaction now`, and repeat. If other voters have space, this member does not receive these changes. In that case, stop it, empty its data directory, and start it with --initial-cluster-state=auto."
  - name: a member whose data differs from that of the others
    interval: 30s
    input_series:
      - {series: 'actd_members_with_different_data{job="actd", instance="a"}', values: "0x20"}
      - {series: 'actd_members_with_different_data{job="actd", instance="b"}', values: "2x20"}
    alert_rule_test:
      - eval_time: 6m
        alertname: actdDifferentData
        exp_alerts:
          - exp_labels: {severity: critical, job: actd}
            exp_annotations:
              runbook_url: config/manual/runbook.md#actddifferentdata
              summary: Members of actd have different data at the same revision
              description: The server log names the members. Compare their hashes with etcdctl endpoint hashkv --cluster, and replace the wrong ones. The majority can be wrong, too.
  - name: budgets raise no critical alert, but failed and slow calls beside them do
    interval: 30s
    input_series:
      # A budget explains all failed and slow calls.
      - {series: 'grpc_server_handled_total{job="actd", instance="a", grpc_method="Put", grpc_code="OK"}', values: "0+100x60"}
      - {series: 'grpc_server_handled_total{job="actd", instance="a", grpc_method="Put", grpc_code="Unknown"}', values: "0+900x60"}
      - {series: 'grpc_server_handling_seconds_bucket{job="actd", instance="a", grpc_method="Put", grpc_type="unary", le="0.1"}', values: "0+950x60"}
      - {series: 'grpc_server_handling_seconds_bucket{job="actd", instance="a", grpc_method="Put", grpc_type="unary", le="1"}', values: "0+1000x60"}
      - {series: 'grpc_server_handling_seconds_bucket{job="actd", instance="a", grpc_method="Put", grpc_type="unary", le="+Inf"}', values: "0+1000x60"}
      - {series: 'actd_budget_refusals_total{job="actd", instance="a", grpc_method="Put"}', values: "0+900x60"}
      - {series: 'actd_budget_delays_total{job="actd", instance="a"}', values: "0+60x60"}
      # A budget explains some of them.
      - {series: 'grpc_server_handled_total{job="actd", instance="b", grpc_method="Put", grpc_code="OK"}', values: "0+100x60"}
      - {series: 'grpc_server_handled_total{job="actd", instance="b", grpc_method="Put", grpc_code="Unknown"}', values: "0+900x60"}
      - {series: 'grpc_server_handling_seconds_bucket{job="actd", instance="b", grpc_method="Put", grpc_type="unary", le="0.1"}', values: "0+950x60"}
      - {series: 'grpc_server_handling_seconds_bucket{job="actd", instance="b", grpc_method="Put", grpc_type="unary", le="1"}', values: "0+1000x60"}
      - {series: 'grpc_server_handling_seconds_bucket{job="actd", instance="b", grpc_method="Put", grpc_type="unary", le="+Inf"}', values: "0+1000x60"}
      - {series: 'actd_budget_refusals_total{job="actd", instance="b", grpc_method="Put"}', values: "0+300x60"}
      - {series: 'actd_budget_delays_total{job="actd", instance="b"}', values: "0+10x60"}
      # This member runs etcd.
      - {series: 'grpc_server_handled_total{job="actd", instance="c", grpc_method="Put", grpc_code="OK"}', values: "0+100x60"}
      - {series: 'grpc_server_handled_total{job="actd", instance="c", grpc_method="Put", grpc_code="Unknown"}', values: "0+900x60"}
      - {series: 'grpc_server_handling_seconds_bucket{job="actd", instance="c", grpc_method="Put", grpc_type="unary", le="0.1"}', values: "0+950x60"}
      - {series: 'grpc_server_handling_seconds_bucket{job="actd", instance="c", grpc_method="Put", grpc_type="unary", le="1"}', values: "0+1000x60"}
      - {series: 'grpc_server_handling_seconds_bucket{job="actd", instance="c", grpc_method="Put", grpc_type="unary", le="+Inf"}', values: "0+1000x60"}
      - {series: 'actd_problem{job="actd", instance="a", problem="budget_reached", severity="note"}', values: "1x60"}
    promql_expr_test:
      - expr: count by (instance, alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{instance="a", alertname="actdBudgetReached", severity="warning"}', value: 1}
          - {labels: '{instance="b", alertname="etcdHighNumberOfFailedGRPCRequests", severity="critical"}', value: 1}
          - {labels: '{instance="b", alertname="etcdGRPCRequestsSlow", severity="critical"}', value: 1}
          - {labels: '{instance="c", alertname="etcdHighNumberOfFailedGRPCRequests", severity="critical"}', value: 1}
          - {labels: '{instance="c", alertname="etcdGRPCRequestsSlow", severity="critical"}', value: 1}
  - name: problems that come and go fire by their share of a window
    interval: 30s
    input_series:
      # Slow for one minute in every two, and with another cause each time.
      - {series: 'actd_problem{job="actd", instance="a", problem="slow_requests", severity="warning", cause="log"}', values: "1 1 stale _x5 1 1 stale _x5 1 1 stale _x5 1 1 stale"}
      - {series: 'actd_problem{job="actd", instance="a", problem="slow_requests", severity="warning", cause="unknown"}', values: "_x4 1 1 stale _x5 1 1 stale _x5 1 1 stale"}
      # Failures for half a minute in every two.
      - {series: 'actd_problem{job="actd", instance="a", problem="requests_fail", severity="critical"}', values: "1 stale _x2 1 stale _x2 1 stale _x2 1 stale _x2 1 stale _x2 1 stale"}
      # Each of them only once.
      - {series: 'actd_problem{job="actd", instance="b", problem="slow_requests", severity="warning", cause="log"}', values: "_x10 1x4 stale"}
      - {series: 'actd_problem{job="actd", instance="b", problem="requests_fail", severity="critical"}', values: "_x16 1 stale"}
    promql_expr_test:
      - expr: count by (instance, alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{instance="a", alertname="actdSlowRequests"}', value: 1}
          - {labels: '{instance="a", alertname="actdRequestsFail"}', value: 1}
      - {expr: "count(ALERTS) or vector(0)", eval_time: 30m, exp_samples: [{labels: "{}", value: 0}]}
  - name: one slow follower raises at most two alerts
    interval: 1m
    input_series:
      # The disk of b is slow. The leader a sees this, too.
      - {series: 'actd_problem{job="actd-disk", instance="b", problem="disk_slow", severity="warning", cause="log"}', values: "1x60"}
      - {series: 'actd_problem{job="actd-disk", instance="a", problem="member_behind", severity="warning"}', values: "1x60"}
      - {series: 'actd_problem{job="actd-disk", instance="a", problem="member_trouble", severity="warning"}', values: "1x60"}
      - {series: 'actd_problem{job="actd-disk", instance="a", problem="slow_requests", severity="note", cause="member"}', values: "1x60"}
      - {series: 'actd_bottleneck_seconds_total{job="actd-disk", instance="b", name="wal", by="disk", intended="false"}', values: "0+60x60"}
      # The applier of d is slow.
      - {series: 'actd_problem{job="actd-apply", instance="d", problem="slow_requests", severity="warning", cause="store"}', values: "1x60"}
      - {series: 'actd_problem{job="actd-apply", instance="c", problem="member_trouble", severity="warning"}', values: "1x60"}
      - {series: 'actd_actor_mailbox_messages{job="actd-apply", instance="d", actor="apply"}', values: "1024x60"}
      - {series: 'actd_actor_mailbox_capacity_messages{job="actd-apply", instance="d", actor="apply"}', values: "1024x60"}
    promql_expr_test:
      - expr: count by (job, alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{job="actd-disk", alertname="etcdHighFsyncDurations"}', value: 1}
          - {labels: '{job="actd-disk", alertname="actdMemberBehind"}', value: 1}
          - {labels: '{job="actd-apply", alertname="actdSlowRequests"}', value: 1}
