"""What modes use to estimate a run and to choose their default settings. Does not import torch."""
