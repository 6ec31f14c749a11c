"""Decides which expert hosts are faulty. The shells are `moe.checks.spot_check` and `moe.checks.accusing`."""
