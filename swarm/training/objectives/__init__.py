"""The training objectives. `protocols.run.objective` declares their width and cost.

base        what an objective implements: its rows, its loss and its score
next_token, rehearsing, dpo
registry    finds a run's objective
exam        the final score, whatever the objective
"""
