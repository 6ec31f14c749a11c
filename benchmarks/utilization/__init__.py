"""Utilization, catching up and disk writes of daemons with emulated GPUs."""
