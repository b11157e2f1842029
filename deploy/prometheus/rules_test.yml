# Tests of rules.yml. Each scenario has the metrics of a cluster and the alerts that must fire. Run them with
#   promtool test rules rules_test.yml
# Scenarios without the series `up` don't test CoterieNoTargets.

rule_files:
  - rules.yml

evaluation_interval: 15s

tests:
  - name: "a healthy cluster"
    interval: 15s
    input_series:
      - series: 'up{job="orders",instance="n1:17946"}'
        values: "1x120"
      - series: 'coterie_build_info{job="orders",instance="n1:17946",version="0.1.0",python="3.12.1"}'
        values: "1x120"
      - series: 'go_cluster_is_leader{job="orders",instance="n1:17946"}'
        values: "1x120"
      - series: 'coterie_leader_known{job="orders",instance="n1:17946"}'
        values: "1x120"
      - series: 'coterie_voters{job="orders",instance="n1:17946"}'
        values: "3x120"
      - series: 'coterie_voters_live{job="orders",instance="n1:17946"}'
        values: "3x120"
      - series: 'go_cluster_leader_changes_total{job="orders",instance="n1:17946"}'
        values: "1x120"
      - series: 'coterie_failed{job="orders",instance="n1:17946"}'
        values: "0x120"
      - series: 'coterie_gossip_health_score{job="orders",instance="n1:17946"}'
        values: "0x120"
      - series: 'go_cluster_repl_subs{job="orders",instance="n1:17946"}'
        values: "2x120"
      - series: 'coterie_delivery_lag{job="orders",instance="n1:17946",topic="created"}'
        values: "3x120"
      - series: 'coterie_inbox_age_seconds{job="orders",instance="n1:17946",concern="handler"}'
        values: "0.001x120"
      - series: 'coterie_inbox_age_seconds{job="orders",instance="n1:17946",concern="raft"}'
        values: "0.001x120"
      - series: 'coterie_storage_disk_bytes{job="orders",instance="n1:17946",store="raft"}'
        values: "100x120"
      - series: 'coterie_storage_room_bytes{job="orders",instance="n1:17946",store="raft"}'
        values: "50x120"
      - series: 'coterie_storage_reserve_bytes{job="orders",instance="n1:17946",store="raft"}'
        values: "12x120"
      - series: 'coterie_storage_map_bytes{job="orders",instance="n1:17946",store="raft"}'
        values: "100x120"
      - series: 'coterie_storage_used_bytes{job="orders",instance="n1:17946",store="raft"}'
        values: "50x120"
      - series: 'coterie_gossip_packets_dropped_total{job="orders",instance="n1:17946",reason="undecodable"}'
        values: "0+0x120"
      - series: 'coterie_room_events_total{job="orders",instance="n1:17946",room="replication",what="gaps"}'
        values: "0x120"
      - series: 'coterie_dropped_total{job="orders",instance="n1:17946",reason="told_NoQuorum"}'
        values: "7x120"
      - series: 'coterie_events_missed_total{job="orders",instance="n1:17946"}'
        values: "0x120"
      - series: 'coterie_log_records_dropped_total{job="orders",instance="n1:17946"}'
        values: "0x120"
      - series: 'coterie_tls_certificate_expiry_timestamp_seconds{job="orders",instance="n1:17946",certificate="node"}'
        values: "8640000x120"
      - series: 'coterie_fsync_seconds_bucket{job="orders",instance="n1:17946",le="0.001"}'
        values: "0+10x120"
      - series: 'coterie_fsync_seconds_bucket{job="orders",instance="n1:17946",le="+Inf"}'
        values: "0+10x120"
      - series: 'coterie_commit_seconds_bucket{job="orders",instance="n1:17946",le="0.001"}'
        values: "0+10x120"
      - series: 'coterie_commit_seconds_bucket{job="orders",instance="n1:17946",le="+Inf"}'
        values: "0+10x120"
      - series: 'up{job="orders",instance="n2:17946"}'
        values: "1x120"
      - series: 'coterie_build_info{job="orders",instance="n2:17946",version="0.1.0",python="3.12.1"}'
        values: "1x120"
      - series: 'go_cluster_is_leader{job="orders",instance="n2:17946"}'
        values: "0x120"
      - series: 'coterie_leader_known{job="orders",instance="n2:17946"}'
        values: "1x120"
      - series: 'coterie_voters{job="orders",instance="n2:17946"}'
        values: "3x120"
      - series: 'coterie_voters_live{job="orders",instance="n2:17946"}'
        values: "3x120"
      - series: 'go_cluster_leader_changes_total{job="orders",instance="n2:17946"}'
        values: "1x120"
      - series: 'coterie_failed{job="orders",instance="n2:17946"}'
        values: "0x120"
      - series: 'coterie_gossip_health_score{job="orders",instance="n2:17946"}'
        values: "0x120"
      - series: 'go_cluster_repl_subs{job="orders",instance="n2:17946"}'
        values: "0x120"
      - series: 'coterie_delivery_lag{job="orders",instance="n2:17946",topic="created"}'
        values: "3x120"
      - series: 'coterie_inbox_age_seconds{job="orders",instance="n2:17946",concern="handler"}'
        values: "0.001x120"
      - series: 'coterie_inbox_age_seconds{job="orders",instance="n2:17946",concern="raft"}'
        values: "0.001x120"
      - series: 'coterie_storage_disk_bytes{job="orders",instance="n2:17946",store="raft"}'
        values: "100x120"
      - series: 'coterie_storage_room_bytes{job="orders",instance="n2:17946",store="raft"}'
        values: "50x120"
      - series: 'coterie_storage_reserve_bytes{job="orders",instance="n2:17946",store="raft"}'
        values: "12x120"
      - series: 'coterie_storage_map_bytes{job="orders",instance="n2:17946",store="raft"}'
        values: "100x120"
      - series: 'coterie_storage_used_bytes{job="orders",instance="n2:17946",store="raft"}'
        values: "50x120"
      - series: 'coterie_gossip_packets_dropped_total{job="orders",instance="n2:17946",reason="undecodable"}'
        values: "0+0x120"
      - series: 'coterie_room_events_total{job="orders",instance="n2:17946",room="replication",what="gaps"}'
        values: "0x120"
      - series: 'coterie_dropped_total{job="orders",instance="n2:17946",reason="told_NoQuorum"}'
        values: "7x120"
      - series: 'coterie_events_missed_total{job="orders",instance="n2:17946"}'
        values: "0x120"
      - series: 'coterie_log_records_dropped_total{job="orders",instance="n2:17946"}'
        values: "0x120"
      - series: 'coterie_tls_certificate_expiry_timestamp_seconds{job="orders",instance="n2:17946",certificate="node"}'
        values: "8640000x120"
      - series: 'coterie_fsync_seconds_bucket{job="orders",instance="n2:17946",le="0.001"}'
        values: "0+10x120"
      - series: 'coterie_fsync_seconds_bucket{job="orders",instance="n2:17946",le="+Inf"}'
        values: "0+10x120"
      - series: 'coterie_commit_seconds_bucket{job="orders",instance="n2:17946",le="0.001"}'
        values: "0+10x120"
      - series: 'coterie_commit_seconds_bucket{job="orders",instance="n2:17946",le="+Inf"}'
        values: "0+10x120"
      - series: 'up{job="orders",instance="n3:17946"}'
        values: "1x120"
      - series: 'coterie_build_info{job="orders",instance="n3:17946",version="0.1.0",python="3.12.1"}'
        values: "1x120"
      - series: 'go_cluster_is_leader{job="orders",instance="n3:17946"}'
        values: "0x120"
      - series: 'coterie_leader_known{job="orders",instance="n3:17946"}'
        values: "1x120"
      - series: 'coterie_voters{job="orders",instance="n3:17946"}'
        values: "3x120"
      - series: 'coterie_voters_live{job="orders",instance="n3:17946"}'
        values: "3x120"
      - series: 'go_cluster_leader_changes_total{job="orders",instance="n3:17946"}'
        values: "1x120"
      - series: 'coterie_failed{job="orders",instance="n3:17946"}'
        values: "0x120"
      - series: 'coterie_gossip_health_score{job="orders",instance="n3:17946"}'
        values: "0x120"
      - series: 'go_cluster_repl_subs{job="orders",instance="n3:17946"}'
        values: "0x120"
      - series: 'coterie_delivery_lag{job="orders",instance="n3:17946",topic="created"}'
        values: "3x120"
      - series: 'coterie_inbox_age_seconds{job="orders",instance="n3:17946",concern="handler"}'
        values: "0.001x120"
      - series: 'coterie_inbox_age_seconds{job="orders",instance="n3:17946",concern="raft"}'
        values: "0.001x120"
      - series: 'coterie_storage_disk_bytes{job="orders",instance="n3:17946",store="raft"}'
        values: "100x120"
      - series: 'coterie_storage_room_bytes{job="orders",instance="n3:17946",store="raft"}'
        values: "50x120"
      - series: 'coterie_storage_reserve_bytes{job="orders",instance="n3:17946",store="raft"}'
        values: "12x120"
      - series: 'coterie_storage_map_bytes{job="orders",instance="n3:17946",store="raft"}'
        values: "100x120"
      - series: 'coterie_storage_used_bytes{job="orders",instance="n3:17946",store="raft"}'
        values: "50x120"
      - series: 'coterie_gossip_packets_dropped_total{job="orders",instance="n3:17946",reason="undecodable"}'
        values: "0+0x120"
      - series: 'coterie_room_events_total{job="orders",instance="n3:17946",room="replication",what="gaps"}'
        values: "0x120"
      - series: 'coterie_dropped_total{job="orders",instance="n3:17946",reason="told_NoQuorum"}'
        values: "7x120"
      - series: 'coterie_events_missed_total{job="orders",instance="n3:17946"}'
        values: "0x120"
      - series: 'coterie_log_records_dropped_total{job="orders",instance="n3:17946"}'
        values: "0x120"
      - series: 'coterie_tls_certificate_expiry_timestamp_seconds{job="orders",instance="n3:17946",certificate="node"}'
        values: "8640000x120"
      - series: 'coterie_fsync_seconds_bucket{job="orders",instance="n3:17946",le="0.001"}'
        values: "0+10x120"
      - series: 'coterie_fsync_seconds_bucket{job="orders",instance="n3:17946",le="+Inf"}'
        values: "0+10x120"
      - series: 'coterie_commit_seconds_bucket{job="orders",instance="n3:17946",le="0.001"}'
        values: "0+10x120"
      - series: 'coterie_commit_seconds_bucket{job="orders",instance="n3:17946",le="+Inf"}'
        values: "0+10x120"
      - series: 'go_cluster_repl_lag{job="orders",instance="n1:17946",topic="created"}'
        values: "3x120"
      - series: 'coterie_raft_peer_lag{job="orders",instance="n1:17946",node="n2"}'
        values: "2x120"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 29m
        exp_samples: []

  - name: "the slowest member stays behind"
    interval: 15s
    input_series:
      - series: 'go_cluster_repl_lag{job="orders",instance="n1:17946",topic="created"}'
        values: "5000x120"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 9m
        exp_samples: []
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 11m
        exp_samples:
          - labels: '{alertname="GoClusterReplicationLag"}'
            value: 1

  - name: "no member acknowledges; followers never have subscribers"
    interval: 15s
    input_series:
      - series: 'go_cluster_members_total{job="orders",instance="n1:17946"}'
        values: "2x8 1x112"
      - series: 'go_cluster_members_total{job="orders",instance="n2:17946"}'
        values: "2x120"
      - series: 'go_cluster_repl_subs{job="orders",instance="n1:17946"}'
        values: "0x120"
      - series: 'go_cluster_repl_subs{job="orders",instance="n2:17946"}'
        values: "0x120"
      - series: 'go_cluster_is_leader{job="orders",instance="n1:17946"}'
        values: "1x120"
      - series: 'go_cluster_is_leader{job="orders",instance="n2:17946"}'
        values: "0x120"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 4m
        exp_samples: []
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="GoClusterNoSubscribers"}'
            value: 1

  - name: "a cluster of one node never has subscribers"
    interval: 15s
    input_series:
      - series: 'go_cluster_repl_subs{job="small",instance="n1:17946"}'
        values: "0x120"
      - series: 'go_cluster_is_leader{job="small",instance="n1:17946"}'
        values: "1x120"
      - series: 'go_cluster_members_total{job="small",instance="n1:17946"}'
        values: "1x120"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 29m
        exp_samples: []

  - name: "a node is down; jobs without coterie nodes don't count"
    interval: 15s
    input_series:
      - series: 'up{job="orders",instance="n1:17946"}'
        values: "1x20 0x20"
      - series: 'coterie_build_info{job="orders",instance="n1:17946",version="0.1.0",python="3.12.1"}'
        values: "1x20 stale"
      - series: 'up{job="shop", instance="web"}'
        values: "0x40"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m30s
        exp_samples: []
      - expr: sum by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - labels: '{alertname="CoterieNodeDown"}'
            value: 1

  - name: "a frozen node fires an alert, and one that restarts for as long does not"
    interval: 15s
    input_series:
      - series: 'coterie_build_info{job="orders",instance="n1:17946"}'
        values: "1x3 stale"
      - series: 'up{job="orders",instance="n1:17946"}'
        values: "1x3 0x3"
      - series: 'scrape_duration_seconds{job="orders",instance="n1:17946"}'
        values: "0.01x3 10x3"
      - series: 'up{job="orders",instance="n2:17946"}'
        values: "1x3 0x3"
      - series: 'scrape_duration_seconds{job="orders",instance="n2:17946"}'
        values: "0.01x7"
    promql_expr_test:
      - expr: sum by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m30s
        exp_samples:
          - labels: '{alertname="CoterieNodeSilent", instance="n1:17946"}'
            value: 1

  - name: "an unreachable leader is named, and the follower that it has cut off is not"
    interval: 15s
    input_series:
      - series: 'coterie_unfit{job="orders",instance="n1:17946",cause="unreachable"}'
        values: "0x3 1x3"
      - series: 'coterie_unfit{job="orders",instance="n2:17946",cause="cut_off"}'
        values: "0x3 1 1 0 0"
    promql_expr_test:
      - expr: sum by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m15s
        exp_samples:
          - labels: '{alertname="CoterieNodeUnfit", instance="n1:17946"}'
            value: 1
    alert_rule_test:
      - alertname: CoterieNodeUnfit
        eval_time: 1m15s
        exp_alerts:
          - exp_labels: {job: orders, instance: "n1:17946", cause: unreachable, severity: critical}
            exp_annotations:
              summary: "Node n1:17946 can't serve: its incoming connections are dropped or refused"
              description: "The node is not ready, and can't replace a voter that fails. It continues by itself after the repair."
              runbook: docs/reference/monitoring.md#coterienodeunfit

  - name: "the targets of a job disappear; another job stays"
    interval: 15s
    input_series:
      - series: 'up{job="orders",instance="n1:17946"}'
        values: "1x20 stale"
      - series: 'coterie_build_info{job="orders",instance="n1:17946",version="0.1.0",python="3.12.1"}'
        values: "1x20 stale"
      - series: 'up{job="payments",instance="p1:17946"}'
        values: "1x100"
      - series: 'coterie_build_info{job="payments",instance="p1:17946",version="0.1.0",python="3.12.1"}'
        values: "1x100"
    promql_expr_test:
      - expr: sum by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: sum by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 11m
        exp_samples:
          - labels: '{alertname="CoterieNoTargets", job="orders"}'
            value: 1

  - name: "Prometheus has never seen a node"
    interval: 15s
    input_series:
      - series: 'up{job="shop", instance="web"}'
        values: "1x40"
    alert_rule_test:
      - alertname: CoterieNoTargets
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: Prometheus scrapes no node of any cluster
              description: "For 5 minutes Prometheus has had no target here. No other alert about these nodes can fire."
              runbook: docs/reference/monitoring.md#coterienotargets

  - name: "two of three voters remain; a cluster of one node is fine"
    interval: 15s
    input_series:
      - series: 'coterie_voters{job="orders",instance="n1:17946"}'
        values: "3x20 2x80"
      - series: 'coterie_voters_live{job="orders",instance="n1:17946"}'
        values: "3x20 2x80"
      - series: 'go_cluster_members_total{job="orders",instance="n1:17946"}'
        values: "3x20 2x80"
      - series: 'coterie_voters{job="small",instance="s1:17946"}'
        values: "1x100"
      - series: 'coterie_voters_live{job="small",instance="s1:17946"}'
        values: "1x100"
      - series: 'go_cluster_members_total{job="small",instance="s1:17946"}'
        values: "1x100"
    promql_expr_test:
      - expr: sum by (alertname, job) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 14m
        exp_samples: []
      - expr: sum by (alertname, job) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 16m
        exp_samples:
          - labels: '{alertname="CoterieFewVoters", job="orders"}'
            value: 1

  - name: "only one of three listed replicas has ever run"
    interval: 15s
    input_series:
      - series: 'coterie_voters{job="orders",instance="n1:17946"}'
        values: "1x100"
      - series: 'go_cluster_members_total{job="orders",instance="n1:17946"}'
        values: "1x100"
      - series: 'coterie_problem{job="orders",instance="n1:17946",kind="replicas_missing"}'
        values: "1x100"
    promql_expr_test:
      - expr: sum by (alertname, job) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 9m
        exp_samples: []
      - expr: sum by (alertname, job) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 11m
        exp_samples:
          - labels: '{alertname="CoterieFewVoters", job="orders"}'
            value: 1

  - name: "a snapshot fails"
    interval: 15s
    input_series:
      - series: 'coterie_snapshot_failures_total{job="orders",instance="n1:17946",purpose="node"}'
        values: "0x8 1x120"
      - series: 'coterie_snapshot_failures_total{job="orders",instance="n1:17946",purpose="backup"}'
        values: "0x128"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 1m
        exp_samples: []
      - expr: sum by (alertname, purpose) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 3m
        exp_samples:
          - labels: '{alertname="CoterieSnapshotFailed", purpose="node"}'
            value: 1
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 20m
        exp_samples: []

  - name: "no node leads, and no node knows a leader"
    interval: 15s
    input_series:
      - series: 'go_cluster_is_leader{job="orders",instance="n1:17946"}'
        values: "0x20"
      - series: 'go_cluster_is_leader{job="orders",instance="n2:17946"}'
        values: "0x20"
      - series: 'go_cluster_is_leader{job="orders",instance="n3:17946"}'
        values: "0x20"
      - series: 'coterie_leader_known{job="orders",instance="n1:17946"}'
        values: "0x20"
      - series: 'coterie_leader_known{job="orders",instance="n2:17946"}'
        values: "0x20"
      - series: 'coterie_leader_known{job="orders",instance="n3:17946"}'
        values: "0x20"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 15s
        exp_samples: []
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 45s
        exp_samples:
          - labels: '{alertname="CoterieNoLeader"}'
            value: 1
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 3m
        exp_samples:
          - labels: '{alertname="CoterieLeaderUnknown"}'
            value: 3
          - labels: '{alertname="CoterieNoLeader"}'
            value: 1

  - name: "one node of three is left, which is no quorum"
    interval: 15s
    input_series:
      - series: 'coterie_voters{job="orders",instance="n1:17946"}'
        values: "3x40"
      - series: 'coterie_voters{job="orders",instance="n2:17946"}'
        values: "3x10 stale"
      - series: 'coterie_voters{job="orders",instance="n3:17946"}'
        values: "3x10 stale"
      - series: 'coterie_voters_live{job="orders",instance="n1:17946"}'
        values: "3x12 1x28"
      - series: 'coterie_voters_live{job="orders",instance="n2:17946"}'
        values: "3x10 stale"
      - series: 'coterie_voters_live{job="orders",instance="n3:17946"}'
        values: "3x10 stale"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 3m
        exp_samples: []
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 5m
        exp_samples:
          - labels: '{alertname="CoterieNoQuorum"}'
            value: 1

  - name: "the quorum misses one voter of five"
    interval: 15s
    input_series:
      - series: 'coterie_voters{job="orders",instance="n1:17946"}'
        values: "5x40"
      - series: 'coterie_voters_live{job="orders",instance="n1:17946"}'
        values: "4x40"
      - series: 'go_cluster_is_leader{job="orders",instance="n1:17946"}'
        values: "1x40"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 30s
        exp_samples: []
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 2m
        exp_samples:
          - labels: '{alertname="CoterieVoterDown"}'
            value: 1

  - name: "a second cluster under the same job"
    interval: 15s
    input_series:
      - series: 'go_cluster_is_leader{job="orders",instance="n1:17946"}'
        values: "1x40"
      - series: 'go_cluster_is_leader{job="orders",instance="n2:17946"}'
        values: "1x40"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 30s
        exp_samples: []
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 2m
        exp_samples:
          - labels: '{alertname="CoterieTwoLeaders"}'
            value: 1

  - name: "the leader changes every minute"
    interval: 15s
    input_series:
      - series: 'go_cluster_leader_changes_total{job="orders",instance="n1:17946"}'
        values: "1 1 3 3 3 5 5 5 7 7 7 7 9 9 9 11 11 11 13 13 13 15x30"
      - series: 'go_cluster_leader_changes_total{job="orders",instance="n2:17946"}'
        values: "1 1 3 3 3 5 5 5 7 7 7 7 9 9 9 11 11 11 13 13 13 15x30"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 30s
        exp_samples: []
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 5m
        exp_samples:
          - labels: '{alertname="CoterieLeadershipFlaps"}'
            value: 1

  - name: "a rolling restart of three nodes, each of which leads once"
    interval: 15s
    input_series:
      - series: 'up{job="orders",instance="n1:17946"}'
        values: "1x8 0 0 1x60"
      - series: 'coterie_build_info{job="orders",instance="n1:17946",version="0.1.0",python="3.12.1"}'
        values: "1x8 _ _ 1x60"
      - series: 'coterie_leader_known{job="orders",instance="n1:17946"}'
        values: "1x8 _ _ 0 1x60"
      - series: 'go_cluster_is_leader{job="orders",instance="n1:17946"}'
        values: "1x8 _ _ 0x60"
      - series: 'go_cluster_is_leader{job="orders",instance="n2:17946"}'
        values: "0x8 0 1x60"
      - series: 'go_cluster_repl_subs{job="orders",instance="n2:17946"}'
        values: "0x8 0 0 1 2x60"
      - series: 'go_cluster_members_total{job="orders",instance="n2:17946"}'
        values: "3x8 2 2 3x60"
      - series: 'coterie_voters{job="orders",instance="n2:17946"}'
        values: "3x70"
      - series: 'coterie_voters_live{job="orders",instance="n2:17946"}'
        values: "3x8 2 2 3x60"
      - series: 'go_cluster_leader_changes_total{job="orders",instance="n3:17946"}'
        values: "1x8 3x7 5x7 7x60"
      - series: 'coterie_dropped_total{job="orders",instance="n3:17946",reason="answers_lost"}'
        values: "4x80"
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[15m:15s])
        eval_time: 15m
        exp_samples: []

  - name: "Prometheus starts to scrape an old node"
    interval: 15s
    input_series:
      - series: 'coterie_build_info{job="orders",instance="n1:17946",version="0.1.0",python="3.12.1"}'
        values: "1x240"
      - series: 'process_start_time_seconds{job="orders",instance="n1:17946"}'
        values: "-90000x240"
      - series: 'coterie_dead_letters_total{job="orders",instance="n1:17946",topic="created"}'
        values: "7x240"
      - series: 'coterie_dropped_total{job="orders",instance="n1:17946",reason="answers_lost"}'
        values: "7x240"
      - series: 'coterie_actor_restarts_total{job="orders",instance="n1:17946",concern="events"}'
        values: "1x240"
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing", alertname!="CoterieNoTargets"}[30m:15s])
        eval_time: 30m
        exp_samples: []

  - name: "a new node has its first dead letter"
    interval: 15s
    input_series:
      - series: 'process_start_time_seconds{job="orders",instance="n1:17946"}'
        values: "_x4 60x200"
      - series: 'coterie_build_info{job="orders",instance="n1:17946",version="0.1.0",python="3.12.1"}'
        values: "_x4 1x200"
      - series: 'coterie_dead_letters_total{job="orders",instance="n1:17946",topic="created"}'
        values: "_x6 1x200"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 2m
        exp_samples:
          - labels: '{alertname="CoterieDeadLetters"}'
            value: 1

  - name: "more topics than metric_topics"
    interval: 15s
    input_series:
      - series: 'coterie_topics_unlabelled{job="orders",instance="n1:17946"}'
        values: "0x4 44x60"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 5m
        exp_samples: []
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 7m
        exp_samples:
          - labels: '{alertname="CoterieTopicsTogether"}'
            value: 1

  - name: "a node has failed"
    interval: 15s
    input_series:
      - series: 'coterie_failed{job="orders",instance="n2:17946"}'
        values: "0x4 1x20"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 45s
        exp_samples: []
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 2m
        exp_samples:
          - labels: '{alertname="CoterieNodeFailed"}'
            value: 1

  - name: "a Raft server does not catch up"
    interval: 15s
    input_series:
      - series: 'coterie_raft_peer_lag{job="orders",instance="n1:17946",node="n3"}'
        values: "20000x80"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 9m
        exp_samples: []
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 11m
        exp_samples:
          - labels: '{alertname="CoteriePeerBehind"}'
            value: 1

  - name: "commits and syncs take a second"
    interval: 15s
    input_series:
      - series: 'coterie_commit_seconds_bucket{job="orders",instance="n1:17946",le="0.05"}'
        values: "0x120"
      - series: 'coterie_commit_seconds_bucket{job="orders",instance="n1:17946",le="1"}'
        values: "0+10x120"
      - series: 'coterie_commit_seconds_bucket{job="orders",instance="n1:17946",le="+Inf"}'
        values: "0+10x120"
      - series: 'coterie_fsync_seconds_bucket{job="orders",instance="n1:17946",le="0.05"}'
        values: "0x120"
      - series: 'coterie_fsync_seconds_bucket{job="orders",instance="n1:17946",le="1"}'
        values: "0+10x120"
      - series: 'coterie_fsync_seconds_bucket{job="orders",instance="n1:17946",le="+Inf"}'
        values: "0+10x120"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 9m
        exp_samples: []
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 16m
        exp_samples:
          - labels: '{alertname="CoterieCommitSlow"}'
            value: 1
          - labels: '{alertname="CoterieFsyncSlow"}'
            value: 1

  - name: "a disk hangs, and answers again"
    interval: 15s
    input_series:
      - series: 'coterie_storage_stalled_seconds{job="orders",instance="n1:17946",store="raft"}'
        values: "0x7 2 17 32 0x40"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 2m
        exp_samples: []
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 2m30s
        exp_samples:
          - labels: '{alertname="CoterieDiskStalled"}'
            value: 1
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 4m
        exp_samples: []

  - name: "a disk fills up"
    interval: 15s
    input_series:
      - series: 'coterie_storage_disk_bytes{job="orders",instance="n1:17946",store="raft"}'
        values: "100x120"
      - series: 'coterie_storage_room_bytes{job="orders",instance="n1:17946",store="raft"}'
        values: "50x10 8x40 2x70"
      - series: 'coterie_storage_reserve_bytes{job="orders",instance="n1:17946",store="raft"}'
        values: "4x120"
      - series: 'coterie_storage_disk_bytes{job="orders",instance="n2:17946",store="raft"}'
        values: "100x120"
      - series: 'coterie_storage_room_bytes{job="orders",instance="n2:17946",store="raft"}'
        values: "50x120"
      - series: 'coterie_storage_reserve_bytes{job="orders",instance="n2:17946",store="raft"}'
        values: "4x120"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 2m
        exp_samples: []
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 10m
        exp_samples:
          - labels: '{alertname="CoterieDiskNearlyFull"}'
            value: 1
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 20m
        exp_samples:
          - labels: '{alertname="CoterieDiskFull"}'
            value: 1
          - labels: '{alertname="CoterieDiskNearlyFull"}'
            value: 1

  - name: "one disk can't hold what the other nodes retain"
    interval: 15s
    input_series:
      - series: 'coterie_storage_disk_bytes{job="orders",instance="n1:17946",store="buffer"}'
        values: "1000x80"
      - series: 'coterie_storage_reserve_bytes{job="orders",instance="n1:17946",store="buffer"}'
        values: "100x80"
      - series: 'coterie_storage_used_bytes{job="orders",instance="n1:17946",store="buffer"}'
        values: "300x20 500x60"
      - series: 'coterie_storage_disk_bytes{job="orders",instance="n2:17946",store="buffer"}'
        values: "500x80"
      - series: 'coterie_storage_reserve_bytes{job="orders",instance="n2:17946",store="buffer"}'
        values: "60x80"
      - series: 'coterie_storage_used_bytes{job="orders",instance="n2:17946",store="buffer"}'
        values: "300x80"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 14m
        exp_samples: []
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 16m
        exp_samples:
          - labels: '{alertname="CoterieNoRoomToRebuild"}'
            value: 1

  - name: "a map is nearly full"
    interval: 15s
    input_series:
      - series: 'coterie_storage_used_bytes{job="orders",instance="n1:17946",store="raft"}'
        values: "95x80"
      - series: 'coterie_storage_map_bytes{job="orders",instance="n1:17946",store="raft"}'
        values: "100x80"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 9m
        exp_samples: []
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 11m
        exp_samples:
          - labels: '{alertname="CoterieMapNearlyFull"}'
            value: 1

  - name: "a handler hangs, and its lag grows"
    interval: 15s
    input_series:
      - series: 'coterie_inbox_age_seconds{job="orders",instance="n1:17946",concern="handler"}'
        values: "0+15x80"
      - series: 'coterie_delivery_lag{job="orders",instance="n1:17946",topic="created"}'
        values: "0 5000x80"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 1m30s
        exp_samples: []
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 5m
        exp_samples:
          - labels: '{alertname="CoterieHandlerStalled"}'
            value: 1
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 12m
        exp_samples:
          - labels: '{alertname="CoterieDeliveryLag"}'
            value: 1
          - labels: '{alertname="CoterieHandlerStalled"}'
            value: 1

  - name: "publishing continues without a slow member, also under a new leader"
    interval: 15s
    input_series:
      - series: 'coterie_slow_member{job="orders",instance="n1:17946",node="n3",topic="created"}'
        values: "_x4 1x4 stale"
      - series: 'coterie_slow_member{job="orders",instance="n2:17946",node="n3",topic="created"}'
        values: "_x8 1x20 stale"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 1m15s
        exp_samples: []
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 3m
        exp_samples:
          - labels: '{alertname="CoterieTopicBlocked"}'
            value: 1
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 10m
        exp_samples: []

  - name: "a handler keeps failing on one record, until that is a dead letter"
    interval: 15s
    input_series:
      - series: 'process_start_time_seconds{job="orders",instance="n1:17946"}'
        values: "0x240"
      - series: 'coterie_build_info{job="orders",instance="n1:17946",version="0.1.0",python="3.12.1"}'
        values: "1x240"
      - series: 'coterie_redelivered_total{job="orders",instance="n1:17946",topic="created"}'
        values: "0x4 1+10x40 400x200"
      - series: 'coterie_dead_letters_total{job="orders",instance="n1:17946",topic="created"}'
        values: "_x44 1x200"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 1m
        exp_samples: []
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 9m
        exp_samples:
          - labels: '{alertname="CoterieHandlerFails"}'
            value: 1
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 12m
        exp_samples:
          - labels: '{alertname="CoterieDeadLetters"}'
            value: 1
          - labels: '{alertname="CoterieHandlerFails"}'
            value: 1
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 40m
        exp_samples: []

  - name: "a handler fails on one record in a hundred, or once an hour, and succeeds the second time"
    interval: 15s
    input_series:
      - series: 'coterie_redelivered_total{job="orders",instance="n1:17946",topic="created"}'
        values: "0+30x120"
      - series: 'coterie_delivered_total{job="orders",instance="n1:17946",topic="created"}'
        values: "0+3000x120"
      - series: 'coterie_redelivered_total{job="orders",instance="n1:17946",topic="rare"}'
        values: "1x60 2x60"
      - series: 'coterie_delivered_total{job="orders",instance="n1:17946",topic="rare"}'
        values: "1x60 2x60"
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing", alertname!="CoterieNoTargets"}[30m:15s])
        eval_time: 30m
        exp_samples: []

  - name: "records were removed before a handler had them"
    interval: 15s
    input_series:
      - series: 'coterie_room_events_total{job="orders",instance="n1:17946",room="replication",what="gaps"}'
        values: "0x10 1x40"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 2m
        exp_samples: []
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 5m
        exp_samples:
          - labels: '{alertname="CoterieReplicationGap"}'
            value: 1

  - name: "a full disk removes undelivered records"
    interval: 15s
    input_series:
      - series: 'coterie_undelivered_dropped_total{job="orders",instance="n1:17946",topic="created"}'
        values: "_x10 100+100x40"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 5m
        exp_samples:
          - labels: '{alertname="CoterieReplicationGap"}'
            value: 1

  - name: "a full disk removes undelivered records once"
    interval: 15s
    input_series:
      - series: 'process_start_time_seconds{job="orders",instance="n1:17946"}'
        values: "0x400"
      - series: 'coterie_build_info{job="orders",instance="n1:17946",version="0.1.0",python="3.12.1"}'
        values: "1x400"
      - series: 'coterie_undelivered_dropped_total{job="orders",instance="n1:17946",topic="created"}'
        values: "_x20 100x380"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 4m
        exp_samples: []
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 7m
        exp_samples:
          - labels: '{alertname="CoterieReplicationGap"}'
            value: 1
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 80m
        exp_samples: []

  - name: "the first failure of a publish that nobody waited for"
    interval: 15s
    input_series:
      - series: 'process_start_time_seconds{job="orders",instance="n1:17946"}'
        values: "0x240"
      - series: 'coterie_build_info{job="orders",instance="n1:17946",version="0.1.0",python="3.12.1"}'
        values: "1x240"
      - series: 'coterie_dropped_total{job="orders",instance="n1:17946",reason="told_NoQuorum"}'
        values: "_x10 1x100"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 2m
        exp_samples: []
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 3m
        exp_samples:
          - labels: '{alertname="CoteriePublishesLost"}'
            value: 1
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 20m
        exp_samples: []

  - name: "an actor hangs; callbacks may"
    interval: 15s
    input_series:
      - series: 'coterie_inbox_age_seconds{job="orders",instance="n1:17946",concern="raft"}'
        values: "0 0+15x20"
      - series: 'coterie_inbox_age_seconds{job="orders",instance="n1:17946",concern="callbacks"}'
        values: "0+15x20"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 15s
        exp_samples: []
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 2m
        exp_samples:
          - labels: '{alertname="CoterieActorStalled"}'
            value: 1

  - name: "an actor crashed for the first time"
    interval: 15s
    input_series:
      - series: 'process_start_time_seconds{job="orders",instance="n1:17946"}'
        values: "0x240"
      - series: 'coterie_build_info{job="orders",instance="n1:17946",version="0.1.0",python="3.12.1"}'
        values: "1x240"
      - series: 'coterie_actor_restarts_total{job="orders",instance="n1:17946",concern="events"}'
        values: "_x10 1x200"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 2m
        exp_samples: []
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 3m
        exp_samples:
          - labels: '{alertname="CoterieActorCrashed"}'
            value: 1
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 30m
        exp_samples: []

  - name: "gossip is unhealthy and gets foreign packets"
    interval: 15s
    input_series:
      - series: 'coterie_gossip_health_score{job="orders",instance="n1:17946"}'
        values: "4x40"
      - series: 'coterie_gossip_packets_dropped_total{job="orders",instance="n1:17946",reason="undecodable"}'
        values: "0+5x40"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 15s
        exp_samples: []
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 8m
        exp_samples:
          - labels: '{alertname="CoterieGossipPacketsDropped"}'
            value: 1
          - labels: '{alertname="CoterieGossipUnhealthy"}'
            value: 1

  - name: "listeners and the log target are too slow"
    interval: 15s
    input_series:
      - series: 'coterie_events_missed_total{job="orders",instance="n1:17946"}'
        values: "0 0 3x40"
      - series: 'coterie_log_records_dropped_total{job="orders",instance="n1:17946"}'
        values: "0 0 3x40"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 15s
        exp_samples: []
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 1m
        exp_samples:
          - labels: '{alertname="CoterieEventsMissed"}'
            value: 1
          - labels: '{alertname="CoterieLogRecordsDropped"}'
            value: 1

  - name: "certificates expire in ten days and in one day"
    interval: 15s
    input_series:
      - series: 'coterie_tls_certificate_expiry_timestamp_seconds{job="orders",instance="n1:17946",certificate="node"}'
        values: "864000x10"
      - series: 'coterie_tls_certificate_expiry_timestamp_seconds{job="orders",instance="n2:17946",certificate="node"}'
        values: "86400x10"
      - series: 'coterie_tls_certificate_expiry_timestamp_seconds{job="orders",instance="n3:17946",certificate="ca"}'
        values: "86400000x10"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 1m
        exp_samples:
          - labels: '{alertname="CoterieCertificateExpires"}'
            value: 2
          - labels: '{alertname="CoterieCertificateExpiresSoon"}'
            value: 1

  - name: "certificates that are valid for a week or a day: one was just issued, two end soon"
    interval: 15s
    input_series:
      - series: 'coterie_tls_certificate_expiry_timestamp_seconds{job="orders",instance="n1:17946",certificate="node"}'
        values: "518400x10"
      - series: 'coterie_tls_certificate_start_timestamp_seconds{job="orders",instance="n1:17946",certificate="node"}'
        values: "-86400x10"
      - series: 'coterie_tls_certificate_expiry_timestamp_seconds{job="orders",instance="n2:17946",certificate="node"}'
        values: "86400x10"
      - series: 'coterie_tls_certificate_start_timestamp_seconds{job="orders",instance="n2:17946",certificate="node"}'
        values: "-518400x10"
      - series: 'coterie_tls_certificate_expiry_timestamp_seconds{job="orders",instance="n3:17946",certificate="node"}'
        values: "7200x10"
      - series: 'coterie_tls_certificate_start_timestamp_seconds{job="orders",instance="n3:17946",certificate="node"}'
        values: "-79200x10"
    promql_expr_test:
      - expr: sum by (alertname, instance) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 1m
        exp_samples:
          - labels: '{alertname="CoterieCertificateExpires", instance="n2:17946"}'
            value: 1
          - labels: '{alertname="CoterieCertificateExpires", instance="n3:17946"}'
            value: 1
          - labels: '{alertname="CoterieCertificateExpiresSoon", instance="n3:17946"}'
            value: 1

  - name: a node is killed, one loses its files, and a deployment has wrong settings
    interval: 15s
    input_series:
      - series: 'coterie_problem{job="orders", instance="n1:17946", kind="killed"}'
        values: "0x4 1x20 0x20"
      - series: 'coterie_problem{job="orders", instance="n4:17946", kind="failed"}'
        values: "0x4 1x20 0x20"
      - series: 'coterie_problem{job="orders", instance="n2:17946", kind="data_lost"}'
        values: "0x4 1x20 0x20"
      - series: 'coterie_problem{job="orders", instance="n2:17946", kind="damaged"}'
        values: "0x4 1x20 0x20"
      - series: 'coterie_problem{job="orders", instance="n3:17946", kind="settings_refused"}'
        values: "0x4 1x20 0x20"
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 3m
        exp_samples:
          - labels: '{alertname="CoterieNodeRestarted", instance="n1:17946"}'
            value: 1
          - labels: '{alertname="CoterieNodeRestarted", instance="n4:17946"}'
            value: 1
          - labels: '{alertname="CoterieDataLost", instance="n2:17946"}'
            value: 1
          - labels: '{alertname="CoterieDamage", instance="n2:17946"}'
            value: 1
          - labels: '{alertname="CoterieSettingsRefused", instance="n3:17946"}'
            value: 1
      - expr: count by (alertname, instance) (ALERTS{alertname!="CoterieNoTargets"})
        eval_time: 8m
        exp_samples: []

  - name: the handler of n1 returns after a reload, and n2 forgets one that does not
    interval: 15s
    input_series:
      - series: 'coterie_problem{job="orders", instance="n1:17946", kind="handler_ended"}'
        values: "0x4 1 0x300"
      - series: 'coterie_problem{job="orders", instance="n2:17946", kind="handler_ended"}'
        values: "0x4 1x3 0x300"
      - series: 'coterie_room_events_total{job="orders", instance="n2:17946", room="replication", what="handlers_forgotten"}'
        values: "0x8 1x300"
    promql_expr_test:
      - expr: count by (alertname, instance) (count_over_time(ALERTS{alertstate="firing", alertname="CoterieHandlerEnded"}[2m]))
        eval_time: 2m
        exp_samples:
          - labels: '{alertname="CoterieHandlerEnded", instance="n2:17946"}'
            value: 1
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing", alertname="CoterieHandlerEnded"})
        eval_time: 50m
        exp_samples:
          - labels: '{alertname="CoterieHandlerEnded", instance="n2:17946"}'
            value: 1
      - expr: ALERTS{alertname="CoterieHandlerEnded"}
        eval_time: 70m
        exp_samples: []

  - name: a deploy brings the worker of one task in time, and of another one late
    interval: 15s
    input_series:
      - series: 'go_cluster_is_leader{job="orders", instance="n1:17946"}'
        values: "1x99"
      - series: 'coterie_tasks{job="orders", instance="n1:17946", task="mail", state="waiting"}'
        values: "3x12 0x80"
      - series: 'coterie_task_oldest_seconds{job="orders", instance="n1:17946", task="mail"}'
        values: "0+15x12 0x80"
      - series: 'coterie_task_workers{job="orders", instance="n1:17946", task="mail"}'
        values: "0x12 2x80"
      - series: 'coterie_task_paused{job="orders", instance="n1:17946", task="mail"}'
        values: "0x99"
      - series: 'coterie_tasks{job="orders", instance="n1:17946", task="resize", state="waiting"}'
        values: "3x40 0x50"
      - series: 'coterie_task_oldest_seconds{job="orders", instance="n1:17946", task="resize"}'
        values: "0+15x40 0x50"
      - series: 'coterie_task_workers{job="orders", instance="n1:17946", task="resize"}'
        values: "0x40 2x50"
      - series: 'coterie_task_paused{job="orders", instance="n1:17946", task="resize"}'
        values: "0x99"
    promql_expr_test:
      - expr: count by (alertname, task) (ALERTS{alertstate="firing", alertname=~"Coterie(Task|Lock).*"})
        eval_time: 4m
        exp_samples: []
      - expr: count by (alertname, task) (ALERTS{alertstate="firing", alertname=~"Coterie(Task|Lock).*"})
        eval_time: 8m
        exp_samples:
          - labels: '{alertname="CoterieTasksWithoutWorker", task="resize"}'
            value: 1
      - expr: count by (alertname, task) (ALERTS{alertstate="firing", alertname=~"Coterie(Task|Lock).*"})
        eval_time: 12m
        exp_samples: []

  - name: tasks wait for a slot, and others are paused
    interval: 15s
    input_series:
      - series: 'go_cluster_is_leader{job="orders", instance="n1:17946"}'
        values: "1x99"
      - series: 'coterie_tasks{job="orders", instance="n1:17946", task="mail", state="waiting"}'
        values: "9x99"
      - series: 'coterie_task_oldest_seconds{job="orders", instance="n1:17946", task="mail"}'
        values: "0+15x99"
      - series: 'coterie_task_workers{job="orders", instance="n1:17946", task="mail"}'
        values: "2x99"
      - series: 'coterie_task_paused{job="orders", instance="n1:17946", task="mail"}'
        values: "0x99"
      - series: 'coterie_tasks{job="orders", instance="n1:17946", task="resize", state="waiting"}'
        values: "9x99"
      - series: 'coterie_task_oldest_seconds{job="orders", instance="n1:17946", task="resize"}'
        values: "3000+15x99"
      - series: 'coterie_task_workers{job="orders", instance="n1:17946", task="resize"}'
        values: "0x99"
      - series: 'coterie_task_paused{job="orders", instance="n1:17946", task="resize"}'
        values: "1x99"
    promql_expr_test:
      - expr: count by (alertname, task) (ALERTS{alertstate="firing", alertname=~"Coterie(Task|Lock).*"})
        eval_time: 5m
        exp_samples: []
      - expr: count by (alertname, task) (ALERTS{alertstate="firing", alertname=~"Coterie(Task|Lock).*"})
        eval_time: 7m
        exp_samples:
          - labels: '{alertname="CoterieTasksWaitLong", task="mail"}'
            value: 1
      - expr: count by (alertname, task) (ALERTS{alertstate="firing", alertname=~"Coterie(Task|Lock).*"})
        eval_time: 12m
        exp_samples:
          - labels: '{alertname="CoterieTasksWaitLong", task="mail"}'
            value: 1
          - labels: '{alertname="CoterieTasksPaused", task="resize"}'
            value: 1

  - name: a node that is cut off has old tasks
    interval: 15s
    input_series:
      - series: 'go_cluster_is_leader{job="orders", instance="n1:17946"}'
        values: "1x99"
      - series: 'go_cluster_is_leader{job="orders", instance="n2:17946"}'
        values: "0x99"
      - series: 'coterie_tasks{job="orders", instance="n2:17946", task="mail", state="waiting"}'
        values: "9x99"
      - series: 'coterie_task_oldest_seconds{job="orders", instance="n2:17946", task="mail"}'
        values: "0+15x99"
      - series: 'coterie_task_workers{job="orders", instance="n2:17946", task="mail"}'
        values: "2x99"
      - series: 'coterie_task_paused{job="orders", instance="n2:17946", task="mail"}'
        values: "0x99"
    promql_expr_test:
      - expr: count by (alertname, task) (ALERTS{alertstate="firing", alertname=~"Coterie(Task|Lock).*"})
        eval_time: 20m
        exp_samples: []

  - name: tasks fail, one is dropped, and an operator retries the others
    interval: 15s
    input_series:
      - series: 'go_cluster_is_leader{job="orders", instance="n1:17946"}'
        values: "1x99"
      - series: 'coterie_tasks{job="orders", instance="n1:17946", task="mail", state="failed"}'
        values: "0x4 7x40 0x50"
      - series: 'coterie_task_dropped_timestamp_seconds{job="orders", instance="n1:17946", task="mail"}'
        values: "0x12 180x80"
    promql_expr_test:
      - expr: count by (alertname, task) (ALERTS{alertstate="firing", alertname=~"Coterie(Task|Lock).*"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (alertname, task) (ALERTS{alertstate="firing", alertname=~"Coterie(Task|Lock).*"})
        eval_time: 2m
        exp_samples:
          - labels: '{alertname="CoterieTasksFailed", task="mail"}'
            value: 1
      - expr: count by (alertname, task) (ALERTS{alertstate="firing", alertname=~"Coterie(Task|Lock).*"})
        eval_time: 4m
        exp_samples:
          - labels: '{alertname="CoterieTasksFailed", task="mail"}'
            value: 1
          - labels: '{alertname="CoterieTasksDropped", task="mail"}'
            value: 1
      - expr: count by (alertname, task) (ALERTS{alertstate="firing", alertname=~"Coterie(Task|Lock).*"})
        eval_time: 19m
        exp_samples: []

  - name: the tasks grow to four fifths of their limit
    interval: 15s
    input_series:
      - series: 'go_cluster_is_leader{job="orders", instance="n1:17946"}'
        values: "1x99"
      - series: 'coterie_tasks_bytes{job="orders", instance="n1:17946"}'
        values: "79x12 80x12"
      - series: 'coterie_tasks_limit_bytes{job="orders", instance="n1:17946"}'
        values: "100x25"
    promql_expr_test:
      - expr: count by (alertname, task) (ALERTS{alertstate="firing", alertname=~"Coterie(Task|Lock).*"})
        eval_time: 3m
        exp_samples: []
      - expr: count by (alertname, task) (ALERTS{alertstate="firing", alertname=~"Coterie(Task|Lock).*"})
        eval_time: 5m
        exp_samples:
          - labels: '{alertname="CoterieTaskQueueNearlyFull"}'
            value: 1

  - name: a lock is held for more than an hour
    interval: 15s
    input_series:
      - series: 'go_cluster_is_leader{job="orders", instance="n1:17946"}'
        values: "1x99"
      - series: 'coterie_lock_oldest_seconds{job="orders", instance="n1:17946"}'
        values: "3400+15x30 0x20"
    promql_expr_test:
      - expr: count by (alertname, task) (ALERTS{alertstate="firing", alertname=~"Coterie(Task|Lock).*"})
        eval_time: 3m
        exp_samples: []
      - expr: count by (alertname, task) (ALERTS{alertstate="firing", alertname=~"Coterie(Task|Lock).*"})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="CoterieLockHeldLong"}'
            value: 1
      - expr: count by (alertname, task) (ALERTS{alertstate="firing", alertname=~"Coterie(Task|Lock).*"})
        eval_time: 9m
        exp_samples: []

  - name: jobs fail, hang and lose their process; others are paused, are deployed, or are stale on a follower
    interval: 15s
    input_series:
      - series: 'go_cluster_is_leader{job="orders", instance="n1:17946"}'
        values: "1x99"
      - series: 'go_cluster_is_leader{job="orders", instance="n2:17946"}'
        values: "0x99"
      - series: 'coterie_job_failures{job="orders", instance="n1:17946", job_name="report"}'
        values: "0x4 2x36 0x50"
      - series: 'coterie_job_overdue{job="orders", instance="n1:17946", job_name="sync"}'
        values: "1x40 0x50"
      - series: 'coterie_job_processes{job="orders", instance="n1:17946", job_name="old"}'
        values: "0x40 stale"
      - series: 'coterie_job_processes{job="orders", instance="n1:17946", job_name="deployed"}'
        values: "0x12 2x80"
      - series: 'coterie_job_failures{job="orders", instance="n1:17946", job_name="paused"}'
        values: "3x99"
      - series: 'coterie_job_processes{job="orders", instance="n1:17946", job_name="paused"}'
        values: "0x99"
      - series: 'coterie_job_paused{job="orders", instance="n1:17946", job_name="paused"}'
        values: "1x99"
      - series: 'coterie_job_failures{job="orders", instance="n2:17946", job_name="stale"}'
        values: "1x99"
    promql_expr_test:
      - expr: count by (alertname, job_name) (ALERTS{alertstate="firing", alertname=~"CoterieJob.*"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (alertname, job_name) (ALERTS{alertstate="firing", alertname=~"CoterieJob.*"})
        eval_time: 4m
        exp_samples:
          - labels: '{alertname="CoterieJobFails", job_name="report"}'
            value: 1
      - expr: count by (alertname, job_name) (ALERTS{alertstate="firing", alertname=~"CoterieJob.*"})
        eval_time: 8m
        exp_samples:
          - labels: '{alertname="CoterieJobFails", job_name="report"}'
            value: 1
          - labels: '{alertname="CoterieJobHangs", job_name="sync"}'
            value: 1
          - labels: '{alertname="CoterieJobWithoutProcess", job_name="old"}'
            value: 1
      - expr: count by (alertname, job_name) (ALERTS{alertstate="firing", alertname=~"CoterieJob.*"})
        eval_time: 12m
        exp_samples: []

  - name: the maps grow to four fifths of their limit
    interval: 15s
    input_series:
      - series: 'coterie_maps_bytes{job="orders", instance="n1:17946"}'
        values: "79x12 80x12"
      - series: 'coterie_maps_limit_bytes{job="orders", instance="n1:17946"}'
        values: "100x25"
    promql_expr_test:
      - expr: ALERTS{alertname="CoterieSharedMapsNearlyFull"}
        eval_time: 3m
        exp_samples: []
      - expr: count by (alertname, job) (ALERTS{alertstate="firing", alertname!="CoterieNoTargets"})
        eval_time: 5m
        exp_samples:
          - labels: '{alertname="CoterieSharedMapsNearlyFull", job="orders"}'
            value: 1

  - name: the texts that an operator reads
    interval: 15s
    input_series:
      - series: 'coterie_inbox_age_seconds{job="orders", instance="n2:17946", concern="handler"}'
        values: "90x20"
      - series: 'coterie_storage_disk_bytes{job="orders", instance="n2:17946", store="raft"}'
        values: "100x40"
      - series: 'coterie_storage_room_bytes{job="orders", instance="n2:17946", store="raft"}'
        values: "8x40"
    alert_rule_test:
      - alertname: CoterieHandlerStalled
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, job: orders, instance: "n2:17946", concern: handler}
            exp_annotations:
              summary: The handler of n2:17946 has not returned for 1m 30s
              description: "A message has waited that long for the application's handler. The node keeps its records."
              runbook: docs/reference/monitoring.md#coteriehandlerstalled
      - alertname: CoterieDiskNearlyFull
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: warning, job: orders, instance: "n2:17946", store: raft}
            exp_annotations:
              summary: 8B left on the disk of n2:17946 (raft)
              description: "If a quorum has less space than disk_reserve, the cluster refuses publishes. The nodes keep running."
              runbook: docs/reference/monitoring.md#coteriedisknearlyfull

  - name: a clock is off
    interval: 15s
    input_series:
      - series: 'go_cluster_is_leader{job="orders", instance="n1:17946"}'
        values: "1x99"
      - series: 'coterie_clock_offset_seconds{job="orders", instance="n1:17946", member="n1"}'
        values: "0x99"
      - series: 'coterie_clock_offset_seconds{job="orders", instance="n1:17946", member="n2"}'
        values: "1.5x99"
      - series: 'coterie_clock_offset_seconds{job="orders", instance="n1:17946", member="n3"}'
        values: "0x7 -600x20 0x70"
    promql_expr_test:
      - expr: count by (alertname, member) (ALERTS{alertstate="firing", alertname=~"CoterieClock.*"})
        eval_time: 2m
        exp_samples: []
      - expr: count by (alertname, member) (ALERTS{alertstate="firing", alertname=~"CoterieClock.*"})
        eval_time: 4m
        exp_samples:
          - labels: '{alertname="CoterieClockSkew", member="n3"}'
            value: 1
      - expr: count by (alertname, member) (ALERTS{alertstate="firing", alertname=~"CoterieClock.*"})
        eval_time: 9m
        exp_samples: []

  - name: work stands still for a quarter of an hour
    interval: 15s
    input_series:
      - series: 'go_cluster_is_leader{job="orders", instance="n1:17946"}'
        values: "1x99"
      - series: 'coterie_task_oldest_seconds{job="orders", instance="n1:17946", task="stuck"}'
        values: "0+15x99"
      - series: 'coterie_task_paused{job="orders", instance="n1:17946", task="stuck"}'
        values: "0x99"
      - series: 'coterie_task_outcomes_total{job="orders", instance="n1:17946", task="stuck", outcome="succeeded"}'
        values: "7x99"
      - series: 'coterie_task_oldest_seconds{job="orders", instance="n1:17946", task="busy"}'
        values: "0+15x99"
      - series: 'coterie_task_paused{job="orders", instance="n1:17946", task="busy"}'
        values: "0x99"
      - series: 'coterie_task_outcomes_total{job="orders", instance="n1:17946", task="busy", outcome="succeeded"}'
        values: "0+1x99"
      - series: 'coterie_task_oldest_seconds{job="orders", instance="n1:17946", task="paused"}'
        values: "0+15x99"
      - series: 'coterie_task_paused{job="orders", instance="n1:17946", task="paused"}'
        values: "1x99"
      - series: 'coterie_task_outcomes_total{job="orders", instance="n1:17946", task="paused", outcome="succeeded"}'
        values: "7x99"
      - series: 'coterie_job_overdue{job="orders", instance="n1:17946", job_name="hangs"}'
        values: "1x99"
      - series: 'coterie_job_processes{job="orders", instance="n1:17946", job_name="gone"}'
        values: "0x99"
      - series: 'coterie_job_processes{job="orders", instance="n1:17946", job_name="paused"}'
        values: "0x99"
      - series: 'coterie_job_paused{job="orders", instance="n1:17946", job_name="paused"}'
        values: "1x99"
      - series: 'coterie_slow_member{job="orders", instance="n1:17946", node="n2", topic="paid"}'
        values: "1x99"
    promql_expr_test:
      - expr: count by (alertname, severity, task, job_name, topic) (ALERTS{alertstate="firing", alertname=~"Coterie.*Still"})
        eval_time: 14m
        exp_samples: []
      - expr: count by (alertname, severity, task, job_name, topic) (ALERTS{alertstate="firing", alertname=~"Coterie.*Still"})
        eval_time: 16m
        exp_samples:
          - labels: '{alertname="CoterieTasksStandStill", severity="critical", task="stuck"}'
            value: 1
          - labels: '{alertname="CoterieJobStandsStill", severity="critical", job_name="hangs"}'
            value: 1
          - labels: '{alertname="CoterieJobStandsStill", severity="critical", job_name="gone"}'
            value: 1
          - labels: '{alertname="CoterieTopicStandsStill", severity="critical", topic="paid"}'
            value: 1

  - name: tasks and workers in trouble
    interval: 15s
    input_series:
      - series: 'go_cluster_is_leader{job="orders", instance="n1:17946"}'
        values: "1x99"
      - series: 'coterie_task_troubles{job="orders", instance="n1:17946", task="ocr", kind="frozen"}'
        values: "1x70 0x28"
      - series: 'coterie_task_troubles{job="orders", instance="n1:17946", task="mail", kind="frozen"}'
        values: "0x99"
      - series: 'coterie_task_troubles{job="orders", instance="n1:17946", task="ocr", kind="suspect"}'
        values: "1x70 0x28"
      - series: 'coterie_task_troubles{job="orders", instance="n1:17946", task="mail", kind="suspect"}'
        values: "0x99"
      - series: 'coterie_task_troubles{job="orders", instance="n1:17946", task="ocr", kind="cut_off"}'
        values: "1x70 0x28"
      - series: 'coterie_task_troubles{job="orders", instance="n1:17946", task="mail", kind="cut_off"}'
        values: "0x99"
      - series: 'coterie_task_troubles{job="orders", instance="n1:17946", task="ocr", kind="overdue"}'
        values: "1x70 0x28"
      - series: 'coterie_task_troubles{job="orders", instance="n1:17946", task="mail", kind="overdue"}'
        values: "0x99"
      - series: 'coterie_task_troubles{job="orders", instance="n1:17946", task="ocr", kind="undecodable"}'
        values: "1x70 0x28"
      - series: 'coterie_task_troubles{job="orders", instance="n1:17946", task="mail", kind="undecodable"}'
        values: "0x99"
      - series: 'coterie_task_troubles{job="orders", instance="n1:17946", task="ocr", kind="options"}'
        values: "1x70 0x28"
      - series: 'coterie_task_troubles{job="orders", instance="n1:17946", task="mail", kind="options"}'
        values: "0x99"
      - series: 'coterie_task_troubles{job="orders", instance="n1:17946", task="ocr", kind="functions"}'
        values: "1x70 0x28"
      - series: 'coterie_task_troubles{job="orders", instance="n1:17946", task="mail", kind="functions"}'
        values: "0x99"
    promql_expr_test:
      - expr: count by (alertname, task, kind) (ALERTS{alertstate="firing", alertname=~"Coterie(Task|Workers).*"})
        eval_time: 30s
        exp_samples:
          - labels: '{alertname="CoterieTaskFreezesProcess", kind="frozen", task="ocr"}'
            value: 1
          - labels: '{alertname="CoterieTaskSuspects", kind="suspect", task="ocr"}'
            value: 1
          - labels: '{alertname="CoterieTasksCutOff", kind="cut_off", task="ocr"}'
            value: 1
      - expr: count by (alertname, task, kind) (ALERTS{alertstate="firing", alertname=~"Coterie(Task|Workers).*"})
        eval_time: 2m
        exp_samples:
          - labels: '{alertname="CoterieTaskFreezesProcess", kind="frozen", task="ocr"}'
            value: 1
          - labels: '{alertname="CoterieTaskSuspects", kind="suspect", task="ocr"}'
            value: 1
          - labels: '{alertname="CoterieTasksCutOff", kind="cut_off", task="ocr"}'
            value: 1
          - labels: '{alertname="CoterieTasksOverdue", kind="overdue", task="ocr"}'
            value: 1
      - expr: count by (alertname, task, kind) (ALERTS{alertstate="firing", alertname=~"Coterie(Task|Workers).*"})
        eval_time: 14m
        exp_samples:
          - labels: '{alertname="CoterieTaskFreezesProcess", kind="frozen", task="ocr"}'
            value: 1
          - labels: '{alertname="CoterieTaskSuspects", kind="suspect", task="ocr"}'
            value: 1
          - labels: '{alertname="CoterieTasksCutOff", kind="cut_off", task="ocr"}'
            value: 1
          - labels: '{alertname="CoterieTasksOverdue", kind="overdue", task="ocr"}'
            value: 1
          - labels: '{alertname="CoterieTasksUndecodable", kind="undecodable", task="ocr"}'
            value: 1
      - expr: count by (alertname, task, kind) (ALERTS{alertstate="firing", alertname=~"Coterie(Task|Workers).*"})
        eval_time: 16m
        exp_samples:
          - labels: '{alertname="CoterieTaskFreezesProcess", kind="frozen", task="ocr"}'
            value: 1
          - labels: '{alertname="CoterieTaskSuspects", kind="suspect", task="ocr"}'
            value: 1
          - labels: '{alertname="CoterieTasksCutOff", kind="cut_off", task="ocr"}'
            value: 1
          - labels: '{alertname="CoterieTasksOverdue", kind="overdue", task="ocr"}'
            value: 1
          - labels: '{alertname="CoterieTasksUndecodable", kind="undecodable", task="ocr"}'
            value: 1
          - labels: '{alertname="CoterieWorkersDisagree", kind="options", task="ocr"}'
            value: 1
          - labels: '{alertname="CoterieWorkersDisagree", kind="functions", task="ocr"}'
            value: 1
      - expr: count by (alertname, task, kind) (ALERTS{alertstate="firing", alertname=~"Coterie(Task|Workers).*"})
        eval_time: 20m
        exp_samples: []

  - name: results go early
    interval: 15s
    input_series:
      - series: 'go_cluster_is_leader{job="orders", instance="n1:17946"}'
        values: "1x99"
      - series: 'coterie_task_evicted_timestamp_seconds{job="orders", instance="n1:17946", task="ocr"}'
        values: "0x7 120x90"
    promql_expr_test:
      - expr: count by (alertname, task) (ALERTS{alertstate="firing", alertname=~"CoterieResults.*"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (alertname, task) (ALERTS{alertstate="firing", alertname=~"CoterieResults.*"})
        eval_time: 3m
        exp_samples:
          - labels: '{alertname="CoterieResultsDropped", task="ocr"}'
            value: 1
      - expr: count by (alertname, task) (ALERTS{alertstate="firing", alertname=~"CoterieResults.*"})
        eval_time: 18m
        exp_samples: []

  - name: an actor hangs, and another one stops itself once
    interval: 15s
    input_series:
      - series: 'go_cluster_is_leader{job="orders", instance="n1:17946"}'
        values: "1x99"
      - series: 'coterie_named_actor_problem{job="orders", instance="n1:17946", name="billing", problem="hung"}'
        values: "1x70 stale"
      - series: 'coterie_named_actor_problem{job="orders", instance="n1:17946", name="mailer", problem="stopped"}'
        values: "1x4 stale"
    promql_expr_test:
      - expr: count by (alertname, name) (ALERTS{alertstate="firing", alertname=~"CoterieNamedActor.*"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (alertname, name) (ALERTS{alertstate="firing", alertname=~"CoterieNamedActor.*"})
        eval_time: 3m
        exp_samples:
          - labels: '{alertname="CoterieNamedActorProblem", name="billing"}'
            value: 1
      - expr: count by (alertname, name) (ALERTS{alertstate="firing", alertname=~"CoterieNamedActor.*"})
        eval_time: 16m
        exp_samples:
          - labels: '{alertname="CoterieNamedActorProblem", name="billing"}'
            value: 1
          - labels: '{alertname="CoterieNamedActorStandsStill", name="billing"}'
            value: 1
      - expr: count by (alertname, name) (ALERTS{alertstate="firing", alertname=~"CoterieNamedActor.*"})
        eval_time: 19m
        exp_samples: []

  - name: the messages of one actor wait, the timers of another are late, and a third one catches up
    interval: 15s
    input_series:
      - series: 'go_cluster_is_leader{job="orders", instance="n1:17946"}'
        values: "1x99"
      - series: 'coterie_named_actor_oldest_wait_seconds{job="orders", instance="n1:17946", name="cart"}'
        values: "0+15x99"
      - series: 'coterie_named_actor_timer_delay_seconds{job="orders", instance="n1:17946", name="device"}'
        values: "0+15x99"
      - series: 'coterie_named_actor_problem{job="orders", instance="n1:17946", name="device", problem="late"}'
        values: "1x99"
      - series: 'coterie_named_actor_timer_delay_seconds{job="orders", instance="n1:17946", name="mailer"}'
        values: "600x3 0x95"
    promql_expr_test:
      - expr: count by (alertname, name) (ALERTS{alertstate="firing", alertname=~"CoterieNamedActor.*"})
        eval_time: 5m
        exp_samples: []
      - expr: count by (alertname, name) (ALERTS{alertstate="firing", alertname=~"CoterieNamedActor.*"})
        eval_time: 9m
        exp_samples:
          - labels: '{alertname="CoterieNamedActorFallsBehind", name="cart"}'
            value: 1
          - labels: '{alertname="CoterieNamedActorFallsBehind", name="device"}'
            value: 1

  - name: refusals and timeouts for five minutes fire one alert, unlike a burst, a few timeouts or a pause
    interval: 15s
    input_series:
      - series: 'go_cluster_is_leader{job="orders", instance="n1:17946"}'
        values: "1x39"
      - series: 'coterie_named_actor_asks_accepted_total{job="orders", instance="n1:17946", name="refuses"}'
        values: "0+1500x39"
      - series: 'coterie_named_actor_asks_refused_total{job="orders", instance="n1:17946", name="refuses", queue="line"}'
        values: "0+900x20 18000x18"
      - series: 'coterie_named_actor_asks_timed_out_total{job="orders", instance="n1:17946", name="refuses"}'
        values: "0x39"
      - series: 'coterie_named_actor_asks_accepted_total{job="orders", instance="n1:17946", name="late"}'
        values: "0+1500x39"
      - series: 'coterie_named_actor_asks_refused_total{job="orders", instance="n1:17946", name="late", queue="line"}'
        values: "0x39"
      - series: 'coterie_named_actor_asks_timed_out_total{job="orders", instance="n1:17946", name="late"}'
        values: "0+900x20 18000x18"
      - series: 'coterie_named_actor_asks_accepted_total{job="orders", instance="n1:17946", name="piles"}'
        values: "0+1500x39"
      - series: 'coterie_named_actor_asks_refused_total{job="orders", instance="n1:17946", name="piles", queue="line"}'
        values: "0x39"
      - series: 'coterie_named_actor_asks_timed_out_total{job="orders", instance="n1:17946", name="piles"}'
        values: "0x39"
      - series: 'coterie_named_actor_problem{job="orders", instance="n1:17946", name="piles", problem="overloaded"}'
        values: "1x39"
      - series: 'coterie_named_actor_asks_accepted_total{job="orders", instance="n1:17946", name="burst"}'
        values: "0+1500x39"
      - series: 'coterie_named_actor_asks_refused_total{job="orders", instance="n1:17946", name="burst", queue="line"}'
        values: "0x7 9000x31"
      - series: 'coterie_named_actor_asks_timed_out_total{job="orders", instance="n1:17946", name="burst"}'
        values: "0x7 9000x31"
      - series: 'coterie_named_actor_asks_accepted_total{job="orders", instance="n1:17946", name="few"}'
        values: "0+1500x39"
      - series: 'coterie_named_actor_asks_refused_total{job="orders", instance="n1:17946", name="few", queue="line"}'
        values: "0x39"
      - series: 'coterie_named_actor_asks_timed_out_total{job="orders", instance="n1:17946", name="few"}'
        values: "0+30x39"
      - series: 'coterie_named_actor_asks_accepted_total{job="orders", instance="n1:17946", name="paused"}'
        values: "0+1500x39"
      - series: 'coterie_named_actor_asks_refused_total{job="orders", instance="n1:17946", name="paused", queue="line"}'
        values: "0x39"
      - series: 'coterie_named_actor_asks_timed_out_total{job="orders", instance="n1:17946", name="paused"}'
        values: "0+1500x39"
      - series: 'coterie_named_actor_problem{job="orders", instance="n1:17946", name="paused", problem="paused"}'
        values: "1x39"
    promql_expr_test:
      - expr: count by (alertname, name) (ALERTS{alertstate="firing", name!=""})
        eval_time: 3m
        exp_samples:
          - labels: '{alertname="CoterieNamedActorAsksUnanswered", name="refuses"}'
            value: 1
          - labels: '{alertname="CoterieNamedActorAsksUnanswered", name="late"}'
            value: 1
          - labels: '{alertname="CoterieNamedActorAsksUnanswered", name="piles"}'
            value: 1
          - labels: '{alertname="CoterieNamedActorProblem", name="paused"}'
            value: 1
      - expr: count by (alertname, name) (ALERTS{alertstate="firing", name!=""})
        eval_time: 4m30s
        exp_samples:
          - labels: '{alertname="CoterieNamedActorAsksUnanswered", name="refuses"}'
            value: 1
          - labels: '{alertname="CoterieNamedActorAsksUnanswered", name="late"}'
            value: 1
          - labels: '{alertname="CoterieNamedActorAsksUnanswered", name="piles"}'
            value: 1
          - labels: '{alertname="CoterieNamedActorProblem", name="paused"}'
            value: 1
      - expr: count by (alertname, name) (ALERTS{alertstate="firing", name!=""})
        eval_time: 7m
        exp_samples:
          - labels: '{alertname="CoterieNamedActorAsksUnanswered", name="piles"}'
            value: 1
          - labels: '{alertname="CoterieNamedActorProblem", name="paused"}'
            value: 1

  - name: one of several methods raises from the fifth minute to the seventh
    interval: 15s
    input_series:
      - series: 'go_cluster_is_leader{job="orders", instance="n1:17946"}'
        values: "1x99"
      - series: 'coterie_named_actor_calls_total{job="orders", instance="n1:17946", name="cart", method="add", outcome="succeeded"}'
        values: "0+9000x99"
      - series: 'coterie_named_actor_calls_total{job="orders", instance="n1:17946", name="cart", method="pay", outcome="succeeded"}'
        values: "0+500x20 10000x7 10500+500x70"
      - series: 'coterie_named_actor_calls_total{job="orders", instance="n1:17946", name="cart", method="pay", outcome="failed"}'
        values: "0x20 500+500x7 4000x70"
    promql_expr_test:
      - expr: count by (alertname, name) (ALERTS{alertstate="firing", severity="critical", name!=""})
        eval_time: 5m
        exp_samples: []
      - expr: count by (alertname, name) (ALERTS{alertstate="firing", severity="critical", name!=""})
        eval_time: 7m
        exp_samples:
          - labels: '{alertname="CoterieNamedActorCallsFail", name="cart"}'
            value: 1
      - expr: count by (alertname, name) (ALERTS{alertstate="firing", severity="critical", name!=""})
        eval_time: 10m
        exp_samples: []

  - name: with endless retries, its keys are stuck for those two minutes
    interval: 15s
    input_series:
      - series: 'go_cluster_is_leader{job="orders", instance="n1:17946"}'
        values: "1x99"
      - series: 'coterie_named_actor_keys{job="orders", instance="n1:17946", name="cart", state="stored"}'
        values: "10000x99"
      - series: 'coterie_named_actor_keys{job="orders", instance="n1:17946", name="cart", state="stuck"}'
        values: "0x20 500+500x7 0x70"
    promql_expr_test:
      - expr: count by (alertname, name) (ALERTS{alertstate="firing", severity="critical", name!=""})
        eval_time: 5m
        exp_samples: []
      - expr: count by (alertname, name) (ALERTS{alertstate="firing", severity="critical", name!=""})
        eval_time: 7m
        exp_samples:
          - labels: '{alertname="CoterieNamedActorKeysStuck", name="cart"}'
            value: 1
      - expr: count by (alertname, name) (ALERTS{alertstate="firing", severity="critical", name!=""})
        eval_time: 8m
        exp_samples: []

  - name: one stuck key, one hung key and refused asks wake nobody
    interval: 15s
    input_series:
      - series: 'go_cluster_is_leader{job="orders", instance="n1:17946"}'
        values: "1x99"
      - series: 'coterie_named_actor_keys{job="orders", instance="n1:17946", name="cart", state="stored"}'
        values: "10000x99"
      - series: 'coterie_named_actor_keys{job="orders", instance="n1:17946", name="cart", state="stuck"}'
        values: "1x99"
      - series: 'coterie_named_actor_keys{job="orders", instance="n1:17946", name="cart", state="hung"}'
        values: "1x99"
      - series: 'coterie_named_actor_problem{job="orders", instance="n1:17946", name="cart", problem="stuck_keys"}'
        values: "1x99"
      - series: 'coterie_named_actor_problem{job="orders", instance="n1:17946", name="cart", problem="hung_keys"}'
        values: "1x99"
      - series: 'coterie_named_actor_waiting{job="orders", instance="n1:17946", name="cart"}'
        values: "0+100x99"
      - series: 'coterie_named_actor_calls_total{job="orders", instance="n1:17946", name="cart", method="pay", outcome="failed"}'
        values: "0 1x98"
      - series: 'coterie_named_actor_calls_total{job="orders", instance="n1:17946", name="cart", method="pay", outcome="failed_again"}'
        values: "0+300x99"
      - series: 'coterie_named_actor_calls_total{job="orders", instance="n1:17946", name="cart", method="add", outcome="refused"}'
        values: "0+300x99"
    promql_expr_test:
      - expr: count by (alertname, name) (ALERTS{alertstate="firing", severity="critical", name!=""})
        eval_time: 3m
        exp_samples: []
      - expr: count by (alertname, name) (ALERTS{alertstate="firing", severity="critical", name!=""})
        eval_time: 20m
        exp_samples: []

  - name: calls hang in all slots of one class, in many of another, and in a paused one
    interval: 15s
    input_series:
      - series: 'go_cluster_is_leader{job="orders", instance="n1:17946"}'
        values: "1x99"
      - series: 'coterie_named_actor_keys{job="orders", instance="n1:17946", name="cart", state="stored"}'
        values: "10000x99"
      - series: 'coterie_named_actor_problem{job="orders", instance="n1:17946", name="cart", problem="hung_keys"}'
        values: "1x99"
      - series: 'coterie_named_actor_waiting{job="orders", instance="n1:17946", name="cart"}'
        values: "5000x99"
      - series: 'coterie_named_actor_keys{job="orders", instance="n1:17946", name="trial", state="stored"}'
        values: "5000x99"
      - series: 'coterie_named_actor_waiting{job="orders", instance="n1:17946", name="trial"}'
        values: "5000x99"
      - series: 'coterie_named_actor_open_waits{job="orders", instance="n1:17946", name="trial"}'
        values: "4999x99"
      - series: 'coterie_named_actor_problem{job="orders", instance="n1:17946", name="trial", problem="hung_keys"}'
        values: "1x99"
      - series: 'coterie_named_actor_keys{job="orders", instance="n1:17946", name="device", state="hung"}'
        values: "16x99"
      - series: 'coterie_named_actor_problem{job="orders", instance="n1:17946", name="device", problem="hung_keys"}'
        values: "1x99"
      - series: 'coterie_named_actor_keys{job="orders", instance="n1:17946", name="order", state="hung"}'
        values: "16x99"
      - series: 'coterie_named_actor_problem{job="orders", instance="n1:17946", name="order", problem="hung_keys"}'
        values: "1x99"
      - series: 'coterie_named_actor_problem{job="orders", instance="n1:17946", name="order", problem="paused"}'
        values: "1x99"
    promql_expr_test:
      - expr: count by (alertname, name) (ALERTS{alertstate="firing", severity="critical", name!=""})
        eval_time: 4m
        exp_samples: []
      - expr: count by (alertname, name) (ALERTS{alertstate="firing", severity="critical", name!=""})
        eval_time: 6m
        exp_samples:
          - labels: '{alertname="CoterieNamedActorKeysHung", name="cart"}'
            value: 1
          - labels: '{alertname="CoterieNamedActorKeysHung", name="device"}'
            value: 1

  - name: one bucket fails through an election, one fails briefly, one leader lacks the setting, and one cluster has no archive
    interval: 15s
    input_series:
      - series: 'coterie_archive_configured{job="outage", instance="n1:17946"}'
        values: "1x99"
      - series: 'coterie_archive_behind_seconds{job="outage", instance="n1:17946"}'
        values: "0+15x15 stale"
      - series: 'coterie_archive_behind_seconds{job="outage", instance="n2:17946"}'
        values: "_x17 0+15x40 1x42"
      - series: 'coterie_archive_configured{job="brief", instance="n1:17946"}'
        values: "1x99"
      - series: 'coterie_archive_behind_seconds{job="brief", instance="n1:17946"}'
        values: "1x12 15+15x7 1x79"
      - series: 'coterie_archive_configured{job="half", instance="n1:17946"}'
        values: "0x99"
      - series: 'coterie_archive_configured{job="half", instance="n2:17946"}'
        values: "1x99"
      - series: 'coterie_archive_behind_seconds{job="half", instance="n2:17946"}'
        values: "_x60 1x39"
      - series: 'coterie_archive_configured{job="none", instance="n1:17946"}'
        values: "0x99"
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing", alertname=~"CoterieArchive.*"})
        eval_time: 4m
        exp_samples: []
      - expr: count by (alertname, job) (ALERTS{alertstate="firing", alertname=~"CoterieArchive.*"})
        eval_time: 7m
        exp_samples:
          - labels: '{alertname="CoterieArchiveBehind", job="outage"}'
            value: 1
          - labels: '{alertname="CoterieArchiveStopped", job="half"}'
            value: 1
      - expr: count_over_time(ALERTS{alertstate="firing", alertname=~"CoterieArchive.*", job=~"brief|none"}[20m])
        eval_time: 20m
        exp_samples: []
      - expr: count by (alertname, job) (ALERTS{alertstate="firing", alertname=~"CoterieArchive.*"})
        eval_time: 20m
        exp_samples: []
