"""The loss and bandwidth of DiLoCo, compared with data-parallel training."""
