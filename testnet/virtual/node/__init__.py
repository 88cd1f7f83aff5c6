"""What runs inside a node of a virtual fleet: its clock, threads and sockets."""
