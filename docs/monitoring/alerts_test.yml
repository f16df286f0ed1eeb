# Tests for the alert rules. Run them with: promtool test rules alerts_test.yml
#
# By default, Prometheus scrapes and evaluates once a minute. The samples here are 61 s apart, so that
# they drift relative to the evaluations and a range sometimes contains one sample fewer.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: A single process without a quorum raises a ticket, not a page, while others acquire locks.
    interval: 61s
    input_series:
      - {series: 'redlock_lock_duration_seconds_count{job="shop",instance="a",redlock_op="try_lock",redlock_outcome="locked"}', values: "0+5x20"}
      - {series: 'redlock_lock_duration_seconds_count{job="shop",instance="a",redlock_op="try_lock",redlock_outcome="no_quorum"}', values: "0+5x20"}
      - {series: 'redlock_lease_extends_total{job="shop",instance="a",redlock_outcome="extended"}', values: "0+1x20"}
      - {series: 'redlock_lease_extends_total{job="shop",instance="a",redlock_outcome="no_quorum"}', values: "0+1x20"}
      - {series: 'redlock_lock_duration_seconds_count{job="shop",instance="b",redlock_op="try_lock",redlock_outcome="no_quorum"}', values: "0+5x20"}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - {labels: 'ALERTS{alertname="RedlockNoQuorum",alertstate="firing",severity="ticket",job="shop",instance="b"}', value: 1}

  - name: The event that creates a series is counted, even if the same instance ran an hour earlier.
    interval: 61s
    input_series:
      - {series: 'redlock_lease_lost_total{job="shop",instance="a"}', values: "_x5 1x15"}
      - {series: 'redlock_lock_duration_seconds_count{job="cron",instance="a",redlock_op="try_lock",redlock_outcome="no_quorum"}', values: "1x2 _x74 1x2"}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 7m
        exp_samples:
          - {labels: 'ALERTS{alertname="RedlockLeaseLost",alertstate="firing",severity="ticket",job="shop",instance="a"}', value: 1}
      - expr: ALERTS{alertstate="firing"}
        eval_time: 80m
        exp_samples:
          - {labels: 'ALERTS{alertname="RedlockNoQuorum",alertstate="firing",severity="page",job="cron",instance="a"}', value: 1}

  - name: An outage keeps paging until it ends, even though each waiting call is counted only once.
    interval: 61s
    input_series:
      - {series: 'redlock_lock_duration_seconds_count{job="shop",instance="a",redlock_op="lock",redlock_outcome="locked"}', values: "0+5x5 100x25"}
      - {series: 'redlock_lock_stalled_total{job="shop",instance="a",redlock_outcome="no_quorum"}', values: "0x5 3x25"}
      - {series: 'redlock_node_answer_duration_seconds_count{job="shop",instance="a",redlock_node="1",redlock_op="grant",redlock_outcome="done"}', values: "0+5x30"}
      - {series: 'redlock_node_answer_duration_seconds_count{job="shop",instance="a",redlock_node="2",redlock_op="grant",redlock_outcome="done"}', values: "0+5x5 100x25"}
      - {series: 'redlock_node_answer_duration_seconds_count{job="shop",instance="a",redlock_node="3",redlock_op="grant",redlock_outcome="done"}', values: "0+5x5 100x25"}
      - {series: 'redlock_node_answer_duration_seconds_count{job="shop",instance="a",redlock_node="2",redlock_op="grant",redlock_outcome="error"}', values: "_x5 5+5x25"}
      - {series: 'redlock_node_answer_duration_seconds_count{job="shop",instance="a",redlock_node="3",redlock_op="grant",redlock_outcome="error"}', values: "_x5 5+5x25"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 5m}
      - expr: ALERTS{alertstate="firing"}
        eval_time: 10m
        exp_samples: &outage
          - {labels: 'ALERTS{alertname="RedlockNoQuorum",alertstate="firing",severity="page",job="shop",instance="a"}', value: 1}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 29m, exp_samples: *outage}

  - name: A failing or slow node is identified. A paused process that sees late replies from every node raises no node alert.
    interval: 61s
    input_series:
      - {series: 'redlock_node_answer_duration_seconds_count{job="shop",instance="a",redlock_node="1",redlock_op="grant",redlock_outcome="done"}', values: "0+5x20"}
      - {series: 'redlock_node_answer_duration_seconds_count{job="shop",instance="a",redlock_node="2",redlock_op="grant",redlock_outcome="done"}', values: "0+5x20"}
      - {series: 'redlock_node_answer_duration_seconds_count{job="shop",instance="a",redlock_node="3",redlock_op="grant",redlock_outcome="error"}', values: "0+5x20"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="shop",instance="b",redlock_node="1",redlock_op="grant",redlock_outcome="done",le="0.01"}', values: "0+5x20"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="shop",instance="b",redlock_node="1",redlock_op="grant",redlock_outcome="done",le="1"}', values: "0+5x20"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="shop",instance="b",redlock_node="1",redlock_op="grant",redlock_outcome="done",le="+Inf"}', values: "0+5x20"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="shop",instance="b",redlock_node="2",redlock_op="grant",redlock_outcome="done",le="0.01"}', values: "0+5x20"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="shop",instance="b",redlock_node="2",redlock_op="grant",redlock_outcome="done",le="1"}', values: "0+5x20"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="shop",instance="b",redlock_node="2",redlock_op="grant",redlock_outcome="done",le="+Inf"}', values: "0+5x20"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="shop",instance="b",redlock_node="3",redlock_op="grant",redlock_outcome="done",le="0.01"}', values: "0+0x20"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="shop",instance="b",redlock_node="3",redlock_op="grant",redlock_outcome="done",le="1"}', values: "0+5x20"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="shop",instance="b",redlock_node="3",redlock_op="grant",redlock_outcome="done",le="+Inf"}', values: "0+5x20"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="paused",instance="b",redlock_node="1",redlock_op="grant",redlock_outcome="done",le="0.01"}', values: "0+0x20"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="paused",instance="b",redlock_node="1",redlock_op="grant",redlock_outcome="done",le="1"}', values: "0+5x20"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="paused",instance="b",redlock_node="1",redlock_op="grant",redlock_outcome="done",le="+Inf"}', values: "0+5x20"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="paused",instance="b",redlock_node="2",redlock_op="grant",redlock_outcome="done",le="0.01"}', values: "0+0x20"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="paused",instance="b",redlock_node="2",redlock_op="grant",redlock_outcome="done",le="1"}', values: "0+5x20"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="paused",instance="b",redlock_node="2",redlock_op="grant",redlock_outcome="done",le="+Inf"}', values: "0+5x20"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="paused",instance="b",redlock_node="3",redlock_op="grant",redlock_outcome="done",le="0.01"}', values: "0+0x20"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="paused",instance="b",redlock_node="3",redlock_op="grant",redlock_outcome="done",le="1"}', values: "0+5x20"}
      - {series: 'redlock_node_answer_duration_seconds_bucket{job="paused",instance="b",redlock_node="3",redlock_op="grant",redlock_outcome="done",le="+Inf"}', values: "0+5x20"}
      - {series: 'redlock_node_answer_duration_seconds_count{job="paused",instance="b",redlock_node="1",redlock_op="extend",redlock_outcome="error"}', values: "0+5x20"}
      - {series: 'redlock_node_answer_duration_seconds_count{job="paused",instance="b",redlock_node="2",redlock_op="extend",redlock_outcome="error"}', values: "0+5x20"}
      - {series: 'redlock_node_answer_duration_seconds_count{job="paused",instance="b",redlock_node="3",redlock_op="extend",redlock_outcome="error"}', values: "0+5x20"}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - {labels: 'ALERTS{alertname="RedlockNodeFails",alertstate="firing",severity="ticket",job="shop",redlock_node="3"}', value: 1}
          - {labels: 'ALERTS{alertname="RedlockNodeSlow",alertstate="firing",severity="ticket",job="shop",redlock_node="3"}', value: 1}

  - name: Keys that stay unowned or keep failing page once per prefix. A crash followed by a takeover does not page.
    interval: 61s
    input_series:
      - {series: 'redlock_spread_unowned{job="shop",instance="a",redlock_prefix="crash/"}', values: "0x2 500 0x18"}
      - {series: 'redlock_spread_failing{job="shop",instance="a",redlock_prefix="crash/"}', values: "0x2 3x3 0x15"}
      - {series: 'redlock_spread_unowned{job="shop",instance="a",redlock_prefix="bots/"}', values: "0x2 2x18"}
      - {series: 'redlock_spread_unowned{job="shop",instance="b",redlock_prefix="bots/"}', values: "0x20"}
      - {series: 'redlock_spread_failing{job="shop",instance="a",redlock_prefix="mail/"}', values: "1x5 0x15"}
      - {series: 'redlock_spread_failing{job="shop",instance="b",redlock_prefix="mail/"}', values: "0x5 1x15"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 2m30s}
      - {expr: 'ALERTS{alertstate="firing",redlock_prefix!="bots/"}', eval_time: 5m}
      - expr: ALERTS{alertstate="firing"}
        eval_time: 12m
        exp_samples:
          - {labels: 'ALERTS{alertname="RedlockKeysWithoutOwner",alertstate="firing",severity="page",job="shop",redlock_prefix="bots/"}', value: 1}
          - {labels: 'ALERTS{alertname="RedlockKeysFail",alertstate="firing",severity="page",job="shop",redlock_prefix="mail/"}', value: 1}

  - name: Every kind of total Spread outage pages within three minutes, until it ends. A Spread that has returned does not page.
    interval: 61s
    input_series:
      - {series: 'redlock_spread_listed{job="no-quorum",instance="a",redlock_prefix="t/"}', values: "200x40"}
      - {series: 'redlock_spread_owned{job="no-quorum",instance="a",redlock_prefix="t/"}', values: "200x5 0x35"}
      - {series: 'redlock_spread_listed{job="no-list",instance="a",redlock_prefix="t/"}', values: "_x5 0x35"}
      - {series: 'redlock_spread_list_failing{job="no-list",instance="a",redlock_prefix="t/"}', values: "_x5 1x35"}
      - {series: 'redlock_spread_listed{job="gone",instance="a",redlock_prefix="t/"}', values: "200x5 stale"}
      - {series: 'redlock_spread_owned{job="gone",instance="a",redlock_prefix="t/"}', values: "200x5 stale"}
      - {series: 'redlock_spread_listed{job="fails",instance="a",redlock_prefix="t/"}', values: "200x40"}
      - {series: 'redlock_spread_owned{job="fails",instance="a",redlock_prefix="t/"}', values: "200x40"}
      - {series: 'redlock_spread_failing{job="fails",instance="a",redlock_prefix="t/"}', values: "0x5 200x35"}
      - {series: 'redlock_spread_listed{job="ended",instance="a",redlock_prefix="t/"}', values: "200x5 0x35"}
      - {series: 'redlock_spread_owned{job="ended",instance="a",redlock_prefix="t/"}', values: "200x5 0x35"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 5m}
      - expr: count by (job) (ALERTS{alertname="RedlockSpreadDown",alertstate="firing",severity="page"})
        eval_time: 9m
        exp_samples: &down
          - {labels: '{job="no-quorum"}', value: 1}
          - {labels: '{job="no-list"}', value: 1}
          - {labels: '{job="gone"}', value: 1}
          - {labels: '{job="fails"}', value: 1}
      - {expr: 'count by (job) (ALERTS{alertname="RedlockSpreadDown",alertstate="firing"})', eval_time: 39m, exp_samples: *down}

  - name: A stuck key pages. A failing list raises a ticket while its keys are still being served.
    interval: 61s
    input_series:
      - {series: 'redlock_spread_owned{job="shop",instance="a",redlock_prefix="t/"}', values: "200x10"}
      - {series: 'redlock_spread_stuck{job="shop",instance="a",redlock_prefix="t/"}', values: "1x10"}
      - {series: 'redlock_spread_list_failing{job="shop",instance="a",redlock_prefix="t/"}', values: "1x10"}
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="RedlockKeysStuck",severity="page"}', value: 1}
          - {labels: '{alertname="RedlockListFails",severity="ticket"}', value: 1}

  - name: Calls waiting for a quorum page within four minutes and keep paging, even though no counter changes.
    interval: 61s
    input_series:
      - {series: 'redlock_lock_duration_seconds_count{job="shop",instance="a",redlock_op="lock",redlock_outcome="locked"}', values: "0+5x5 100x25"}
      - {series: 'redlock_lock_blocked{job="shop",instance="a"}', values: "0x5 3x25"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing",severity="page"}', eval_time: 9m, exp_samples: *outage}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 29m, exp_samples: *outage}

  - name: With a shorter scrape interval, calls waiting for a quorum page sooner.
    interval: 15s
    input_series:
      - {series: 'redlock_lock_duration_seconds_count{job="shop",instance="a",redlock_op="lock",redlock_outcome="locked"}', values: "0+5x20 100x100"}
      - {series: 'redlock_lock_blocked{job="shop",instance="a"}', values: "0x20 3x100"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing",severity="page"}', eval_time: 7m, exp_samples: *outage}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 29m, exp_samples: *outage}

  - name: A process waiting for a quorum does not page while another acquires locks, even if a scrape is missed.
    interval: 61s
    input_series:
      - {series: 'redlock_lock_blocked{job="shop",instance="a"}', values: "0x2 1x70"}
      - {series: 'redlock_lock_duration_seconds_count{job="shop",instance="b",redlock_op="lock",redlock_outcome="locked"}', values: "0+600x19 _ 12600+600x52"}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing",severity="page"}[70m])', eval_time: 70m}

  - name: A list that becomes empty raises a ticket, unless it was always empty, is only briefly empty, or Spread has returned.
    interval: 61s
    input_series:
      - {series: 'redlock_spread_listed{job="emptied",instance="a",redlock_prefix="t/"}', values: "32x4 0x25"}
      - {series: 'redlock_spread_owned{job="emptied",instance="a",redlock_prefix="t/"}', values: "32x4 0x25"}
      - {series: 'redlock_spread_members{job="emptied",instance="a",redlock_prefix="t/"}', values: "1x30"}
      - {series: 'redlock_spread_listed{job="always",instance="a",redlock_prefix="t/"}', values: "0x30"}
      - {series: 'redlock_spread_members{job="always",instance="a",redlock_prefix="t/"}', values: "1x30"}
      - {series: 'redlock_spread_listed{job="moment",instance="a",redlock_prefix="t/"}', values: "32x4 0 0 32x23"}
      - {series: 'redlock_spread_owned{job="moment",instance="a",redlock_prefix="t/"}', values: "32x4 0 0 32x23"}
      - {series: 'redlock_spread_members{job="moment",instance="a",redlock_prefix="t/"}', values: "1x30"}
      - {series: 'redlock_spread_listed{job="ended",instance="a",redlock_prefix="t/"}', values: "32x4 0x25"}
      - {series: 'redlock_spread_owned{job="ended",instance="a",redlock_prefix="t/"}', values: "32x4 0x25"}
      - {series: 'redlock_spread_members{job="ended",instance="a",redlock_prefix="t/"}', values: "1x4 0x25"}
    promql_expr_test:
      - expr: group by (alertname, job, severity) (count_over_time(ALERTS{alertstate="firing"}[30m]))
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="RedlockListEmpty",job="emptied",severity="ticket"}', value: 1}

  - name: A queue raises a ticket only once it has been deep for ten minutes, even in a process that has just started.
    interval: 61s
    input_series:
      - {series: 'redlock_queue_depth{job="burst",instance="a"}', values: "_x5 150 0x20"}
      - {series: 'redlock_queue_depth{job="nine-minutes",instance="a"}', values: "_x5 150x8 0x12"}
      - {series: 'redlock_queue_depth{job="stuck",instance="a"}', values: "_x5 150x21"}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[15m])', eval_time: 15m}
      - expr: group by (alertname, job) (count_over_time(ALERTS{alertstate="firing"}[17m]))
        eval_time: 17m
        exp_samples:
          - {labels: '{alertname="RedlockQueueDeep",job="stuck"}', value: 1}

  - name: Waiting readers and writers are added together.
    interval: 61s
    input_series:
      - {series: 'redlock_queue_depth{job="shop",instance="a"}', values: "60x20"}
      - {series: 'redlock_queue_depth{job="shop",instance="a",redlock_shared="true"}', values: "60x20"}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - {labels: 'ALERTS{alertname="RedlockQueueDeep",alertstate="firing",severity="ticket",job="shop",instance="a"}', value: 1}

  - name: Key classes are added together. A class without a quorum raises no alert while another acquires locks.
    interval: 61s
    input_series:
      - {series: 'redlock_queue_depth{redlock_key_class="orders",job="shop",instance="a"}', values: "60x20"}
      - {series: 'redlock_queue_depth{redlock_key_class="mail",job="shop",instance="a"}', values: "60x20"}
      - {series: 'redlock_lease_lost_total{redlock_key_class="orders",job="shop",instance="a"}', values: "0x10 1x10"}
      - {series: 'redlock_lease_lost_total{redlock_key_class="mail",job="shop",instance="a"}', values: "_x10 1x10"}
      - {series: 'redlock_lock_blocked{redlock_key_class="mail",job="shop",instance="a"}', values: "1x20"}
      - {series: 'redlock_lock_duration_seconds_count{redlock_key_class="orders",job="shop",instance="a",redlock_op="lock",redlock_outcome="locked"}', values: "0+5x20"}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - {labels: 'ALERTS{alertname="RedlockQueueDeep",alertstate="firing",severity="ticket",job="shop",instance="a"}', value: 1}
          - {labels: 'ALERTS{alertname="RedlockLeaseLost",alertstate="firing",severity="ticket",job="shop",instance="a"}', value: 1}
