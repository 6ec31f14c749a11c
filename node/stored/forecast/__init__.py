"""Forecasts a run's memory, time and traffic.

`Hardware` describes the members, and gives their speed on a run. The run's mode turns that speed
into an estimate. `murmura new`, `murmura plan` and a node's start message all format such estimates,
so they agree whenever they are given the same hardware.
"""
