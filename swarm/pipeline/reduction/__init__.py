"""Averaging a stage's gradient among its replicas, and checking it before the step commits."""
