"""How peers find and reach each other: addresses, DHT records, routers and relays."""
