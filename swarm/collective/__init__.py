"""DiLoCo (arXiv:2311.08105): peers take local steps, and then all-reduce their outer gradients.

One round, in the order of the paper's algorithm 1:

| Step | Code |
|---|---|
| Inner steps on the local parameters | `Holder.train`, `swarm.learner.learner` |
| Outer gradient: outer minus local parameters | `Holder.outer_gradient` |
| Proposal: the outer gradient as it is sent | `OuterMethod.propose` |
| Mean of the group's proposals | `swarm.averaging.all_reduce`, tested by `screening` |
| Outer step, and the local parameters restart from its result | `Holder.apply`, `outer` |

`protocols.collective` decides when each happens, and `peer` executes its decisions. The outer
state is the outer parameters and the outer optimizer's state; it is identical on all peers. A
`line` is the lineage hash that identifies one outer state. The Byzantine defences do not depend on
the outer method, so they call whatever a member submits its *update*.
"""
