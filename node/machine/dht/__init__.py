"""The DHT: hivemind's Kademlia in a separate process, and the daemon's client for it."""
