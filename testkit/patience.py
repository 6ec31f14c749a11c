"""How long a test waits for something that must happen, by the machine's own clock.

Only a test that hangs ever waits so long. Machines differ threefold in speed and do other things besides, so nothing that is
true of the product alone may depend on a shorter time.
"""

PATIENCE_S = 150.0
