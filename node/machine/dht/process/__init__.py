"""The DHT process: hivemind's Kademlia node on the daemon's p2pd. Only `node.machine.dht.link` starts it.

    python -P -m murmura.node.machine.dht.process --control-fd N --p2pd PATH --runtime-dir DIR

This is the only package that imports hivemind. It speaks `node.machine.dht.messages` over an inherited
socket and exits when that socket, its parent or p2pd goes away. A restart gets a fresh p2pd link.
"""
