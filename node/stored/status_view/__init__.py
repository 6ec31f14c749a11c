"""Interprets a node's status once, so that all displays say the same. No clock and no I/O.

`view.view_of` takes the data of `murmura status --json`, which may be redacted or come from a daemon
of another release. `remote.rows_of` takes the public statuses of other nodes. A display chooses
only the layout, and must treat every string as text: names and problems come from peers.
"""
