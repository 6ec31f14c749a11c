"""The work of one step: who computes and counts each microbatch, and the all-reduce."""
