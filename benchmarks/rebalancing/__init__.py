"""A pipeline's throughput under churn, with and without rebalancing, in virtual time."""
