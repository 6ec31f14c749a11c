# What a person should act on. Names are checked against those that a node has, by tests/deploy.
groups:
  - name: murmura
    rules:
      - alert: MurmuraDown
        expr: up{job=~"murmura.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} answers no scrape"
          action: "`systemctl status murmura`, or `kubectl describe pod`; its log says why it left"
      - alert: MurmuraUnhealthy
        expr: murmura_healthy == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not healthy"
          action: "`murmura status` says what it waits for"
      - alert: MurmuraIsolated
        expr: murmura_state{state="isolated"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reaches no peer"
          action: "`murmura doctor`; is a firewall, or a NetworkPolicy, in the way?"
      - alert: MurmuraRunStandsStill
        expr: delta(murmura_step[15m]) <= 0 and murmura_in_run == 1 and murmura_resting == 0 and murmura_step < murmura_steps
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "no optimizer step for 20 minutes, seen by {{ $labels.instance }}"
          action: "`murmura status` says for whom the run waits; bring those nodes back"
      - alert: MurmuraStageEmpty
        expr: murmura_pipeline_stage_members == 0 and on (instance) murmura_resting == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "nobody holds stage {{ $labels.stage }}"
          action: "start a node; one that held it has its state on disk"
      - alert: MurmuraLossIsNoNumber
        expr: murmura_loss != murmura_loss
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "the loss of {{ $labels.instance }} is not a number"
          action: "export the model, and begin again with a lower learning rate or a `clip_norm`"
      - alert: MurmuraExpertsMissing
        expr: murmura_moe_experts_alive < murmura_moe_experts
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} finds {{ $value }} of the experts"
          action: "`murmura experts`; is there room for them on the nodes that are left?"
      - alert: MurmuraTaskHangs
        expr: murmura_stalled_seconds > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "a thread of {{ $labels.instance }} has made no progress for {{ $value | humanizeDuration }}"
          action: "look at the device and its driver; after 180 s the supervisor starts the node again"
      - alert: MurmuraServiceFails
        expr: increase(murmura_service_restarts_total[15m]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.service }} of {{ $labels.instance }} fails again and again"
          action: "`murmura status` has the last error"
      - alert: MurmuraCheckpointOld
        expr: murmura_checkpoint_age_seconds > 3600 and murmura_step < murmura_steps
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the newest checkpoint of {{ $labels.instance }} is an hour old"
          action: "is its disk full? `murmura status`"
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
          action: "set it: records of others expire at once, or never"
