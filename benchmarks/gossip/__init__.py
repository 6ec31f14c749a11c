"""The convergence of gossip runs, compared with federated averaging and uncorrected gossip."""
