# Alerts that need an operator. `make test-deploy` makes each of them fire.
groups:
  - name: murmura
    rules:
      - alert: MurmuraDown
        expr: up{job=~"murmura.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is down"
          action: "check `systemctl status murmura` or `kubectl describe pod`; the log says why it exited"
      - alert: MurmuraUnhealthy
        expr: murmura_healthy == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not healthy"
          action: "`murmura status` shows what it is waiting for"
      - alert: MurmuraIsolated
        expr: murmura_state{state="isolated"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no peers"
          action: "run `murmura doctor`, and check firewalls and NetworkPolicies"
      - alert: MurmuraRunStandsStill
        expr: delta(murmura_step[15m]) <= 0 and murmura_in_run == 1 and murmura_resting == 0 and murmura_step < murmura_steps
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "no optimizer step for 20 minutes, seen by {{ $labels.instance }}"
          action: "`murmura status` names the missing nodes; restart them"
      - alert: MurmuraStageEmpty
        expr: murmura_pipeline_stage_members == 0 and on (instance) murmura_resting == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "stage {{ $labels.stage }} has no replica"
          action: "start a node; one that hosted the stage has its checkpoint"
      - alert: MurmuraLossIsNoNumber
        expr: murmura_diverged == 1 or murmura_loss != murmura_loss
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "training on {{ $labels.instance }} has diverged"
          action: "lower the learning rate; `murmura status` on the node says how"
      - alert: MurmuraExpertsMissing
        expr: murmura_moe_experts_alive < murmura_moe_experts
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} finds {{ $value }} of the experts"
          action: "check with `murmura experts` that the remaining nodes have room for them"
      - alert: MurmuraTaskHangs
        expr: murmura_stalled_seconds > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "a thread of {{ $labels.instance }} has made no progress for {{ $value | humanizeDuration }}"
          action: "check the device and its driver; after 180 s the supervisor restarts the node"
      - alert: MurmuraServiceFails
        expr: increase(murmura_service_restarts_total[15m]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.service }} of {{ $labels.instance }} keeps failing"
          action: "`murmura status` has the last error"
      - alert: MurmuraCheckpointOld
        # The checkpoints of a large model may be two hours apart.
        expr: murmura_checkpoint_age_seconds > 9000 and murmura_step < murmura_steps
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the newest checkpoint of {{ $labels.instance }} is {{ $value | humanizeDuration }} old"
          action: "check its disk space and `murmura status`"
      - alert: MurmuraMemoryShort
        expr: murmura_memory_bytes > 0.95 * murmura_memory_limit_bytes
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is near its memory limit, above which it takes no work"
          action: "raise `memory_max_mb`, or the container's limit"
      - alert: MurmuraClockOff
        expr: abs(murmura_clock_skew_seconds) > 5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the clock of {{ $labels.instance }} is off by {{ $value | humanizeDuration }}"
          action: "synchronize it, or peers' records expire too early or too late"
