"""The end-to-end demo: local nodes train a model, some are killed, one joins, the result is checked.

main                dispatch to a mode's scenario, and the setup common to all
scenarios/          one per mode: its steps, faults, checks and bounds
cluster             a snapshot of all nodes
comparison_process  a subprocess that trains and evaluates the baseline
watching            starts and polls nodes, and waits for observable conditions
screen              progress output for a terminal or a log
"""
