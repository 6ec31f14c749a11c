"""Decides which expert hosts are faulty. The shells are `moe.spot_check` and `moe.accusing`."""
