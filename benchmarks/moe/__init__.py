"""Remote experts and a dense network in virtual time, for `benchmarks.moe_convergence`.

clock     virtual time for trainer threads
network   experts behind a simulated slow network
trainers  one run of many asynchronous trainers
cases     the runs and their sizes
report    summaries and bounds
plots     learning curves
"""
