"""The daemon and its commands, in four layers. Each imports only those listed before it.

    machine     the host, transport, DHT, reachability and lifecycle, regardless of any run
    stored      run files, checkpoints, amendments, teams, history and forecasts
    daemon      joining, training, spreading, control handlers and monitoring
    commands    the command line, the demo and the Python API

`http` has the web routes of the last two, and imports only the first two.
"""
