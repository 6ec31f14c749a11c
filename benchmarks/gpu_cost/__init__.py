"""What training asks of a GPU, counted at full size without one."""
