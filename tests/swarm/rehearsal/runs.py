"""Runs that rehearse general conversations."""

from dataclasses import replace


def rehearsing(run, rehearsal):
    return replace(run, training=replace(run.training, rehearsal=rehearsal))
