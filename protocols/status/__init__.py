"""The types of `murmura status --json`, for the code that writes it and the code that reads it.

    node        the whole status
    services    the sections of the daemon's services
    mode        what the sections of all modes share; each mode has a module for the rest
    remote      what another node tells about itself

The keys are a stable interface: add keys, never rename them. Key names include units, and times are
UTC. A key is not required if it appears only in some states, or if an earlier release lacks it.

These modules import nothing else, so that shared code can read a mode's section without importing
the mode. They do not postpone annotations, which would hide `NotRequired` at run time.
"""
