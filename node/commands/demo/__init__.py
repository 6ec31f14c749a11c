"""The end-to-end demo: local nodes train a model, some are killed, one joins, the result is checked.

main                dispatch to a mode's scenario, and the setup common to all
runner              plays any scenario
scenarios/          one per mode: its run, faults, baseline and bounds
story               starts, kills and joins that scenarios share
cluster             a snapshot of all nodes
comparison_process  the subprocess that runs a scenario's baseline
baseline            what the baselines share
watching            starts and polls nodes, and waits for observable conditions
screen              progress output for a terminal or a log
"""
