# Tests of rules.yml with scenarios that last for days, evaluated every five minutes. Run them with
#   promtool test rules rules_days_test.yml

rule_files:
  - rules.yml

evaluation_interval: 5m

tests:
  - name: "a backup every day, then none; and a restart after the last one"
    interval: 5m
    input_series:
      - series: 'coterie_build_info{job="orders",instance="n1:17946",version="0.1.0",python="3.12.1"}'
        values: "1x1000"
      - series: 'up{job="orders",instance="n1:17946"}'
        values: "1x1000"
      - series: 'coterie_backup_timestamp_seconds{job="orders",instance="n1:17946"}'
        values: "0x12 3600x288 90000x12 0x700"
      # This cluster has an archive instead of backups.
      - series: 'coterie_build_info{job="archived",instance="n1:17946",version="0.11.0",python="3.12.1"}'
        values: "1x1000"
      - series: 'up{job="archived",instance="n1:17946"}'
        values: "1x1000"
      - series: 'coterie_backup_timestamp_seconds{job="archived",instance="n1:17946"}'
        values: "0x1000"
      - series: 'coterie_archive_behind_seconds{job="archived",instance="n1:17946"}'
        values: "1x1000"
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 25h
        exp_samples: []
      - expr: sum by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 50h
        exp_samples: []
      - expr: sum by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 53h
        exp_samples:
          - labels: '{alertname="CoterieBackupTooOld"}'
            value: 1

  - name: "n1 was away for longer than the retention, and has its gap before the first scrape; n4 is new, and lacks what came before it"
    interval: 5m
    input_series:
      - series: 'coterie_build_info{job="orders",instance="n1:17946",version="0.1.0",python="3.12.1"}'
        values: "1x12 _x36 1x40"
      - series: 'process_start_time_seconds{job="orders",instance="n1:17946"}'
        values: "0x12 _x36 14700x40"
      - series: 'coterie_room_events_total{job="orders",instance="n1:17946",room="replication",what="gaps"}'
        values: "0x12 _x36 1x40"
      - series: 'coterie_build_info{job="orders",instance="n4:17946",version="0.1.0",python="3.12.1"}'
        values: "_x49 1x40"
      - series: 'process_start_time_seconds{job="orders",instance="n4:17946"}'
        values: "_x49 14700x40"
      - series: 'coterie_room_events_total{job="orders",instance="n4:17946",room="replication",what="gaps"}'
        values: "_x49 1x40"
    promql_expr_test:
      - expr: sum by (alertname, instance) (ALERTS{alertstate="firing", alertname="CoterieReplicationGap"})
        eval_time: 4h
        exp_samples: []
      - expr: sum by (alertname, instance) (ALERTS{alertstate="firing", alertname="CoterieReplicationGap"})
        eval_time: 4h30m
        exp_samples:
          - labels: '{alertname="CoterieReplicationGap", instance="n1:17946"}'
            value: 1
      - expr: sum by (alertname, instance) (ALERTS{alertstate="firing", alertname="CoterieReplicationGap"})
        eval_time: 6h
        exp_samples: []
