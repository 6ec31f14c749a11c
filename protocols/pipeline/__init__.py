"""The step ledger: consensus on a pipeline's members and steps, so that each microbatch counts exactly once.

README.md in this directory describes the protocol and defines its terms. Read the modules in this order: view
(members, quorums, records), messages, tally (what one member counted), member (consensus), leader (assigns work and
proposes records), leases, route (one microbatch), trainer, wiring (the choice of a replica).
"""
