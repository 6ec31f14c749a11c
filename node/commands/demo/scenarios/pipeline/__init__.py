"""The `pipeline` demo: six local nodes train, some are killed, one joins, and the result is checked.

scenario        the scenario, from the run file to the verdict
base            the run and the baseline, which the variants share
plan            the run and its fault schedule
cluster         node snapshots
faults          kill the leader while it holds work, kill a trainer, add a node late
accounts        audits which node counted each microbatch, from the journals of decided records
comparison      compares with the same run in one process (baseline)
figures         the metrics, their bounds, and a message for each violation
attacked        a variant: a Byzantine node (attacker) is evicted from the run
power_loss      a variant: all nodes lose power at once
planted         an injected bug that counts one microbatch twice, to show that the demo detects it
"""
