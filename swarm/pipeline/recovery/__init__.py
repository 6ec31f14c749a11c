"""Continuing after failures: unreachable members, a lost majority, a fork, or a restart of all."""
