# What the rules are for: promtool test rules alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  - name: While others get locks, nobody is paged. A process that gets none is a ticket.
    interval: 15s
    input_series:
      - {series: 'redlock_lock_duration_seconds_count{job="shop",instance="a",redlock_op="try_lock",redlock_outcome="locked"}', values: "0+5x80"}
      - {series: 'redlock_lock_duration_seconds_count{job="shop",instance="a",redlock_op="try_lock",redlock_outcome="no_quorum"}', values: "0+5x80"}
      - {series: 'redlock_lease_extends_total{job="shop",instance="a",redlock_outcome="extended"}', values: "0+1x80"}
      - {series: 'redlock_lease_extends_total{job="shop",instance="a",redlock_outcome="no_quorum"}', values: "0+1x80"}
      - {series: 'redlock_lock_duration_seconds_count{job="shop",instance="b",redlock_op="try_lock",redlock_outcome="no_quorum"}', values: "0+5x80"}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - {labels: 'ALERTS{alertname="RedlockNoQuorum",alertstate="firing",severity="ticket",job="shop",instance="b"}', value: 1}

  - name: The event with which a counter appears counts, also when the process has run an hour before.
    interval: 15s
    input_series:
      - {series: 'redlock_lease_lost_total{job="shop",instance="a"}', values: "_x20 1x60"}
      - {series: 'redlock_lock_duration_seconds_count{job="cron",instance="a",redlock_op="try_lock",redlock_outcome="no_quorum"}', values: "1x8 _x300 1x8"}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 7m
        exp_samples:
          - {labels: 'ALERTS{alertname="RedlockLeaseLost",alertstate="firing",severity="ticket",job="shop",instance="a"}', value: 1}
      - expr: ALERTS{alertstate="firing"}
        eval_time: 79m
        exp_samples:
          - {labels: 'ALERTS{alertname="RedlockNoQuorum",alertstate="firing",severity="page",job="cron",instance="a"}', value: 1}

  - name: An outage pages for as long as it lasts, although a call that waits is counted once.
    interval: 15s
    input_series:
      - {series: 'redlock_lock_duration_seconds_count{job="shop",instance="a",redlock_op="lock",redlock_outcome="locked"}', values: "0+5x20 100x100"}
      - {series: 'redlock_lock_stalled_total{job="shop",instance="a",redlock_outcome="no_quorum"}', values: "0x20 3x100"}
      - {series: 'redlock_node_answer_duration_seconds_count{job="shop",instance="a",redlock_node="1",redlock_op="grant",redlock_outcome="done"}', values: "0+5x120"}
      - {series: 'redlock_node_answer_duration_seconds_count{job="shop",instance="a",redlock_node="2",redlock_op="grant",redlock_outcome="done"}', values: "0+5x20 100x100"}
      - {series: 'redlock_node_answer_duration_seconds_count{job="shop",instance="a",redlock_node="3",redlock_op="grant",redlock_outcome="done"}', values: "0+5x20 100x100"}
      - {series: 'redlock_node_answer_duration_seconds_count{job="shop",instance="a",redlock_node="2",redlock_op="grant",redlock_outcome="error"}', values: "_x20 5+5x100"}
      - {series: 'redlock_node_answer_duration_seconds_count{job="shop",instance="a",redlock_node="3",redlock_op="grant",redlock_outcome="error"}', values: "_x20 5+5x100"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 5m}
      - expr: ALERTS{alertstate="firing"}
        eval_time: 9m
        exp_samples: &outage
          - {labels: 'ALERTS{alertname="RedlockNoQuorum",alertstate="firing",severity="page",job="shop",instance="a"}', value: 1}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 29m, exp_samples: *outage}

  - name: A node that fails, or is slow, is named. A process that was paused, and had late answers from all nodes, blames none.
    interval: 15s
    input_series:
      - {series: 'redlock_node_answer_duration_seconds_count{job="shop",instance="a",redlock_node="1",redlock_op="grant",redlock_outcome="done"}', values: "0+5x80"}
      - {series: 'redlock_node_answer_duration_seconds_count{job="shop",instance="a",redlock_node="2",redlock_op="grant",redlock_outcome="done"}', values: "0+5x80"}
      - {series: 'redlock_node_answer_duration_seconds_count{job="shop",instance="a",redlock_node="3",redlock_op="grant",redlock_outcome="error"}', values: "0+5x80"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="shop",instance="b",redlock_node="1",redlock_op="grant",redlock_outcome="done",le="0.01"}', values: "0+5x80"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="shop",instance="b",redlock_node="1",redlock_op="grant",redlock_outcome="done",le="1"}', values: "0+5x80"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="shop",instance="b",redlock_node="1",redlock_op="grant",redlock_outcome="done",le="+Inf"}', values: "0+5x80"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="shop",instance="b",redlock_node="2",redlock_op="grant",redlock_outcome="done",le="0.01"}', values: "0+5x80"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="shop",instance="b",redlock_node="2",redlock_op="grant",redlock_outcome="done",le="1"}', values: "0+5x80"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="shop",instance="b",redlock_node="2",redlock_op="grant",redlock_outcome="done",le="+Inf"}', values: "0+5x80"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="shop",instance="b",redlock_node="3",redlock_op="grant",redlock_outcome="done",le="0.01"}', values: "0+0x80"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="shop",instance="b",redlock_node="3",redlock_op="grant",redlock_outcome="done",le="1"}', values: "0+5x80"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="shop",instance="b",redlock_node="3",redlock_op="grant",redlock_outcome="done",le="+Inf"}', values: "0+5x80"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="paused",instance="b",redlock_node="1",redlock_op="grant",redlock_outcome="done",le="0.01"}', values: "0+0x80"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="paused",instance="b",redlock_node="1",redlock_op="grant",redlock_outcome="done",le="1"}', values: "0+5x80"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="paused",instance="b",redlock_node="1",redlock_op="grant",redlock_outcome="done",le="+Inf"}', values: "0+5x80"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="paused",instance="b",redlock_node="2",redlock_op="grant",redlock_outcome="done",le="0.01"}', values: "0+0x80"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="paused",instance="b",redlock_node="2",redlock_op="grant",redlock_outcome="done",le="1"}', values: "0+5x80"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="paused",instance="b",redlock_node="2",redlock_op="grant",redlock_outcome="done",le="+Inf"}', values: "0+5x80"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="paused",instance="b",redlock_node="3",redlock_op="grant",redlock_outcome="done",le="0.01"}', values: "0+0x80"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="paused",instance="b",redlock_node="3",redlock_op="grant",redlock_outcome="done",le="1"}', values: "0+5x80"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="paused",instance="b",redlock_node="3",redlock_op="grant",redlock_outcome="done",le="+Inf"}', values: "0+5x80"}
      - {series: 'redlock_node_answer_duration_seconds_count{job="paused",instance="b",redlock_node="1",redlock_op="extend",redlock_outcome="error"}', values: "0+5x80"}
      - {series: 'redlock_node_answer_duration_seconds_count{job="paused",instance="b",redlock_node="2",redlock_op="extend",redlock_outcome="error"}', values: "0+5x80"}
      - {series: 'redlock_node_answer_duration_seconds_count{job="paused",instance="b",redlock_node="3",redlock_op="extend",redlock_outcome="error"}', values: "0+5x80"}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - {labels: 'ALERTS{alertname="RedlockNodeFails",alertstate="firing",severity="ticket",job="shop",redlock_node="3"}', value: 1}
          - {labels: 'ALERTS{alertname="RedlockNodeSlow",alertstate="firing",severity="ticket",job="shop",redlock_node="3"}', value: 1}

  - name: Keys that stay without an owner, or go on failing, are one ticket for each prefix. A crash that the others make up for is none.
    interval: 15s
    input_series:
      - {series: 'redlock_spread_unowned{job="shop",instance="a",redlock_prefix="crash/"}', values: "0x8 500x2 0x70"}
      - {series: 'redlock_spread_failing{job="shop",instance="a",redlock_prefix="crash/"}', values: "0x8 3x12 0x60"}
      - {series: 'redlock_spread_unowned{job="shop",instance="a",redlock_prefix="bots/"}', values: "0x8 2x72"}
      - {series: 'redlock_spread_unowned{job="shop",instance="b",redlock_prefix="bots/"}', values: "0x80"}
      - {series: 'redlock_spread_failing{job="shop",instance="a",redlock_prefix="mail/"}', values: "1x20 0x60"}
      - {series: 'redlock_spread_failing{job="shop",instance="b",redlock_prefix="mail/"}', values: "0x19 1x61"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 2m30s}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 5m}
      - expr: ALERTS{alertstate="firing"}
        eval_time: 12m
        exp_samples:
          - {labels: 'ALERTS{alertname="RedlockKeysWithoutOwner",alertstate="firing",severity="ticket",job="shop",redlock_prefix="bots/"}', value: 1}
          - {labels: 'ALERTS{alertname="RedlockKeysFail",alertstate="firing",severity="ticket",job="shop",redlock_prefix="mail/"}', value: 1}

  - name: Readers and writers that wait count together.
    interval: 15s
    input_series:
      - {series: 'redlock_queue_depth{job="shop",instance="a"}', values: "60x80"}
      - {series: 'redlock_queue_depth{job="shop",instance="a",redlock_shared="true"}', values: "60x80"}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - {labels: 'ALERTS{alertname="RedlockQueueDeep",alertstate="firing",severity="ticket",job="shop",instance="a"}', value: 1}
