"""DiLoCo (arXiv:2311.08105): peers take local steps, and then all-reduce their outer gradients.

Start with `peer`, which is one round from top to bottom. The outer state is the outer parameters
and the outer optimizer's state; it is identical on all peers, and a lineage hash identifies it. The
defences do not depend on the outer method, so they call whatever a member submits its *update*.
"""
