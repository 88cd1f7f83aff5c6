"""How peers find and reach each other through NAT and firewalls, and on a local network."""
