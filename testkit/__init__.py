"""What tests of several packages, and the benchmarks, have in common. It imports neither.

    world        whole daemons and their commands, on simulated machines in virtual time
    virtual      the peers of one mode, in virtual time
    processes    real daemons, with emulated links and routers
    fakes        stand-ins for the network, the DHT and the Hub
    catalogue    published checkpoints, and stand-ins for their files
    ports        checks that the stand-ins and the real things both pass

`mypy_plugin` checks the keys of typed dictionaries.
The other directories have small runs, models and data for the tests of the same name.
"""
