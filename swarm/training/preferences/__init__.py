"""Direct preference optimization (DPO, arXiv:2305.18290), with the model before tuning as reference.

rows    a pair of answers as one sample
loss    the loss, and how a whole model computes it
staged  how the stages of a pipeline compute it
"""
