"""Decentralized mixture of experts (Learning@home, arXiv:2002.04013) with experts on other nodes.

server      hosts experts: serves forward and backward, and steps after each backward batch
gate        product-key and X-MoE scores, noise, and the load-balancing loss
competition CompeteSMoE: experts compete for some rows, and the gate learns to predict the winners
layer       RemoteMixtureOfExperts: an ordinary nn.Module
network     the layer's client: finds experts and calls their hosts in parallel, from any thread
bridge      calls into the event loop from other threads
search      looks up and announces prefixes in the DHT
placing     snapshots, adoption and handoff: the I/O shell of protocols.moe.placement
released    drops the backup of an expert that was handed over
spot_check  finds faulty hosts: samples and probes -> recompute -> accusing
model       a byte transformer whose feed-forward layers are remote mixtures
huggingface a `transformers` mixture with remote experts, which keeps its own router
layer_*     its calls, one per layer and host: trainer -> client -> calls -> host
training    trains and averages the trunk of either model
mode        combines the above into a training mode
"""

from murmura.protocols.earlier_names import redirect

redirect(__name__)
