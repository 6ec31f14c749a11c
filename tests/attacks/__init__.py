"""An attack kit: peers that speak the real protocol of verified rounds, beside honest ones in one process, and cheat in one place.

What they submit instead of their work is in `testkit.attacks.gradients`, which the benchmark measures as well.
"""
