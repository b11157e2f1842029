# Alert rules for coterie clusters. docs/reference/monitoring.md says what to do for each alert.
#
# Use one job per cluster, because rules about a whole cluster group by `job`. Check and test the rules with
#   promtool check rules rules.yml && promtool test rules rules_test.yml rules_days_test.yml
#
# `increase` misses the first event of a counter with labels, because the series begins with this event. Therefore, the rules for such counters also match a new
# series if Prometheus scraped its node before, or if the node has just started. They ignore nodes that Prometheus hasn't scraped for a while.

groups:
  # The two rules from go-cluster's guide.
  - name: go-cluster
    rules:
      - alert: GoClusterReplicationLag
        expr: go_cluster_repl_lag > 1000
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Topic {{ $labels.topic }}: the slowest member is {{ $value }} records behind"
          description: "For 10 minutes a member has been more than 1000 records behind the leader {{ $labels.instance }} on {{ $labels.topic }}. At repl_window records, publishing waits for it."
          runbook: docs/reference/monitoring.md#goclusterreplicationlag

      - alert: GoClusterNoSubscribers
        expr: >-
          go_cluster_repl_subs == 0 and on (job, instance) go_cluster_is_leader == 1
          and on (job, instance) max_over_time(go_cluster_members_total[1h]) > 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "No member acknowledges records to the leader {{ $labels.instance }}"
          description: "For 5 minutes no other member has acknowledged a record. Published records reach nobody else."
          runbook: docs/reference/monitoring.md#goclusternosubscribers

  - name: coterie-cluster
    rules:
      - alert: CoterieNodeDown
        expr: up == 0 and on (job) group by (job) (count_over_time(coterie_build_info[1d]))
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.instance }} cannot be scraped"
          description: "The management API of {{ $labels.instance }} has not answered for a minute. The process has ended, hangs, or is unreachable."
          runbook: docs/reference/monitoring.md#coterienodedown

      # A node that has stopped for a deploy refuses the connection at once. These scrapes end at their timeout.
      - alert: CoterieNodeSilent
        expr: up == 0 and scrape_duration_seconds > 0.4 and on (job) group by (job) (count_over_time(coterie_build_info[1d]))
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.instance }} is frozen, or its incoming connections are dropped"
          description: "For 30 seconds each scrape of {{ $labels.instance }} has timed out. Check its process, its host and its firewall."
          runbook: docs/reference/monitoring.md#coterienodesilent

      # Healthy followers are cut off too, until an unreachable leader has handed over. So that cause must last longer.
      - alert: CoterieNodeUnfit
        expr: coterie_unfit{cause!="cut_off"} == 1 or min_over_time(coterie_unfit{cause="cut_off"}[45s]) == 1
        for: 15s
        labels:
          severity: critical
        annotations:
          summary: >-
            Node {{ $labels.instance }} can't serve:
            {{ if eq $labels.cause "disk_full" }}its disk is full
            {{- else if eq $labels.cause "disk_stalled" }}its disk does not answer
            {{- else if eq $labels.cause "damaged" }}its files are damaged
            {{- else if eq $labels.cause "odd" }}its state differs from that of the other replicas
            {{- else if eq $labels.cause "unreachable" }}its incoming connections are dropped or refused
            {{- else }}it can't reach the leader{{ end }}
          description: "The node is not ready, and can't replace a voter that fails. It continues by itself after the repair."
          runbook: docs/reference/monitoring.md#coterienodeunfit

      - alert: CoterieNoTargets
        expr: >-
          group by (job) (count_over_time(coterie_build_info[1d])) unless on (job) up
          or absent_over_time(coterie_build_info[1d])
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "Prometheus scrapes no node of {{ or $labels.job `any cluster` }}"
          description: "For 5 minutes Prometheus has had no target here. No other alert about these nodes can fire."
          runbook: docs/reference/monitoring.md#coterienotargets

      - alert: CoterieNoLeader
        expr: sum by (job) (go_cluster_is_leader) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "Cluster {{ $labels.job }} has no leader"
          description: "No reachable node has led for 30 seconds. An election takes a second or two. Publishes and writes wait, and fail at their deadlines."
          runbook: docs/reference/monitoring.md#coterienoleader

      - alert: CoterieNoQuorum
        expr: max by (job) (coterie_voters_live) < floor(max by (job) (coterie_voters) / 2) + 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "Cluster {{ $labels.job }} has no quorum: {{ $value }} voters are alive"
          description: "Too few voters are alive to decide anything. Writes fail until enough of them are back."
          runbook: docs/reference/monitoring.md#coterienoquorum

      - alert: CoterieTwoLeaders
        expr: sum by (job) (go_cluster_is_leader) > 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Job {{ $labels.job }} has {{ $value }} leaders"
          description: "Either two clusters share this job, or a node without seeds formed a second cluster."
          runbook: docs/reference/monitoring.md#coterietwoleaders

      - alert: CoterieVoterDown
        expr: coterie_voters - coterie_voters_live > 0 and on (job, instance) go_cluster_is_leader == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} voters don't answer the leader {{ $labels.instance }}"
          description: "The cluster still has a quorum. The status shows how many more voters may fail."
          runbook: docs/reference/monitoring.md#coterievoterdown

      - alert: CoterieFewVoters
        expr: >-
          max by (job) (coterie_voters) < 3
          and on (job) (max by (job) (max_over_time(go_cluster_members_total[1h])) > 1
          or max by (job) (coterie_problem{kind="replicas_missing"}) == 1)
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Cluster {{ $labels.job }} has {{ $value }} voters"
          description: "With fewer than three voters, one failure stops the cluster. With one replica, all data has one copy."
          runbook: docs/reference/monitoring.md#coteriefewvoters

      - alert: CoterieLeaderUnknown
        expr: coterie_leader_known == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} knows no leader"
          description: "For a minute {{ $labels.instance }} has known no leader. If other nodes have one, a firewall or the network cuts this node off from them."
          runbook: docs/reference/monitoring.md#coterieleaderunknown

      - alert: CoterieLeadershipFlaps
        expr: max by (job) (increase(go_cluster_leader_changes_total[10m])) > 8
        labels:
          severity: warning
        annotations:
          summary: "Cluster {{ $labels.job }} changes its leader again and again"
          description: "A node saw {{ $value | humanize }} leader changes within 10 minutes. Each election counts as two."
          runbook: docs/reference/monitoring.md#coterieleadershipflaps

      - alert: CoterieNodeFailed
        expr: coterie_failed == 1
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.instance }} has failed"
          description: "Its disk or one of its actors failed. It neither votes nor serves requests. Its status shows the reason."
          runbook: docs/reference/monitoring.md#coterienodefailed

      - alert: CoterieClockSkew
        expr: max by (job, member) (abs(coterie_clock_offset_seconds)) >= 2
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The clock of {{ $labels.member }} is off by {{ $value | humanizeDuration }}"
          description: "Delayed tasks and jobs start at the wrong time. Locks and the order of writes don't depend on this clock."
          runbook: docs/reference/monitoring.md#coterieclockskew

      - alert: CoteriePeerBehind
        expr: coterie_raft_peer_lag > 10000
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Raft server {{ $labels.node }} is {{ $value }} entries behind"
          description: "For 10 minutes {{ $labels.node }} has not caught up with the leader {{ $labels.instance }}. Until then it can't replace a failed server."
          runbook: docs/reference/monitoring.md#coteriepeerbehind

  - name: coterie-backup
    rules:
      # A healthy leader can't send a snapshot to a full disk, which has an alert of its own.
      - alert: CoterieSnapshotFailed
        expr: >-
          increase(coterie_snapshot_failures_total{purpose!="node"}[15m]) > 0
          or (increase(coterie_snapshot_failures_total{purpose="node"}[15m]) > 0
          unless on (job) max_over_time(coterie_unfit{cause="disk_full"}[16m]) == 1)
        labels:
          severity: warning
        annotations:
          summary: "A snapshot of {{ $labels.instance }} failed ({{ $labels.purpose }})"
          description: "Purpose `node`: a server that is far behind can't catch up. Purpose `backup`: there is no new backup. The log of {{ $labels.instance }} has the reason."
          runbook: docs/reference/monitoring.md#coteriesnapshotfailed

      # Compares the latest backup with the time of a scrape 26 hours ago. The range also finds a backup from before a restart.
      # A cluster that uploads to an archive needs no backups.
      - alert: CoterieBackupTooOld
        expr: >-
          max by (job) (max_over_time(coterie_backup_timestamp_seconds[26h]))
          < min by (job) (timestamp(coterie_build_info offset 26h))
          unless on (job) coterie_archive_behind_seconds
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Cluster {{ $labels.job }} has had no backup for 26 hours"
          description: "No node of {{ $labels.job }} has sent a complete backup within 26 hours. Backups of stopped nodes don't count."
          runbook: docs/reference/monitoring.md#coteriebackuptooold

      # A new leader counts from its election. The range keeps the alert through elections and restarts.
      - alert: CoterieArchiveBehind
        expr: max by (job) (max_over_time(coterie_archive_behind_seconds[2m])) > 30
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The archive of {{ $labels.job }} is {{ $value | humanizeDuration }} behind"
          description: "A restore would lack the writes of that time. `coterie status` says why the archive doesn't catch up."
          runbook: docs/reference/monitoring.md#coteriearchivebehind

      - alert: CoterieArchiveStopped
        expr: max by (job) (coterie_archive_configured) == 1 unless on (job) coterie_archive_behind_seconds
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "No node of {{ $labels.job }} uploads to the archive"
          description: "Replicas have the setting `archive`, but the leader lacks it, or there is no leader."
          runbook: docs/reference/monitoring.md#coteriearchivestopped

  - name: coterie-disk
    rules:
      - alert: CoterieCommitSlow
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(coterie_commit_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Commits on {{ $labels.instance }} take {{ $value | humanizeDuration }}"
          description: "One batch in a hundred takes more than half a second from packing to commit. Disks, network or processors of a quorum are slow."
          runbook: docs/reference/monitoring.md#coteriecommitslow

      - alert: CoterieFsyncSlow
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(coterie_fsync_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }} to sync"
          description: "One transaction of the Raft log in a hundred takes more than 100 ms. A disk that is too slow costs the leadership."
          runbook: docs/reference/monitoring.md#coteriefsyncslow

      - alert: CoterieDiskStalled
        expr: coterie_storage_stalled_seconds > 3
        labels:
          severity: critical
        annotations:
          summary: "The disk of {{ $labels.instance }} ({{ $labels.store }}) has not answered for {{ $value | humanizeDuration }}"
          description: "A write waits for a disk that hangs. The node neither leads nor votes until the disk answers."
          runbook: docs/reference/monitoring.md#coteriediskstalled

      - alert: CoterieDiskNearlyFull
        expr: coterie_storage_room_bytes < 0.1 * coterie_storage_disk_bytes or coterie_storage_room_bytes < 2 * coterie_storage_reserve_bytes
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanize1024 }}B left on the disk of {{ $labels.instance }} ({{ $labels.store }})"
          description: "If a quorum has less space than disk_reserve, the cluster refuses publishes. The nodes keep running."
          runbook: docs/reference/monitoring.md#coteriedisknearlyfull

      - alert: CoterieDiskFull
        expr: coterie_storage_room_bytes < coterie_storage_reserve_bytes
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value | humanize1024 }}B left on the disk of {{ $labels.instance }} ({{ $labels.store }})"
          description: "The free space is below disk_reserve. This node stores no new entries. If a quorum is in this state, the cluster refuses publishes."
          runbook: docs/reference/monitoring.md#coteriediskfull

      - alert: CoterieNoRoomToRebuild
        expr: >-
          min by (job) (coterie_storage_disk_bytes{store="buffer"} - coterie_storage_reserve_bytes{store="buffer"})
          < max by (job) (coterie_storage_used_bytes{store="buffer"})
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The smallest disk of {{ $labels.job }} can't hold the records of the largest node"
          description: "If the node with the smallest disk lost its data, it couldn't get them back: its disk holds only {{ $value | humanize1024 }}B."
          runbook: docs/reference/monitoring.md#coterienoroomtorebuild

      - alert: CoterieSharedMapsNearlyFull
        expr: max by (job) (coterie_maps_bytes / coterie_maps_limit_bytes) >= 0.8
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The maps of {{ $labels.job }} use {{ $value | humanizePercentage }} of their limit"
          description: "At the limit, the cluster refuses new keys and larger values in all maps."
          runbook: docs/reference/monitoring.md#coteriesharedmapsnearlyfull

      - alert: CoterieMapNearlyFull
        expr: coterie_storage_used_bytes / coterie_storage_map_bytes > 0.9
        for: 10m
        labels:
          severity: info
        annotations:
          summary: "The {{ $labels.store }} file of {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its address space"
          description: "The address space doubles by itself. If it is limited (ulimit -v, a container), that can fail, and the node stops serving."
          runbook: docs/reference/monitoring.md#coteriemapnearlyfull

  - name: coterie-delivery
    rules:
      - alert: CoterieHandlerStalled
        expr: coterie_inbox_age_seconds{concern="handler"} > 30
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The handler of {{ $labels.instance }} has not returned for {{ $value | humanizeDuration }}"
          description: "A message has waited that long for the application's handler. The node keeps its records."
          runbook: docs/reference/monitoring.md#coteriehandlerstalled

      # The warning about a named handler ends after a minute. The second part keeps the alert for somebody to see.
      - alert: CoterieHandlerEnded
        expr: >-
          group by (job, instance) (coterie_problem{kind="handler_ended"} == 1
          or increase(coterie_room_events_total{room="replication", what="handlers_forgotten"}[1h]) > 0)
        for: 30s
        labels:
          severity: warning
        annotations:
          summary: "A handler of {{ $labels.instance }} has ended"
          description: "No process handles its records. The log of the node names the handler."
          runbook: docs/reference/monitoring.md#coteriehandlerended

      - alert: CoterieTopicStandsStill
        expr: max by (job, node, topic) (coterie_slow_member) > 0
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.topic }} stands still on {{ $labels.node }}"
          description: "For 15 minutes the handler has processed no record of this topic."
          runbook: docs/reference/monitoring.md#coterietopicstandsstill

      - alert: CoterieTopicBlocked
        expr: max by (job, node, topic) (coterie_slow_member) > 0
        for: 30s
        labels:
          severity: warning
        annotations:
          summary: "The handler of {{ $labels.node }} makes no progress on {{ $labels.topic }}"
          description: "Publishing continues without {{ $labels.node }}. Its records wait on its disk until that is full. The status shows the handler's error."
          runbook: docs/reference/monitoring.md#coterietopicblocked

      - alert: CoterieDeliveryLag
        expr: coterie_delivery_lag > 1000
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The handler of {{ $labels.instance }} is {{ $value }} records behind on {{ $labels.topic }}"
          description: "The node has the records, but its handler is slower than the publishers, or hangs."
          runbook: docs/reference/monitoring.md#coteriedeliverylag

      - alert: CoterieHandlerFails
        expr: >-
          increase(coterie_redelivered_total[5m]) > 3
          unless increase(coterie_redelivered_total[5m]) < 0.1 * increase(coterie_delivered_total[5m])
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The handler of {{ $labels.instance }} keeps failing on {{ $labels.topic }}"
          description: "For 5 minutes more than one call in ten has failed. Later records of {{ $labels.topic }} wait. The status names the record and the error."
          runbook: docs/reference/monitoring.md#coteriehandlerfails

      - alert: CoterieDeadLetters
        expr: >-
          sum by (job, instance, topic) (increase(coterie_dead_letters_total[15m])) > 0
          or sum by (job, instance, topic) (coterie_dead_letters_total unless coterie_dead_letters_total offset 15m) > 0
          and on (job, instance) (coterie_build_info offset 15m or on (job, instance) process_start_time_seconds > time() - 900)
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has new dead letters of {{ $labels.topic }}"
          description: "A handler has rejected them, or has given up on them. They are in the dead-letter topic, with the reason."
          runbook: docs/reference/monitoring.md#coteriedeadletters

      - alert: CoterieReplicationGap
        expr: >-
          sum by (job, instance) (increase(coterie_room_events_total{room="replication", what="gaps"}[1h])) > 0
          or sum by (job, instance) (increase(coterie_undelivered_dropped_total[1h])) > 0
          or sum by (job, instance) (coterie_undelivered_dropped_total unless coterie_undelivered_dropped_total offset 1h) > 0
          and on (job, instance) (coterie_build_info offset 1h or on (job, instance) process_start_time_seconds > time() - 3600)
          or sum by (job, instance) (coterie_room_events_total{room="replication", what="gaps"}) > 0
          and on (job, instance) process_start_time_seconds > time() - 3600
          and on (job, instance) count_over_time(coterie_build_info[7d:1h] offset 1h)
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has missed records permanently"
          description: "Records were removed before this node's handler had them. The node was away for longer than the retention, or its handler made no progress until the disk was full."
          runbook: docs/reference/monitoring.md#coteriereplicationgap

      - alert: CoteriePublishesLost
        expr: >-
          sum by (job, instance, reason) (increase(coterie_dropped_total[10m])) > 0
          or sum by (job, instance, reason) (coterie_dropped_total unless coterie_dropped_total offset 10m) > 0
          and on (job, instance) (coterie_build_info offset 10m or on (job, instance) process_start_time_seconds > time() - 600)
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} dropped publishes or entries: {{ $labels.reason }}"
          description: "In the last 10 minutes a publish failed that nobody waited for, a response had no recipient, or an entry was unknown."
          runbook: docs/reference/monitoring.md#coteriepublisheslost

  # All nodes have these series. The rules use the leader's, because a node that is cut off keeps old values.
  - name: coterie-tasks
    rules:
      - alert: CoterieTaskQueueNearlyFull
        expr: max by (job) (coterie_tasks_bytes / coterie_tasks_limit_bytes and on (job, instance) go_cluster_is_leader == 1) >= 0.8
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The tasks of {{ $labels.job }} use {{ $value | humanizePercentage }} of their limit"
          description: "At the limit, enqueue raises Overloaded for all tasks."
          runbook: docs/reference/monitoring.md#coterietaskqueuenearlyfull

      - alert: CoterieTasksDropped
        expr: max by (job, task) (coterie_task_dropped_timestamp_seconds > 0 and on (job, instance) go_cluster_is_leader == 1) > time() - 900
        labels:
          severity: critical
        annotations:
          summary: "Failed tasks of {{ $labels.task }} were dropped"
          description: "Celery's failed messages have filled their space. Each further failure drops the oldest one, with its arguments."
          runbook: docs/reference/monitoring.md#coterietasksdropped

      - alert: CoterieTasksStandStill
        expr: >-
          max by (job, task) (coterie_task_oldest_seconds >= 900 and on (job, instance) go_cluster_is_leader == 1
          unless on (job, instance, task) coterie_task_paused == 1
          unless on (job, instance, task) increase(coterie_task_outcomes_total{outcome="succeeded"}[15m]) > 0)
        labels:
          severity: critical
        annotations:
          summary: "The tasks of {{ $labels.task }} stand still"
          description: "A task has waited for {{ $value | humanizeDuration }}, and none has succeeded for 15 minutes."
          runbook: docs/reference/monitoring.md#coterietasksstandstill

      - alert: CoterieTasksWithoutWorker
        expr: >-
          max by (job, task) (coterie_tasks{state="waiting"} > 0 and on (job, instance) go_cluster_is_leader == 1
          and on (job, instance, task) coterie_task_workers == 0 unless on (job, instance, task) coterie_task_paused == 1)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "No process runs {{ $labels.task }}, and {{ $value }} tasks wait"
          description: "For 5 minutes no process has registered this task. Nothing is lost."
          runbook: docs/reference/monitoring.md#coterietaskswithoutworker

      - alert: CoterieTasksWaitLong
        expr: >-
          max by (job, task) (coterie_task_oldest_seconds >= 300 and on (job, instance) go_cluster_is_leader == 1
          and on (job, instance, task) coterie_task_workers > 0 unless on (job, instance, task) coterie_task_paused == 1)
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "A task of {{ $labels.task }} has waited for {{ $value | humanizeDuration }}"
          description: "All slots are busy, or an earlier task of its key hangs or is retried."
          runbook: docs/reference/monitoring.md#coterietaskswaitlong

      - alert: CoterieTaskFreezesProcess
        expr: max by (job, task, kind) (coterie_task_troubles{kind="frozen"} > 0 and on (job, instance) go_cluster_is_leader == 1)
        labels:
          severity: critical
        annotations:
          summary: "A task of {{ $labels.task }} has frozen its process"
          description: "It is past its timeout, and its process doesn't answer. The status names both."
          runbook: docs/reference/monitoring.md#coterietaskfreezesprocess

      - alert: CoterieTasksOverdue
        expr: max by (job, task, kind) (coterie_task_troubles{kind="overdue"} > 0 and on (job, instance) go_cluster_is_leader == 1)
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} threads of {{ $labels.task }} run past their timeout"
          description: "Each keeps its slot until it returns. The status names the tasks and their processes."
          runbook: docs/reference/monitoring.md#coterietasksoverdue

      - alert: CoterieTaskSuspects
        expr: max by (job, task, kind) (coterie_task_troubles{kind="suspect"} > 0 and on (job, instance) go_cluster_is_leader == 1)
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} tasks of {{ $labels.task }} may kill their processes"
          description: "Their processes have died under them repeatedly. They fail at the tenth death in a row."
          runbook: docs/reference/monitoring.md#coterietasksuspects

      - alert: CoterieTasksCutOff
        expr: max by (job, task, kind) (coterie_task_troubles{kind="cut_off"} > 0 and on (job, instance) go_cluster_is_leader == 1)
        labels:
          severity: warning
        annotations:
          summary: "Stops cut off {{ $value }} tasks of {{ $labels.task }} again and again"
          description: "They take longer than their grace period, and may never finish."
          runbook: docs/reference/monitoring.md#coterietaskscutoff

      - alert: CoterieTasksUndecodable
        expr: max by (job, task, kind) (coterie_task_troubles{kind="undecodable"} > 0 and on (job, instance) go_cluster_is_leader == 1)
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "Workers can't decode {{ $value }} tasks of {{ $labels.task }}"
          description: "They wait for a worker of another version, and fail after about 10 minutes without one."
          runbook: docs/reference/monitoring.md#coterietasksundecodable

      - alert: CoterieWorkersDisagree
        expr: max by (job, task, kind) (coterie_task_troubles{kind=~"options|functions"} > 0 and on (job, instance) go_cluster_is_leader == 1)
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The workers of {{ $labels.task }} have different {{ $labels.kind }}"
          description: "This has lasted for 15 minutes, which is longer than most deploys."
          runbook: docs/reference/monitoring.md#coterieworkersdisagree

      - alert: CoterieResultsDropped
        expr: max by (job, task) (coterie_task_evicted_timestamp_seconds > 0 and on (job, instance) go_cluster_is_leader == 1) > time() - 900
        labels:
          severity: warning
        annotations:
          summary: "Results of {{ $labels.task }} were dropped before their time"
          description: "result() no longer finds them. Their ids still prevent a second enqueue."
          runbook: docs/reference/monitoring.md#coterieresultsdropped

      - alert: CoterieTasksFailed
        expr: max by (job, task) (coterie_tasks{state="failed"} and on (job, instance) go_cluster_is_leader == 1) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} tasks of {{ $labels.task }} have failed for good"
          description: "They keep their arguments until somebody retries or deletes them."
          runbook: docs/reference/monitoring.md#coterietasksfailed

      - alert: CoterieTasksPaused
        expr: >-
          max by (job, task) (coterie_task_oldest_seconds >= 3600 and on (job, instance) go_cluster_is_leader == 1
          and on (job, instance, task) coterie_task_paused == 1)
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.task }} is paused, and a task has waited for {{ $value | humanizeDuration }}"
          description: "No task of this name starts until somebody resumes it."
          runbook: docs/reference/monitoring.md#coterietaskspaused

      - alert: CoterieLockHeldLong
        expr: max by (job) (coterie_lock_oldest_seconds and on (job, instance) go_cluster_is_leader == 1) >= 3600
        for: 1m
        labels:
          severity: info
        annotations:
          summary: "A lock of {{ $labels.job }} has had its holder for {{ $value | humanizeDuration }}"
          description: "A process that hangs keeps its locks, because its node renews them."
          runbook: docs/reference/monitoring.md#coterielockheldlong

  - name: coterie-named-actors
    rules:
      - alert: CoterieNamedActorStandsStill
        expr: >-
          group by (job, name) (coterie_named_actor_problem{problem=~"failed|hung|absent|blocked"}
          and on (job, instance) go_cluster_is_leader == 1)
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: "The actor {{ $labels.name }} stands still"
          description: "For 15 minutes it has hung, has been unable to start, or has had no process with its class."
          runbook: docs/reference/monitoring.md#coterienamedactorstandsstill

      # Many keys are a hundred, or a tenth of a small class.
      - alert: CoterieNamedActorKeysStuck
        expr: >-
          group by (job, name) ((coterie_named_actor_keys{state="stuck"} >= 100
          or (coterie_named_actor_keys{state="stuck"} >= 3) >= ignoring (state) coterie_named_actor_keys{state="stored"} / 10)
          unless on (job, instance, name) coterie_named_actor_problem{problem="paused"}
          and on (job, instance) go_cluster_is_leader == 1)
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Many keys of the actor {{ $labels.name }} are stuck"
          description: "Their messages keep failing, or no process can read their states. `coterie status` has the error."
          runbook: docs/reference/monitoring.md#coterienamedactorkeysstuck

      # A few calls that hang can take all slots. Then many messages wait, and no call ends. Calls that sleep don't count.
      - alert: CoterieNamedActorKeysHung
        expr: >-
          group by (job, name) ((coterie_named_actor_keys{state="hung"} >= 10
          or (((coterie_named_actor_waiting - coterie_named_actor_open_waits or coterie_named_actor_waiting) >= 3)
          >= ignoring (state) coterie_named_actor_keys{state="stored"} / 10
          unless on (job, instance, name) rate(coterie_named_actor_calls_total[2m]) > 0))
          and on (job, instance, name) coterie_named_actor_problem{problem="hung_keys"}
          unless on (job, instance, name) coterie_named_actor_problem{problem="paused"}
          and on (job, instance) go_cluster_is_leader == 1)
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "Many keys of the actor {{ $labels.name }} hang"
          description: "For five minutes, calls have not ended. `coterie actors keys --stuck` lists their keys."
          runbook: docs/reference/monitoring.md#coterienamedactorkeyshung

      # Each method counts by itself. Ten messages must have failed, so the retries of one key wake nobody.
      - alert: CoterieNamedActorCallsFail
        expr: >-
          group by (job, name, method) (
          sum without (outcome) (rate(coterie_named_actor_calls_total{outcome=~"failed|failed_again"}[2m]))
          > sum without (outcome) (rate(coterie_named_actor_calls_total[2m])) / 2
          and ignoring (outcome) (increase(coterie_named_actor_calls_total{outcome="failed"}[15m]) >= 10
          or (coterie_named_actor_calls_total{outcome="failed"} >= 10 unless coterie_named_actor_calls_total offset 15m))
          and on (job, instance) go_cluster_is_leader == 1)
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "Most calls of {{ $labels.method }} of the actor {{ $labels.name }} fail"
          description: "More than half of them have raised in the last two minutes. `coterie actors` has the last error."
          runbook: docs/reference/monitoring.md#coterienamedactorcallsfail

      # `for` is longer than the range, so a single burst wakes nobody.
      - alert: CoterieNamedActorAsksUnanswered
        expr: >-
          group by (job, name) ((
          (sum without (queue) (rate(coterie_named_actor_asks_refused_total[1m]))
          + rate(coterie_named_actor_asks_timed_out_total[1m]) > 0.1)
          > (sum without (queue) (rate(coterie_named_actor_asks_refused_total[1m]))
          + rate(coterie_named_actor_asks_accepted_total[1m])) / 20
          or on (job, instance, name) coterie_named_actor_problem{problem="overloaded"})
          unless on (job, instance, name) coterie_named_actor_problem{problem="paused"}
          and on (job, instance) go_cluster_is_leader == 1)
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Asks to the actor {{ $labels.name }} are refused or time out"
          description: "For two minutes, it has been overloaded, or over 5 % of its asks have had no answer. See `coterie status`."
          runbook: docs/reference/monitoring.md#coterienamedactorasksunanswered

      - alert: CoterieNamedActorProblem
        expr: >-
          group by (job, name, problem) (coterie_named_actor_problem{problem!~"behind|late|overloaded"}
          and on (job, instance) go_cluster_is_leader == 1)
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The actor {{ $labels.name }} has a problem: {{ $labels.problem }}"
          description: "The warning in `coterie status` has the cause and the remedy."
          runbook: docs/reference/monitoring.md#coterienamedactorproblem

      - alert: CoterieNamedActorFallsBehind
        expr: >-
          group by (job, name) ((coterie_named_actor_oldest_wait_seconds > 30 or coterie_named_actor_timer_delay_seconds > 30)
          unless on (job, instance, name) coterie_named_actor_problem{problem="paused"}
          and on (job, instance) go_cluster_is_leader == 1)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Messages or timers of the actor {{ $labels.name }} are late"
          description: "For five minutes, messages or timers have been more than 30 seconds late. `coterie actors` shows which."
          runbook: docs/reference/monitoring.md#coterienamedactorfallsbehind

  - name: coterie-jobs
    rules:
      - alert: CoterieJobStandsStill
        expr: >-
          group by (job, job_name) ((coterie_job_overdue == 1 or coterie_job_processes == 0) and on (job, instance) go_cluster_is_leader == 1
          unless on (job, instance, job_name) coterie_job_paused == 1)
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: "The job {{ $labels.job_name }} stands still"
          description: "For 15 minutes its run has been overdue, or no process has run it."
          runbook: docs/reference/monitoring.md#coteriejobstandsstill

      - alert: CoterieJobFails
        expr: >-
          max by (job, job_name) (coterie_job_failures > 0 and on (job, instance) go_cluster_is_leader == 1
          unless on (job, instance, job_name) coterie_job_paused == 1)
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The job {{ $labels.job_name }} fails"
          description: "Runs that have failed since its last success: {{ $value }}. A failed run is not repeated."
          runbook: docs/reference/monitoring.md#coteriejobfails

      - alert: CoterieJobHangs
        expr: >-
          max by (job, job_name) (coterie_job_overdue == 1 and on (job, instance) go_cluster_is_leader == 1)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The job {{ $labels.job_name }} may hang"
          description: "Its run takes unusually long, and no later run begins until it ends."
          runbook: docs/reference/monitoring.md#coteriejobhangs

      - alert: CoterieJobWithoutProcess
        expr: >-
          max by (job, job_name) (coterie_job_processes == 0 and on (job, instance) go_cluster_is_leader == 1
          unless on (job, instance, job_name) coterie_job_paused == 1)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "No process runs the job {{ $labels.job_name }}"
          description: "For 5 minutes no process has registered this job."
          runbook: docs/reference/monitoring.md#coteriejobwithoutprocess

  - name: coterie-node
    rules:
      - alert: CoterieActorStalled
        expr: coterie_inbox_age_seconds{concern!~"handler|callbacks"} > 5
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.concern }} of {{ $labels.instance }} has processed no message for {{ $value | humanizeDuration }}"
          description: "An actor of the node hangs. For raft and buffer, suspect the disk. For all actors, suspect the processor."
          runbook: docs/reference/monitoring.md#coterieactorstalled

      - alert: CoterieDataLost
        expr: coterie_problem{kind="data_lost"} == 1
        labels:
          severity: critical
        annotations:
          summary: "The files of {{ $labels.instance }} were deleted or replaced"
          description: "The node refuses all requests, because its next start would not find what it stores."
          runbook: docs/reference/monitoring.md#coteriedatalost

      - alert: CoterieDamage
        expr: coterie_problem{kind=~"damaged|repaired|rule_failed|replica_odd|replicas_differ"} == 1
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has found or suspected damage ({{ $labels.kind }})"
          description: "Its status says what is damaged, and whether the repair needs you. Check its disk."
          runbook: docs/reference/monitoring.md#coteriedamage

      - alert: CoterieNodeRestarted
        expr: coterie_problem{kind=~"killed|failed"} == 1
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has restarted without stopping ({{ $labels.kind }})"
          description: "The node runs again. Its status says whether it had failed, or which signal killed it."
          runbook: docs/reference/monitoring.md#coterienoderestarted

      - alert: CoterieSettingsRefused
        expr: coterie_problem{kind="settings_refused"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} can't start with the settings of its new workers"
          description: "The node keeps its old settings. After the next restart of the whole service, it would stay down."
          runbook: docs/reference/monitoring.md#coteriesettingsrefused

      - alert: CoterieActorCrashed
        expr: >-
          sum by (job, instance, concern) (increase(coterie_actor_restarts_total[15m])) > 0
          or sum by (job, instance, concern) (coterie_actor_restarts_total unless coterie_actor_restarts_total offset 15m) > 0
          and on (job, instance) (coterie_build_info offset 15m or on (job, instance) process_start_time_seconds > time() - 900)
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.concern }} of {{ $labels.instance }} crashed and was restarted"
          description: "The log has the traceback. Please report it."
          runbook: docs/reference/monitoring.md#coterieactorcrashed

      - alert: CoterieGossipUnhealthy
        expr: coterie_gossip_health_score >= 3
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Gossip of {{ $labels.instance }} is unhealthy (score {{ $value }})"
          description: "Members don't answer its probes, or suspect it. The node loses packets, or gets too little processor time."
          runbook: docs/reference/monitoring.md#coteriegossipunhealthy

      - alert: CoterieGossipPacketsDropped
        expr: sum by (job, instance, reason) (increase(coterie_gossip_packets_dropped_total[10m])) > 10
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} dropped {{ $value | humanize }} gossip packets: {{ $labels.reason }}"
          description: "Another program or cluster sends packets here, or this node can't send or is too slow."
          runbook: docs/reference/monitoring.md#coteriegossippacketsdropped

      - alert: CoterieEventsMissed
        expr: increase(coterie_events_missed_total[10m]) > 0
        labels:
          severity: info
        annotations:
          summary: "A listener on {{ $labels.instance }} missed {{ $value | humanize }} events"
          description: "The listener reads events too slowly, and its queue is bounded."
          runbook: docs/reference/monitoring.md#coterieeventsmissed

      - alert: CoterieTopicsTogether
        expr: coterie_topics_unlabelled > 0
        for: 5m
        labels:
          severity: info
        annotations:
          summary: "{{ $labels.instance }} shows {{ $value }} topics as one series"
          description: "There are more topics than metric_topics. Alerts can't name the others."
          runbook: docs/reference/monitoring.md#coterietopicstogether

      - alert: CoterieLogRecordsDropped
        expr: increase(coterie_log_records_dropped_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} lost {{ $value | humanize }} log records"
          description: "The target of the process's log blocks, or is too slow."
          runbook: docs/reference/monitoring.md#coterielogrecordsdropped

      - alert: CoterieCertificateExpires
        expr: >-
          coterie_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
          unless coterie_tls_certificate_expiry_timestamp_seconds - time() > 0.2 * (coterie_tls_certificate_expiry_timestamp_seconds - coterie_tls_certificate_start_timestamp_seconds)
        labels:
          severity: warning
        annotations:
          summary: "Certificate {{ $labels.certificate }} of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "Replace the file. The node reloads it by itself, except under the systemd unit, which needs a restart."
          runbook: docs/reference/monitoring.md#coteriecertificateexpires

      - alert: CoterieCertificateExpiresSoon
        expr: >-
          coterie_tls_certificate_expiry_timestamp_seconds - time() < 2 * 86400
          unless coterie_tls_certificate_expiry_timestamp_seconds - time() > 0.1 * (coterie_tls_certificate_expiry_timestamp_seconds - coterie_tls_certificate_start_timestamp_seconds)
        labels:
          severity: critical
        annotations:
          summary: "Certificate {{ $labels.certificate }} of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "After that, the nodes refuse each other, and the cluster has no quorum."
          runbook: docs/reference/monitoring.md#coteriecertificateexpires
